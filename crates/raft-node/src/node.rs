//! The type [`Node`], and the driver's reports of completed writes.

use std::sync::Arc;

use etch_api::Error;
use etch_api::pb::raftpb;
use etch_mutant::mutant;
use etch_state::{SharedState, State};
use raft::eraftpb::Message;

use crate::Caller;
use crate::config::Config;
use crate::consensus::Raft;
use crate::install::Installing;
use crate::membership::{Resignation, last_removal};
use crate::memory::MemoryShares;
use crate::parts::{
    Applier, Backlog, Connections, Deferred, Leadership, LeaseChanges, Membership, Outbox,
    ProposalQueue, Timers, TreeCommits, VersionPublisher, WalWrites,
};
use crate::pending::Pending;
use crate::policy::ack_filter::AckFilter;
use crate::policy::apply_lag::ApplyLag;
use crate::policy::avoid_leadership::AvoidLeadership;
use crate::policy::fast_election::FastElection;
use crate::policy::group_commit::GroupCommit;
use crate::policy::retention::Retention;
use crate::policy::slow_disk::SlowDisk;
use crate::policy::snapshot_backoff::SnapshotBackoff;
use crate::reads::{Reads, RoundIds};
use crate::recover::MemberParts;
use crate::replica::{Feeds, Follower};
use crate::status::RaftStatus;
use crate::transfers::Initiator;
use crate::view::{Position, View};
use crate::{convert, old_requests};

/// One member of a cluster. `T` is the driver's [`Caller`].
///
/// The state is divided among the types in the modules `parts` and `policy`. The node's methods
/// connect those types with raft, in one file for each topic.
pub struct Node<T> {
    pub(crate) config: Config,
    pub(crate) memory: MemoryShares,
    /// Whether this start has created a learner's data directory. See
    /// [`MemberParts::is_new_learner`].
    pub(crate) is_new_learner: bool,
    /// The time of the last [`Node::advance`].
    pub(crate) now_ms: u64,
    pub(crate) timers: Timers,
    pub(crate) stopped: bool,

    // Consensus.
    pub(crate) raft: Raft,
    pub(crate) membership: Membership,
    pub(crate) leadership: Leadership,
    pub(crate) resignation: Option<Resignation<T>>,
    pub(crate) connections: Connections,
    /// Received `MsgAppend` messages that raft has not processed yet. They are processed in log
    /// order, and stay queued while too many changes wait for the B+tree.
    pub(crate) appends: Vec<Message>,

    // The log, the state and the B+tree.
    pub(crate) wal: WalWrites,
    pub(crate) applier: Applier,
    pub(crate) tree: TreeCommits,
    pub(crate) installing: Option<Installing>,

    // Requests.
    pub(crate) proposals: ProposalQueue,
    pub(crate) pending: Pending<T>,
    pub(crate) deferred: Deferred<T>,
    /// The time before which no further NOSPACE alarm is proposed, because one is on its way.
    pub(crate) alarm_retry_ms: u64,
    pub(crate) reads: Reads<T>,
    pub(crate) round_ids: RoundIds,
    pub(crate) lease_changes: LeaseChanges,
    pub(crate) version_publisher: VersionPublisher,

    // Read replicas.
    /// The state of following a source. `Some` only on a read replica.
    pub(crate) follower: Option<Follower>,
    pub(crate) feeds: Feeds,

    // What the driver and other threads see.
    pub(crate) state: SharedState,
    pub(crate) view: Arc<View>,
    pub(crate) outbox: Outbox<T>,

    // Policies.
    pub(crate) group_commit: GroupCommit,
    pub(crate) apply_lag: ApplyLag,
    pub(crate) ack_filter: AckFilter,
    pub(crate) retention: Retention,
    pub(crate) snapshot_backoff: SnapshotBackoff,
    pub(crate) fast_election: FastElection,
    pub(crate) slow_disk: SlowDisk,
    pub(crate) avoid_leadership: AvoidLeadership,
    /// Who has asked for the last transfer of leadership that this member has begun.
    pub(crate) transfer_initiator: Initiator,
}

