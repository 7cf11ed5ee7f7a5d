//! Installs a snapshot from the leader: shared handles stay valid and get the new content.

use std::io;
use std::path::Path;
use std::sync::Arc;

use etch_disk::backend::{self, Checks, Received};
use etch_disk::fs::Disk;

use crate::lease::Lessor;
use crate::members::Members;
use crate::meta::damaged;
use crate::mvcc;
use crate::state::{Content, State, StateConfig};

/// A database that another member sent, checked and loaded beside the running state.
pub struct Incoming {
    received: Received,
    content: Content,
}

/// The index, tables and unlinked file that [`State::install`] replaced. Dropping them can be slow, so do it on a
/// background thread.
pub struct Replaced {
    _keys: mvcc::Replaced,
    _leases: Arc<Lessor>,
    file: Received,
}

impl Replaced {
    /// Drops the index and the tables, and returns the file.
    pub fn into_file(self) -> Received {
        self.file
    }
}

impl Incoming {
    /// Opens the file, walks its tree and loads all that the state keeps in memory. Everything slow happens here, so
    /// this belongs on a thread of its own. An error says what is damaged, or why the file is not supported.
    ///
    /// The file's lock is held until this is dropped. Dropping it leaves the file where it is.
    pub fn open(
        disk: &Arc<dyn Disk>,
        path: &Path,
        mut backend: backend::Options,
        config: &StateConfig,
    ) -> io::Result<Self> {
        // A member tolerates damage in its own file, but not in a received one.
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

    /// The term of the last entry that the file holds.
    pub fn term(&self) -> u64 {
        self.content.term
    }

    /// The members in the file.
    pub fn members(&self) -> &Members {
        &self.content.members
    }
}

impl State {
    /// Replaces this state with a snapshot: the file becomes `db`, and all shared handles see its content. No reader
    /// sees empty, older or mixed keys; a running read finishes at its revision, or restarts if the snapshot has
    /// compacted it. Watchers continue from history, without a gap.
    ///
    /// Uncommitted changes are dropped, since the snapshot has them. Each batch of [`take_commit`](Self::take_commit)
    /// must have been reported to [`committed`](Self::committed), or this panics: the batch would be written into the
    /// new file. It waits for a running step of a defragmentation.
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
        let leases = Arc::clone(self.lessor());
        let users = Arc::clone(self.auth());
        let revision = keys.revision();
        // Readers are excluded: keys, leases and permissions change together (invariant I6).
        let keys = self.replace_keys(keys, || {
            leases.replace(&lessor);
            users.replace(auth);
            replacement.publish();
        });
        self.begin_at(index, term);
        self.hub().restored(revision);
        Ok(Replaced { _keys: keys, _leases: lessor, file: received })
    }

    fn check_newer(&self, content: &Content) -> io::Result<()> {
        let index = content.index;
        let revision = content.keys.revision();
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
