//! Loads the state of a snapshot file or a data directory. WAL entries are applied in memory only,
//! so no file is written.

use std::io;
use std::path::Path;
use std::sync::Arc;

use etch_api::pb::raftpb::Entry;
use etch_cli::{Failure, Matches};
use etch_disk::backend::{
    self, Backend, Batch, Committed, Received, Replacement, Shrunk, Snapshot,
};
use etch_disk::fs::File;
use etch_raft_node::directory::{Log, Purpose};
use etch_raft_node::restore::digest;
use etch_state::State;

use crate::{doctor, failed, files, salvage, torn};

/// Fails for a torn copy. A damaged row fails only the reads that need the row.
fn refuse_torn(root: &backend::Snapshot) -> Result<(), Failure> {
    match torn::check_copy(root) {
        Err(why) if backend::Damage::of(&why).is_none_or(|damage| damage.row.is_none()) => {
            torn::advise();
            Err(files::invalid(&why))
        }
        _ => Ok(()),
    }
}

/// Loads the state at `path`. Also returns the locked database file, which keeps servers from
/// opening it.
pub fn open(path: &Path, matches: &Matches) -> Result<(State, Arc<dyn File>), Failure> {
    if !files::is_dir(path)? {
        let (root, lock) = files::open_to_read(path, matches)?;
        if !matches.is_on("skip-hash-check")
            && !digest::check(lock.as_ref(), path).map_err(failed)?
        {
            return Err(failed(format!(
                "{} has no checksum: it is truncated, or is a member's database, which lacks the newest writes. Name \
                 the data directory instead, or add --skip-hash-check",
                path.display()
            )));
        }
        if matches.is_on("skip-hash-check") {
            refuse_torn(&root)?;
        }
        return Ok((load(root)?, lock));
    }
    if !files::has_member(path) {
        return Err(failed(doctor::no_member(path)));
    }
    let files::Member { report, database, lock } =
        files::open_member(path, matches, Purpose::Read)?;
    refuse_torn(&database)?;
    let mut state = load(database)?;
    if let Some(log) = report.own_log() {
        replay(&mut state, log, &report.unapplied(files::disk().as_ref()).map_err(failed)?)?;
    }
    Ok((state, lock))
}

fn load(root: Snapshot) -> Result<State, Failure> {
    State::open(Arc::new(ReadOnly(root)), &salvage::state_config())
        .map_err(|why| files::invalid(&why))
}

/// Applies all WAL entries, even beyond the recorded commit index, which can lag behind
/// acknowledged writes.
fn replay(state: &mut State, log: &Log, entries: &[Entry]) -> Result<(), Failure> {
    let commit = log.commit;
    let (committed, rest) =
        entries.split_at(entries.partition_point(|entry| entry.index() <= commit));
    state.try_replay(committed).map_err(|why| files::invalid(&why))?;
    if state.index() < commit {
        return Err(failed(format!(
            "entries up to {commit} are committed, but the WAL ends at {}",
            state.index()
        )));
    }
    let certain = state.store().revision();
    let is_alone = state.members().iter().count() == 1;
    state.try_replay(rest).map_err(|why| files::invalid(&why))?;
    if let Some(torn) = &log.torn {
        eprintln!("Note: {} ends in an incomplete record, which is left out.", torn.path.display());
    }
    if !is_alone {
        eprintln!("Note: this is one of several members; the others may have newer writes.");
        if state.store().revision() > certain {
            eprintln!(
                "Its writes after revision {certain} may not have been committed; --rev {certain} leaves them out."
            );
        }
    }
    Ok(())
}

struct ReadOnly(Snapshot);

impl Backend for ReadOnly {
    fn snapshot(&self) -> Snapshot {
        self.0.clone()
    }

    fn commit(&self, _: &mut Batch) -> io::Result<Committed> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    /// Returns 0. The database size is only used for the storage quota, which does not apply to an offline read.
    fn size(&self) -> u64 {
        0
    }

    fn size_in_use(&self) -> u64 {
        0
    }

    fn shrink(&self, _: usize) -> io::Result<Shrunk> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn replace<'a>(&'a self, _: &'a Received) -> io::Result<Replacement<'a>> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}
