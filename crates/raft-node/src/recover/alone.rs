//! Recovery from a lost quorum: makes a member the only one of its cluster, with all of its log
//! applied and a raised revision.
//!
//! The new database is built as a copy, and installed like a leader's snapshot at the next index
//! and term. Naming the copy [`RECOVERED`] is the commit point: before it nothing has changed, and
//! after it a start finishes the work. The WAL's record cannot be that point, because a crash may
//! keep it without the hard state that commits it, and the old log would continue past a snapshot
//! with a term that its entry never had.

use std::io;
use std::path::Path;
use std::sync::Arc;

use etch_api::pb::raftpb::{ConfState, Entry, HardState};
use etch_api::pb::walpb;
use etch_disk::backend::{self, Backend, Batch, Bolt};
use etch_disk::fs::{Disk, Open};
use etch_disk::snap::{self, Snapshotter};
use etch_disk::wal::{self, Wal};
use etch_state::configuration::Difference;
use etch_state::members::{Member, Members};
use etch_state::raise::{Cause, raise_revision};
use etch_state::{State, offline};

use super::error::at;
use super::{Opening, RecoverError, Recovered, Recovery};
use crate::SaveSnapshot;
use crate::convert::entry_to_wal;
use crate::directory::Purpose;
use crate::driver::encode;
use crate::tuning::TREE_COMMIT_BYTES;

/// The file name of the new database while it is built. Files whose names begin with `tmp` are
/// deleted at startup.
const BUILDING: &str = "tmp.recovered";
/// The file name of the complete new database, until it replaces the old one.
pub(crate) const RECOVERED: &str = "db.recovered";
/// Bytes that are copied at a time.
const PIECE: usize = 1 << 20;

impl Recovery {
    /// Makes this member the only one of its cluster, with the same ids. It applies the whole log,
    /// including entries that are not known to be committed, and returns the raised revision. It
    /// needs room for a copy of the database. The member may have been removed: its data can be the
    /// last that is left. The new revision depends on the current time `unix_ms`.
    ///
    /// # Errors
    /// [`RecoverError::Refused`] if the log does not end at `last` (term, index), or the directory
    /// is empty. [`RecoverError::Found`] if the directory's report does not allow a recovery.
    pub fn recover_alone(
        &self,
        disk: &Arc<dyn Disk>,
        last: (u64, u64),
        unix_ms: u64,
    ) -> Result<i64, RecoverError> {
        let recovered = self.load(disk, Opening::Existing(Purpose::Recover))?;
        let log = &recovered.member.log;
        let term = log.term_of(log.last()).unwrap_or(0);
        let index = log.last();
        if (term, index) != last {
            return Err(RecoverError::Refused(format!(
                "the log of this member ends at term {term}, index {index}, not at term {}, index {}",
                last.0, last.1
            )));
        }
        let building = self.snap_dir.join(BUILDING);
        let built = self.build_alone(disk, &recovered, &building, unix_ms);
        let revision = built.inspect_err(|_| drop(disk.remove(&building)))?;
        disk.rename(&building, &self.snap_dir.join(RECOVERED)).map_err(at(&building))?;
        drop(recovered);
        self.finish_alone(disk)?;
        Ok(revision)
    }