impl<T: Caller> Node<T> {
    /// A node on the recovered files. `start_ms` is the wall clock, which request ids depend on; all other times are
    /// those of [`Node::advance`].
    pub fn new(config: Config, parts: MemberParts, start_ms: u64) -> Self {
        let MemberParts {
            state,
            mut log,
            conf_state,
            snapshot_index,
            durable_commit,
            dropped,
            memory,
            is_new_learner,
            is_replica,
        } = parts;
        let applied = state.index();
        log.set_applied(applied, state.term(), &conf_state);
        let mut tree = TreeCommits::new(applied, snapshot_index);
        tree.count_entries(log.bytes() + dropped.bytes, old_requests::last(log.until(applied)));
        log.compact(dropped.index);
        let mut replay_after = applied;
        mutant!(AppliedTwice, replay_after = snapshot_index);
        let raft = Raft::new(&config, log, replay_after);
        let removal = last_removal(raft.log().until(raft.last_index()), config.id).unwrap_or(0);
        let view = Arc::new(View::new(is_replica));
        let revision = state.store().revision();
        view.set_position(Position { index: applied, term: state.term(), revision });
        view.set_committed(raft.committed());
        view.set_term(raft.term());
        view.set_last_entry(raft.last_term(), raft.last_index());
        view.set_snapshot_index(snapshot_index);
        let node = Self {
            memory,
            is_new_learner,
            now_ms: 0,
            timers: Timers::default(),
            stopped: false,
            wal: WalWrites::new(raft.hard_state(), durable_commit, removal),
            raft,
            membership: Membership::new(config.id, conf_state),
            leadership: Leadership::default(),
            resignation: None,
            connections: Connections::default(),
            appends: Vec::new(),
            state: SharedState::clone(&state),
            applier: Applier::new(state),
            tree,
            installing: None,
            proposals: ProposalQueue::default(),
            pending: Pending::new(config.id, start_ms, config.seed),
            deferred: Deferred::new(),
            alarm_retry_ms: 0,
            reads: Reads::default(),
            round_ids: RoundIds::new(config.id, config.seed),
            lease_changes: LeaseChanges::default(),
            version_publisher: VersionPublisher::default(),
            follower: is_replica.then(Follower::default),
            feeds: Feeds::new(applied, config.catchup_entries),
            view,
            outbox: Outbox::new(),
            group_commit: GroupCommit::default(),
            apply_lag: ApplyLag::default(),
            ack_filter: AckFilter::new(config.heartbeat_ms),
            retention: Retention::default(),
            snapshot_backoff: SnapshotBackoff::default(),
            fast_election: FastElection::new(config.heartbeat_ms, config.election_ms),
            slow_disk: SlowDisk::new(config.election_ms, config.request_timeout_ms),
            avoid_leadership: AvoidLeadership::new(config.election_ms, config.request_timeout_ms),
            transfer_initiator: Initiator::Leader,
            config,
        };
        node.publish_learner();
        node
    }

    /// Returns the shared view of the term, leader and indexes, which other threads may read.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.view)
    }

    /// This member's id.
    pub fn id(&self) -> u64 {
        self.config.id
    }

    /// The parts of the replicated state that other threads may read.
    pub fn state(&self) -> &SharedState {
        &self.state
    }

    /// An entry in the WAL's format, if it is still in memory. Entries that the last turn has
    /// applied are always available.
    pub fn entry(&self, index: u64) -> Option<raftpb::Entry> {
        self.raft.entry(index).as_ref().map(convert::entry_to_wal)
    }

    /// Raft's state now.
    pub fn raft_status(&self) -> RaftStatus {
        self.raft.status()
    }

    /// Begins a linearizable read. The caller is answered when all writes that were acknowledged before this call are
    /// applied here. Not needed while [`View::is_sole_leader`] holds.
    pub fn read(&mut self, caller: T) {
        self.reads.push(caller, self.now_ms + self.config.request_timeout_ms);
    }

    /// Reports that the WAL is durable up to and including this write.
    pub fn log_written(&mut self, sequence: u64) {
        if let Some(ready) = self.wal.complete(sequence) {
            self.slow_disk.write_ended(self.now_ms, !self.wal.is_idle());
            self.persisted(ready);
        }
    }

    /// Tells raft that its output is durable up to this `Ready`.
    pub(crate) fn persisted(&mut self, ready: u64) {
        if self.wal.advance_persisted(ready) {
            self.raft.persisted(ready);
        }
    }

    /// Reports that a B+tree commit is durable, with its raft snapshot if it had one.
    pub fn committed(&mut self, index: u64, revision: i64) {
        self.applier.commit_finished(index, revision);
    }

    /// Answers the caller when everything applied so far is in the B+tree.
    pub fn commit_all(&mut self, caller: T) {
        let pending = self.applier.state().is_none_or(State::has_pending);
        let number = self.tree.last_started() + u64::from(pending);
        self.deferred.wait_for_commit(number, (caller, Ok(self.state.empty_reply())));
    }

    /// Requests a commit of the B+tree without waiting for its interval.
    pub fn hurry_commit(&mut self) {
        self.tree.request();
    }

    /// True if everything applied is in the B+tree. After [`Node::stop`], the WAL must also record
    /// those entries as committed.
    pub fn is_settled(&self) -> bool {
        let is_committed =
            |state: &State| !state.has_pending() && self.tree.index() == state.index();
        let is_recorded = !self.stopped || self.tree.index() <= self.wal.durable_commit();
        is_recorded && !self.tree.is_running() && self.applier.state().is_some_and(is_committed)
    }

    /// Stops the node. All waiting callers get [`Error::Stopped`].
    pub fn stop(&mut self) {
        self.stopped = true;
        self.view.set_stopped();
        self.pending.drain(|caller| self.outbox.fail(caller, Error::Stopped));
        self.reads.expire(u64::MAX, |caller| self.outbox.fail(caller, Error::Stopped));
        self.finish_resignation();
    }

    /// Whether the backlog for apply and for the B+tree is above its limit. The member accepts no entries then.
    pub(crate) fn is_behind(&self) -> bool {
        !self.has_room_for(self.applier.backlog())
    }

    pub(crate) fn has_room_for(&self, Backlog { changes, bytes }: Backlog) -> bool {
        bytes <= self.config.tail_bytes && self.memory.holds_changes(changes, bytes)
    }

    pub(crate) fn disk_hangs(&self) -> bool {
        self.slow_disk.hangs(self.now_ms)
    }

    /// Whether the member accepts no entries, and a commit of the B+tree has outlasted the request timeout.
    pub(crate) fn tree_hangs(&self) -> bool {
        self.tree.running_ms(self.now_ms) > self.config.request_timeout_ms && self.is_behind()
    }
}
