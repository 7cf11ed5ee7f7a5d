//! A snapshot from the leader in place of the running state: what threads share keeps its identity and gets new
//! content. Not here: how the file came, raft's part of it (`node`), and the file itself (`etch_disk::backend`).

use std::io;
use std::path::Path;
use std::sync::Arc;

use etch_disk::backend::{self, Checks, Received};
use etch_disk::fs::Disk;

use crate::lease::Lessor;
use crate::members::Members;
use crate::mvcc;
use crate::state::{Content, State, StateConfig, damaged};

/// A database that another member sent, checked and loaded beside the running state.
pub struct Incoming {
    received: Received,
    content: Content,
}

/// What [`State::install`] took out: an index, the tables, and a file without a name. Dropping it takes long where
/// there is much of it, so it is best dropped on a thread that nobody waits for.
pub struct Replaced {
    _keys: mvcc::Replaced,
    _leases: Arc<Lessor>,
    _file: Received,
}

impl Incoming {
    /// Opens the file, walks its tree and loads all that the state keeps in memory. Everything slow happens here, so
    /// this belongs on a thread of its own. An error says what is damaged, or why the file is not for us.
    ///
    /// The file's lock is held until this is dropped. Dropping it leaves the file where it is.
    pub fn open(
        disk: &Arc<dyn Disk>,
        path: &Path,
        mut backend: backend::Options,
        config: &StateConfig,
    ) -> io::Result<Self> {
        // A member may have to live with its own damage, but takes over none.
        if matches!(backend.checks, Checks::KeepDamagedValues) {
            backend.checks = Checks::Strict;
        }
        let mut rows = mvcc::Rows::default();
        let received =
            Received::open(disk, path, backend, &mut |key, value| rows.push(key, value))?;
        let content = Content::read(&received.snapshot(), rows, config)
            .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))?;
        Ok(Self { received, content })
    }

    /// The index of the last entry that the file holds.
    pub fn index(&self) -> u64 {
        self.content.index
    }

    /// That entry's term.
    pub fn term(&self) -> u64 {
        self.content.term
    }

    /// The members there.
    pub fn members(&self) -> &Members {
        &self.content.members
    }
}

impl State {
    /// Puts a snapshot in the place of this state: the file becomes `db`, and from then on everybody who shares the
    /// store, the hub, the leases, users, members, alarms, the quota or the B+tree sees its content. No reader sees
    /// the keys empty, older, or half of each; one that is in the middle finishes at its revision, or starts again
    /// where the snapshot has that compacted. Watchers go on from history, without a gap.
    ///
    /// What was applied here and not committed is dropped: the snapshot has it. The caller guarantees that no batch
    /// of [`take_commit`](Self::take_commit) is on its way to the B+tree, that is, that [`committed`](Self::committed)
    /// was told of each, and it panics otherwise: such a batch would be written into the new file. A defragmentation
    /// may be under way; the two exclude each other, and this waits for the end of its step.
    ///
    /// # Errors
    ///
    /// If the snapshot is not newer than this state, or cannot be renamed: nothing has changed then. If the directory
    /// cannot be flushed, this state goes on, but its file takes no more commits: the member has to stop, and finds
    /// either file when it starts again.
    pub fn install(&mut self, incoming: Incoming) -> io::Result<Replaced> {
        let Incoming { received, content } = incoming;
        assert!(!self.is_committing(), "invariant I2: a batch for the old file is on its way");
        self.check_newer(&content)?;
        let store = Arc::clone(self.store());
        let backend = store.backend();
        let replacement = backend.replace(&received)?;
        let Content { index, term, members, alarms, auth, lessor, keys } = content;
        self.replace_tables(members, alarms);
        let (leases, users) = (Arc::clone(self.lessor()), Arc::clone(self.auth()));
        let revision = keys.revision();
        // Nobody reads keys while this runs: they change together with the leases that hold them, and with who may
        // read them (invariant I6).
        let keys = self.replace_keys(keys, || {
            leases.replace(&lessor);
            users.replace(auth);
            replacement.publish();
        });
        self.begin_at(index, term);
        self.hub().restored(revision);
        Ok(Replaced { _keys: keys, _leases: lessor, _file: received })
    }

    fn check_newer(&self, content: &Content) -> io::Result<()> {
        let (index, revision) = (content.index, content.keys.revision());
        if index <= self.index() {
            let why =
                format!("the snapshot ends at index {index}, and {} is applied", self.index());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        if revision < self.store().revision() {
            let here = self.store().revision();
            return Err(damaged(format!(
                "the snapshot ends at index {index} with revision {revision}, and {here} is reached before it"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
