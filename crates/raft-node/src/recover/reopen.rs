//! Opens a directory that has a log: reads the WAL from the right raft snapshot, matches it with the
//! database, and builds raft's log from both.

use std::sync::Arc;

use etch_api::pb::{raftpb, walpb};
use etch_disk::backend::Bolt;
use etch_disk::fs::Disk;
use etch_disk::snap::{self, Snapshotter};
use etch_disk::wal::{self, Wal, WalError};
use etch_state::State;
use etch_state::configuration::Configuration;
use raft::eraftpb::{ConfState, HardState};

use super::{
    ForceCheck, Identity, MEMBERS_FROM_TABLE, MemberParts, RecoverError, Recovered, Recovery,
    conf_change,
};
use crate::convert::entry_to_raft;
use crate::log::Log;
use crate::memory::{Dropped, Loader};

impl Recovery {
    /// Opens an existing directory. With `force`, the member becomes the only one of a new cluster.
    pub(super) fn reopen(
        &self,
        disk: &Arc<dyn Disk>,
        backend: Arc<Bolt>,
        state: State,
        force: Option<ForceCheck<'_>>,
    ) -> Result<Recovered, RecoverError> {
        let at = self.log_start(disk, state.index())?;
        self.check_log_knows_restore(disk.as_ref(), &at, state.index())?;
        self.forget_restore(disk.as_ref(), &at, state.index())?;
        // Opening syncs the WAL, so it comes before the rename: the member cannot start on the leader's database
        // without a durable record of its snapshot.
        let mut loader = Loader::new(state.index(), self.memory);
        let (mut wal, mut log) =
            Wal::open_with(Arc::clone(disk), &self.wal_dir, &at, self.wal, &mut loader)?;
        log.entries = loader.entries;
        let (backend, mut state) = self.finish_install(disk, backend, state, at.index())?;
        self.check_database_reaches(&state, at.index())?;
        self.sync_new_directories(disk.as_ref())?;

        let identity = Identity::decode(&log.metadata)?;
        let configuration = self.configuration(disk, &at, &log, &state)?;
        // Up to 3.6 etcd took the membership from the log, and some releases left a different table in the B+tree. From
        // 3.7 on the table is authoritative, in etcd and here.
        let is_old = state.members().version() < Some(MEMBERS_FROM_TABLE);
        let in_log = configuration.as_ref().filter(|_| is_old);
        let corrected = in_log.map(|in_log| state.correct_members(in_log)).unwrap_or_default();
        let has_v2_content = self.check_v2_content(disk, &backend, &at, &log.entries)?;
        self.check_log_reaches(
            &state,
            log.entries.last().map_or(at.index(), raftpb::Entry::index),
        )?;
        if state.term() == 0 {
            // etcd 3.4 does not store the term. A raft snapshot with a wrong term would truncate the log at its index.
            let applied = log.entries.iter().find(|entry| entry.index() == state.index());
            state.set_term(applied.map_or(at.term(), raftpb::Entry::term));
        }

        let durable_commit = log.hard_state.commit();
        let forced = match force {
            Some(check) => {
                self.force(disk.as_ref(), identity, &state, &mut wal, &mut log, check)?
            }
            None => None,
        };
        if forced.is_none() {
            self.check_membership(&state, identity.member, configuration.as_ref())?;
        }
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

    /// The snapshot from which the WAL is replayed: the newest one that was not abandoned.
    ///
    /// The WAL may have the record of a leader's snapshot that was never installed, because a crash
    /// lost the rest of that write. The member then continues with its old database, and its log
    /// may pass that index before the database does. No other snapshot is skipped: a database that
    /// is older than such a snapshot was replaced externally, and the entries before a leader's
    /// snapshot may never have been committed.
    pub(crate) fn log_start(
        &self,
        disk: &Arc<dyn Disk>,
        reached: u64,
    ) -> Result<walpb::Snapshot, WalError> {
        let snapshots = Snapshotter::new(Arc::clone(disk), &self.snap_dir);
        let was_sent = |index| {
            snap::was_sent(disk.as_ref(), &self.snap_dir, index)
                .map_err(|error| WalError::Io { path: snapshots.db_path(index), error })
        };
        let newest = snapshots.newest_record(&self.wal_dir, |snapshot| {
            Ok(snapshot.index() <= reached
                || was_sent(snapshot.index())?
                || !wal::is_abandoned(disk.as_ref(), &self.wal_dir, snapshot)?)
        })?;
        Ok(newest.unwrap_or_else(|| walpb::Snapshot::of(0, 0, None)))
    }

    /// Completes the installation of a leader's database, if a crash came between its record in the WAL and the rename.
    fn finish_install(
        &self,
        disk: &Arc<dyn Disk>,
        backend: Arc<Bolt>,
        state: State,
        snapshot_index: u64,
    ) -> Result<(Arc<Bolt>, State), RecoverError> {
        if state.index() >= snapshot_index {
            return Ok((backend, state));
        }
        drop((backend, state));
        let at = |e| RecoverError::Io(self.db(), e);
        snap::adopt_database(disk.as_ref(), &self.snap_dir, snapshot_index).map_err(at)?;
        self.open_state(disk)
    }

    /// Raft's configuration at the applied index according to the log; none if the log does not record it.
    fn configuration(
        &self,
        disk: &Arc<dyn Disk>,
        at: &walpb::Snapshot,
        found: &wal::Recovered,
        state: &State,
    ) -> Result<Option<Configuration>, RecoverError> {
        let noted = match (at.index(), &found.conf_state) {
            (0, _) => Some(raftpb::ConfState::default()),
            (_, Some(noted)) => Some(noted.clone()),
            // etcd 3.4 stores raft's configuration only in the `.snap` file, and not in the WAL.
            (_, None) => {
                let files = Snapshotter::new(Arc::clone(disk), &self.snap_dir);
                let file = files.find(std::slice::from_ref(at));
                let file = file.map_err(|e| RecoverError::Refused(e.to_string()))?;
                file.snapshot.and_then(|snapshot| snapshot.metadata?.conf_state)
            }
        };
        let Some(noted) = noted.filter(|noted| at.index() == 0 || !noted.voters.is_empty()) else {
            return Ok(None);
        };
        let mut configuration = Configuration::new(&noted);
        let applied = found.entries.iter().filter(|e| e.index() <= state.index());
        applied.filter_map(conf_change).for_each(|change| configuration.change(&change));
        Ok(Some(configuration))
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
