//! Opens the state of a read replica from a copy of its source's database, and applies the log
//! that a replica has left behind.

use std::sync::Arc;

use etch_api::pb::etcdserverpb::Metadata;
use etch_api::pb::raftpb::Entry;
use etch_disk::backend::open_read_only;
use etch_disk::fs::Disk;
use etch_disk::wal::{self, RecordKind, Wal};
use etch_state::offline;
use prost::Message as _;
use raft::eraftpb::{ConfState, HardState};

use super::error::at;
use super::{Identity, MemberParts, RecoverError, Recovered, Recovery, alone};
use crate::convert::conf_state_to_wal;
use crate::log::Log;
use crate::memory::Dropped;

impl Recovery {
    /// Opens a directory that has only the database, and begins a log after its last entry. No node starts on
    /// the directory again, so the disk need not flush.
    pub fn open_copy(
        &self,
        disk: &Arc<dyn Disk>,
        identity: Identity,
    ) -> Result<Recovered, RecoverError> {
        let (backend, state) = self.open_state(disk)?;
        let index = state.index();
        let term = state.term();
        let (voters, learners) = state.members().voters_and_learners();
        if term == 0 || voters.is_empty() || state.members().get(identity.member).is_some() {
            return Err(RecoverError::Mismatch("the copy is not of a running cluster".into()));
        }
        let conf_state = ConfState { voters, learners, ..ConfState::default() };
        let metadata = Metadata::of(identity.member, identity.cluster).encode_to_vec();
        let mut wal = Wal::create(Arc::clone(disk), &self.wal_dir, &metadata, self.wal)?;
        wal.save_snapshot(index, term, &conf_state_to_wal(&conf_state))?;
        let hard_state = HardState { term, commit: index, ..HardState::default() };
        let member = MemberParts {
            state,
            log: Log::new(index, term, Vec::new(), hard_state, conf_state.clone()),
            conf_state,
            snapshot_index: index,
            durable_commit: index,
            dropped: Dropped::default(),
            memory: self.memory,
            is_new_learner: false,
            is_replica: true,
        };
        Ok(Recovered {
            identity,
            member,
            wal,
            backend,
            is_new: true,
            torn: None,
            has_v2_content: false,
            corrected: Vec::new(),
            forced: None,
            sole_voter_members: None,
            founders: Vec::new(),
        })
    }

    /// Applies the log of a stopped replica to its database. All entries of that log are committed,
    /// because the source has applied them. The keys are loaded only if the database lacks an entry.
    ///
    /// # Errors
    /// A file is damaged, or an entry cannot be applied. The database is still consistent, and has
    /// the entries before a damaged part of the log.
    pub fn apply_replica_log(&self, disk: &Arc<dyn Disk>) -> Result<(), RecoverError> {
        let path = self.db();
        let applied = open_read_only(disk.as_ref(), &path)
            .and_then(|database| offline::consistent_index(&database))
            .map_err(at(&path))?;
        let mut entries = Vec::new();
        let mut last = applied;
        let read = wal::records(disk.as_ref(), &self.wal_dir, applied, |_, kind, data| {
            if kind == RecordKind::Entry
                && let Ok(entry) = Entry::decode(data)
            {
                last = last.max(entry.index());
                if entry.index() == applied + 1 + entries.len() as u64 {
                    entries.push(entry);
                }
            }
        });
        if !entries.is_empty() {
            let (backend, mut state) = self.open_state(disk)?;
            alone::apply(&mut state, &backend, &entries).map_err(at(&path))?;
        }
        read?;
        let reached = applied + entries.len() as u64;
        if reached < last {
            let dir = self.wal_dir.display();
            let why = format!("the WAL in {dir} lacks the entry {}", reached + 1);
            return Err(RecoverError::Mismatch(why));
        }
        Ok(())
    }
}
