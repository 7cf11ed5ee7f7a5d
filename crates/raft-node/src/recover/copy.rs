//! Opens the state of a read replica from a copy of its source's database.

use std::sync::Arc;

use etch_api::pb::etcdserverpb::Metadata;
use etch_disk::fs::Disk;
use etch_disk::wal::Wal;
use prost::Message as _;
use raft::eraftpb::{ConfState, HardState};

use super::{Identity, MemberParts, RecoverError, Recovered, Recovery};
use crate::convert::conf_state_to_wal;
use crate::log::Log;
use crate::memory::Dropped;

impl Recovery {
    /// Opens a directory that has only the database, and begins a log after its last entry. The directory is never
    /// opened again, so the disk need not flush.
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
            founders: Vec::new(),
        })
    }
}