    /// Writes the new database to `path`, and returns its revision.
    fn build_alone(
        &self,
        disk: &Arc<dyn Disk>,
        Recovered { identity, member, backend, corrected, .. }: &Recovered,
        path: &Path,
        unix_ms: u64,
    ) -> Result<i64, RecoverError> {
        let us = identity.member;
        let log = &member.log;
        let hard_state = member.log.first_hard_state();
        let unapplied = log.until(log.last()).filter(|entry| entry.index > member.state.index());
        let entries: Vec<Entry> = unapplied.map(entry_to_wal).collect();
        copy(disk.as_ref(), &backend.snapshot(), path).map_err(at(path))?;
        let copy = Bolt::open(Arc::clone(disk), path, self.backend.clone()).map_err(at(path))?;
        // Opening has corrected the table of members only in memory.
        let mut batch = Batch::new();
        Members::load(&copy.snapshot()).map_err(at(path))?.correct(corrected, &mut batch);
        copy.commit(&mut batch).map_err(at(path))?;
        let mut state =
            State::open(Arc::clone(&copy) as Arc<dyn Backend>, &self.state).map_err(at(path))?;
        apply(&mut state, &copy, &entries).map_err(at(path))?;
        let term = log.term_of(log.last()).unwrap_or(0).max(hard_state.term) + 1;
        let mut table = state.members().clone();
        let row = Member {
            id: us,
            is_learner: false,
            ..table.get(us).unwrap_or(&self.new_member).clone()
        };
        let mut batch = offline::new_cluster(&copy.snapshot(), &[row], log.last() + 1, term)
            .map_err(at(path))?;
        // Record all other members as removed, so that an old member that comes back is told of its
        // removal.
        let known = table.iter().map(|row| row.id).chain(table.removed());
        let others: Vec<_> =
            known.filter(|id| *id != us).map(|id| (id, Difference::Removed)).collect();
        table.correct(&others, &mut batch);
        let revision = raise_revision(&copy.snapshot(), Cause::Recovery, 0, unix_ms, &mut batch);
        let revision = revision.map_err(at(path))?;
        copy.commit(&mut batch).map_err(at(path))?;
        Ok(revision)
    }

    /// Installs the database that [`Recovery::recover_alone`] has built. Each step may be repeated.
    pub(super) fn finish_alone(&self, disk: &Arc<dyn Disk>) -> Result<(), RecoverError> {
        let path = self.snap_dir.join(RECOVERED);
        let _lock = self.lock(disk.as_ref())?;
        let snapshot = snapshot_of(disk.as_ref(), &path).map_err(at(&path))?;
        let index = snapshot.index;
        let term = snapshot.term;
        let newest =
            snap::newest_record(disk.as_ref(), &self.snap_dir, &self.wal_dir, |_| Ok(true))?;
        let newest = newest.unwrap_or_else(|| walpb::Snapshot::of(0, 0, None));
        let (mut wal, _) =
            Wal::open_with(Arc::clone(disk), &self.wal_dir, &newest, self.wal, &mut ())?;
        if (newest.index(), newest.term()) != (index, term) {
            // This also makes the name of the database durable, before the WAL depends on it.
            let saved = Snapshotter::new(Arc::clone(disk), &self.snap_dir).save(&encode(&snapshot));
            saved.map_err(io::Error::other).map_err(at(&self.snap_dir))?;
            wal.save_snapshot(index, term, &snapshot.conf_state)?;
            let hard_state = Some(HardState::of(term, 0, index));
            wal.append(&wal::Batch { entries: Vec::new(), hard_state })?;
        }
        wal.close()?;
        let renamed = disk.rename(&path, &self.db());
        renamed.and_then(|()| disk.sync_dir(&self.snap_dir)).map_err(at(&path))
    }
}

fn copy(disk: &dyn Disk, database: &backend::Snapshot, to: &Path) -> io::Result<()> {
    let file = disk.open(to, Open::Create)?;
    let mut piece = vec![0; PIECE];
    let mut offset = 0;
    while let read @ 1.. = database.read_at(offset, &mut piece)? {
        file.write_at(&piece[..read], offset)?;
        offset += read as u64;
    }
    Ok(())
}

/// Applies entries, and commits them to the state's file.
pub(super) fn apply(state: &mut State, backend: &Bolt, entries: &[Entry]) -> io::Result<()> {
    let commit = |state: &mut State| {
        let (mut batch, revision) = state.take_commit();
        backend.commit(&mut batch).map(|_| state.committed(revision))
    };
    for entry in entries {
        state.try_replay(std::slice::from_ref(entry))?;
        if state.pending_bytes() >= TREE_COMMIT_BYTES {
            commit(state)?;
        }
    }
    commit(state)
}

/// Builds the raft snapshot metadata that describes the database at `path`.
fn snapshot_of(disk: &dyn Disk, path: &Path) -> io::Result<SaveSnapshot> {
    let database = backend::open_read_only(disk, path)?;
    let members = Members::load(&database)?;
    let (voters, learners) = members.voters_and_learners();
    Ok(SaveSnapshot {
        index: offline::consistent_index(&database)?,
        term: offline::term(&database)?,
        conf_state: ConfState::simple(voters, learners),
        members: members.iter().cloned().collect(),
        removed: members.removed().collect(),
        version: members.version(),
    })
}
