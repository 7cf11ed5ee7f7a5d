//! Opens a directory that has a log: opens the WAL for writing, and builds raft's log from the WAL and the database.

use std::sync::Arc;

use etch_api::pb::{raftpb, walpb};
use etch_disk::backend::{Backend as _, Batch, Bolt, Stamp};
use etch_disk::fs::Disk;
use etch_disk::wal::{self, Wal};
use etch_state::State;
use etch_state::configuration::Configuration;
use raft::eraftpb::{ConfState, HardState};

use super::{
    ForceCheck, Identity, MemberParts, RecoverError, Recovered, Recovery, conf_change, error,
};
use crate::convert::entry_to_raft;
use crate::directory::{Finding, Report};
use crate::log::Log;
use crate::memory::{Dropped, Loader};

impl Recovery {
    /// Opens an existing directory, whose report has allowed that. With `force`, the member becomes the only one of a
    /// new cluster.
    pub(super) fn reopen(
        &self,
        disk: &Arc<dyn Disk>,
        report: &Report,
        backend: Arc<Bolt>,
        mut state: State,
        force: Option<ForceCheck<'_>>,
    ) -> Result<Recovered, RecoverError> {
        let Report { database, log: Some(examined), .. } = report else {
            return Err(RecoverError::Found(Finding::missing_log(&report.database, &self.wal_dir)));
        };
        let at = examined.start.clone();
        let mut loader = Loader::new(state.index(), self.memory);
        let (mut wal, mut log) =
            Wal::open_with(Arc::clone(disk), &self.wal_dir, &at, self.wal, &mut loader)?;
        log.entries = loader.entries;
        self.sync_new_directories(disk.as_ref())?;
        // Another process may have used the files since they were examined.
        if (state.index(), log.last_index) != (database.applied, examined.last) {
            let why = format!("{} is in use by another process", self.member_dir().display());
            return Err(RecoverError::Refused(why));
        }

        let identity = Identity::decode(&log.metadata)?;
        let in_log = examined.configuration.as_ref().filter(|_| !database.has_exact_members());
        let corrected = in_log.map(|in_log| state.correct_members(in_log)).unwrap_or_default();
        let has_v2_content = self.check_v2_content(disk, &backend, &at, &log.entries)?;
        if database.is_freshly_restored {
            // Without a stamp, the entries that this member appends would look like those of a log from before the restore.
            let mut batch = Batch::new();
            batch.set_stamp(Some(Stamp::default()));
            backend.commit(&mut batch).map_err(error::at(&self.db()))?;
        }
        if state.term() == 0 {
            // etcd 3.4 does not store the term. A raft snapshot with a wrong term would truncate the log at its index.
            let applied = log.entries.iter().find(|entry| entry.index() == state.index());
            state.set_term(applied.map_or(at.term(), raftpb::Entry::term));
        }

        let durable_commit = log.hard_state.commit();
        let forced = match force {
            Some(check) => self.force(report, identity, &state, &mut wal, &mut log, check)?,
            None => None,
        };
        // A log begins in term 1, and its first leader has term 2.
        let is_founding = log.hard_state.term().max(at.term()) == 1 && forced.is_none();
        Ok(Recovered {
            founders: if is_founding { founders(&state, &log.entries) } else { Vec::new() },
            sole_voter_members: sole_voter_members(identity.member, &state, &log.entries),
            member: self.member_parts(state, &at, &log, durable_commit, loader.dropped),
            identity,
            wal,
            backend,
            is_new: false,
            torn: log.torn,
            has_v2_content,
            corrected,
            forced,
        })
    }

    /// Builds the node's input from the state, and from the `log` after the raft snapshot `at`.
    fn member_parts(
        &self,
        state: State,
        at: &walpb::Snapshot,
        log: &wal::Recovered,
        durable_commit: u64,
        dropped: Dropped,
    ) -> MemberParts {
        // The report has refused every directory with another order.
        let indexes = [at.index(), state.index(), log.last_index];
        assert!(
            indexes.is_sorted(),
            "invariant I4: the indexes of the raft snapshot, the B+tree and the log's end are {indexes:?}"
        );
        let (voters, learners) = state.members().voters_and_learners();
        let conf_state = ConfState { voters, learners, ..ConfState::default() };
        let hard_state = HardState {
            term: log.hard_state.term().max(at.term()),
            vote: log.hard_state.vote(),
            commit: commit_index(&state, log),
            ..HardState::default()
        };
        let entries = log.entries.iter().map(entry_to_raft).collect();
        MemberParts {
            state,
            log: Log::new(at.index(), at.term(), entries, hard_state, conf_state.clone()),
            conf_state,
            snapshot_index: at.index(),
            durable_commit,
            dropped,
            memory: self.memory,
            is_new_learner: false,
            is_replica: false,
        }
    }
}

/// The highest index that is known to be committed. The B+tree has only committed entries, so its index counts too.
pub(super) fn commit_index(state: &State, log: &wal::Recovered) -> u64 {
    log.hard_state.commit().max(state.index())
}

/// Returns the sorted ids of the initial members of a cluster that has had no election.
fn founders(state: &State, entries: &[raftpb::Entry]) -> Vec<u64> {
    let (mut founders, _) = state.members().voters_and_learners();
    founders.extend(entries.iter().filter_map(conf_change).map(|change| change.node_id()));
    founders.sort_unstable();
    founders.dedup();
    founders
}

/// Returns the ids of the members after all `entries` are applied to `state`, if `us` is then the only voter.
fn sole_voter_members(us: u64, state: &State, entries: &[raftpb::Entry]) -> Option<Vec<u64>> {
    let (voters, learners) = state.members().voters_and_learners();
    let mut members = Configuration::new(&raftpb::ConfState::simple(voters, learners));
    let unapplied = entries.iter().filter(|entry| entry.index() > state.index());
    unapplied.filter_map(conf_change).for_each(|change| members.change(&change));
    members.iter().filter(|id| members.votes(*id)).eq([us]).then(|| members.iter().collect())
}
