//! The type [`Node`], its configuration, and the driver's reports of completed writes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use etch_api::Error;
use etch_mutant::mutant;
use etch_state::version::Version;
use etch_state::{SharedState, State};
use raft::eraftpb::{ConfState, HardState, Message};

use crate::Caller;
use crate::apply::{Applier, Backlog};
use crate::consensus::Raft;
use crate::install::Installing;
use crate::membership::{Resignation, last_removal};
use crate::memory::MemoryShares;
use crate::old_requests;
use crate::output::{Commit, Note, Role, SaveSnapshot};
use crate::pending::Pending;
use crate::policy::ack_filter::AckFilter;
use crate::policy::fast_election::FastElection;
use crate::policy::group_commit::GroupCommit;
use crate::policy::retention::Retention;
use crate::policy::slow_disk::SlowDisk;
use crate::policy::snapshot_backoff::SnapshotBackoff;
use crate::proposals::Queued;
use crate::reads::{Reads, RoundIds};
use crate::recover::MemberParts;
use crate::renewals::LeaseChanges;
use crate::replica::{self, Feeds, Follower};
use crate::tuning::{APPEND_BYTES_MAX, APPENDS_PER_PEER_QUEUE, RETENTION_BYTES_MIN};
use crate::view::{Position, View};

/// The configuration of a node. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's id.
    pub id: u64,
    /// Time between two ticks of raft, and between two heartbeats of a leader (`--heartbeat-interval`).
    pub heartbeat_ms: u64,
    /// Time without a leader before a member campaigns (`--election-timeout`).
    pub election_ms: u64,
    /// Whether a pre-vote precedes each election (`--pre-vote`).
    pub pre_vote: bool,
    /// Applied entries between two raft snapshots (`--snapshot-count`).
    pub snapshot_count: u64,
    /// Applied entries that stay in memory for slow followers (`--snapshot-catchup-entries`).
    pub catchup_entries: u64,
    /// The memory that the log may use while a member catches up after a snapshot.
    pub log_bytes: usize,
    /// Bytes of appends that the transport queues for one member. A leader keeps less than that in flight.
    pub peer_queue_bytes: usize,
    /// The largest entry (`--max-request-bytes`).
    pub max_request_bytes: usize,
    /// The timeout of a proposal or a read.
    pub request_timeout_ms: u64,
    /// Keys in one step of a compaction (`--compaction-batch-limit`).
    pub compaction_batch: usize,
    /// Pause between two compaction steps (`--compaction-sleep-interval`).
    pub compaction_pause_ms: u64,
    /// Bytes of changes that may wait in memory for the B+tree, which can be slower than the log. Above this the member
    /// accepts no entries.
    pub tail_bytes: usize,
    /// Longest time between a change and its commit to the B+tree (`--backend-batch-interval`).
    pub commit_interval_ms: u64,
    /// The number of changes that triggers a B+tree commit before the interval has passed
    /// (`--backend-batch-limit`).
    pub commit_changes: usize,
    /// The seed of request ids, read-index ids and election timeouts. It must differ from run to run.
    pub seed: u64,
    /// Whether this member is an observer for as long as it has no vote (`--observer`).
    pub is_observer: bool,
}

impl Config {
    /// The default of [`Config::log_bytes`].
    pub const LOG_BYTES: usize = RETENTION_BYTES_MIN;
    /// The default of [`Config::tail_bytes`].
    pub const TAIL_BYTES: usize = 512 << 20;

    /// The maximum size of an append with several entries.
    pub(crate) fn append_bytes_max(&self) -> u64 {
        APPEND_BYTES_MAX.min(self.peer_queue_bytes as u64 / APPENDS_PER_PEER_QUEUE)
    }
}

/// The current time, and when each timer is due.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    pub now_ms: u64,
    pub tick_due: u64,
    pub lease_due: u64,
    pub token_due: u64,
    pub compaction_due: u64,
    pub commit_due: u64,
    /// The cluster version is proposed again if it is not applied by then.
    pub version_due: u64,
    /// When this member last began to lead.
    pub led_since: u64,
    /// The arrival time of the unconfirmed lease renewal that suspended lease expiry at the last
    /// poll.
    pub renewals_stalled_since: Option<u64>,
    /// Another turn is due at once, since back pressure has ended.
    pub is_turn_due: bool,
}

/// A write that the WAL has not yet made durable.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub sequence: u64,
    /// The number of raft's `Ready`; 0 if raft does not wait for this write.
    pub ready: u64,
    /// The hard state that the write records.
    pub hard_state: Option<HardState>,
}

/// The progress of the WAL.
#[derive(Debug, Default)]
pub(crate) struct WalWrites {
    /// The number of WAL writes passed to the driver since startup.
    pub handed_out: u64,
    /// The writes that are not durable yet.
    pub in_flight: VecDeque<InFlight>,
    /// The last `Ready` that was reported to raft as durable. Raft keeps a record of each later
    /// `Ready`.
    pub persisted_ready: u64,
    /// A hard state in which only the commit index has changed. It needs no sync of its own: it goes with the next
    /// write, or alone before a commit of the B+tree.
    pub unwritten_state: Option<HardState>,
    /// The highest commit index that is durably recorded.
    pub commit: u64,
    /// The index of the last removal of another member that was written.
    pub last_removal: u64,
    /// The highest term that is durably recorded.
    pub term: u64,
    /// Votes and acknowledgements, each with the number of the write that must be durable before
    /// the message is sent.
    pub messages: VecDeque<(u64, Message)>,
}

/// The progress of the B+tree's commits.
#[derive(Debug, Default)]
pub(crate) struct TreeCommits {
    /// The applied index in the file.
    pub index: u64,
    /// A commit is staged or running.
    pub is_running: bool,
    /// The number of B+tree commits staged since startup.
    pub taken: u64,
    /// The commit that waits until the WAL records its index as committed.
    pub staged: Option<Commit>,
    /// The next commit does not wait for its interval.
    pub is_requested: bool,
    /// The next commit also saves a raft snapshot: the cluster version was lowered, and an older etcd refuses a log
    /// that mentions a newer version.
    pub snapshot_wanted: bool,
    /// The raft snapshot that is saved with the running commit.
    pub saving: Option<SaveSnapshot>,
    /// The index of the newest raft snapshot.
    pub snapshot_index: u64,
    /// The index of the last applied request in etcd 3.5's format; 0 if there was none.
    pub old_request: u64,
    /// Bytes of the entries applied since the newest raft snapshot. A start reads all of them.
    pub bytes_since: usize,
    /// The members that are sent the database after the next commit, each with the term of raft's request.
    pub send_to: Vec<(u64, u64)>,
}

/// Callers that wait for more than their own entry.
pub(crate) struct Deferred<T> {
    /// Callers that get `NoSpace` when the alarm is raised, or at their deadline.
    pub no_space: Vec<(u64, T)>,
    /// Whether a NOSPACE alarm has been proposed and not applied yet.
    pub alarm_proposed: bool,
    /// Callers of physical compactions, each with the revision whose compaction it waits for.
    pub compactions: Vec<(i64, T, Result<etch_state::Reply, Error>)>,
    /// Callers that wait for a commit of the B+tree, each with the number of that commit.
    pub committing: Vec<(u64, T, Result<etch_state::Reply, Error>)>,
    /// The request ids of physical compactions that are not applied yet.
    pub physical: Vec<u64>,
}

/// One member of a cluster. `T` is the driver's [`Caller`].
pub struct Node<T> {
    pub(crate) config: Config,
    pub(crate) memory: MemoryShares,
    pub(crate) raft: Raft,
    pub(crate) state: SharedState,
    pub(crate) applier: Applier,
    pub(crate) view: Arc<View>,
    /// Proposals that raft has not seen yet, in the order of their ids.
    pub(crate) proposals: VecDeque<Queued>,
    /// Bytes of the queued proposals that other members have forwarded.
    pub(crate) forwarded_bytes: usize,
    pub(crate) pending: Pending<T>,
    /// The ids of the node's own requests in flight, and when each was proposed.
    pub(crate) own_requests: BTreeMap<u64, u64>,
    pub(crate) reads: Reads<T>,
    pub(crate) round_ids: RoundIds,
    pub(crate) lease_changes: LeaseChanges,
    /// Appends that have come in since the last turn.
    pub(crate) appends: Vec<Message>,
    pub(crate) installing: Option<Installing>,
    pub(crate) resignation: Option<Resignation<T>>,
    pub(crate) group_commit: GroupCommit,
    pub(crate) ack_filter: AckFilter,
    pub(crate) retention: Retention,
    pub(crate) snapshot_backoff: SnapshotBackoff,
    pub(crate) fast_election: FastElection,
    pub(crate) slow_disk: SlowDisk,
    /// The connected members, each with the time at which it connected. While `None`, all members
    /// count as connected. See `Node::set_connected`.
    pub(crate) connected: Option<Vec<(u64, u64)>>,
    /// The lowest version that any member runs, or `None` before the members were polled. See
    /// `Node::set_lowest_version`.
    pub(crate) lowest_version: Option<Option<Version>>,
    pub(crate) deferred: Deferred<T>,
    pub(crate) errors: Vec<(T, Error)>,
    /// Replies that need no entry, for the next turn's output.
    pub(crate) answers: Vec<(T, etch_state::Reply)>,
    /// Events since the last turn.
    pub(crate) notes: Vec<Note>,
    /// The role and term of the last [`Note::Role`].
    pub(crate) noted_role: Option<(Role, u64)>,
    /// Whether this start has created a learner's data directory. See
    /// [`MemberParts::is_new_learner`].
    pub(crate) is_new_learner: bool,
    /// The state of following a source. `Some` only on a read replica.
    pub(crate) follower: Option<Follower>,
    pub(crate) feeds: Feeds,
    /// Messages for read replicas or for the source, by link number, to be sent in the next turn.
    pub(crate) link_messages: Vec<(u64, replica::Message)>,
    pub(crate) written: WalWrites,
    pub(crate) tree: TreeCommits,
    pub(crate) clock: Clock,
    pub(crate) conf_state: ConfState,
    /// The commit index at the last change of the membership. A removed member may have applied the entries up to it.
    pub(crate) shared_commit: u64,
    pub(crate) stopped: bool,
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
        let old_request = old_requests::last(log.until(applied)).unwrap_or_default();
        let bytes_since = log.bytes() + dropped.bytes;
        log.compact(dropped.index);
        let mut replay_after = applied;
        mutant!(AppliedTwice, replay_after = snapshot_index);
        let raft = Raft::new(&config, log, replay_after);
        let hard_state = raft.hard_state();
        let written = WalWrites {
            commit: durable_commit,
            last_removal: last_removal(raft.log().until(raft.last_index()), config.id).unwrap_or(0),
            term: hard_state.term,
            // An etcd that was killed may have a B+tree that is further than the commit index in its log.
            unwritten_state: Some(hard_state).filter(|state| state.commit > durable_commit),
            ..WalWrites::default()
        };
        let view = Arc::new(View::new(is_replica));
        let revision = state.store().revision();
        view.set_position(Position { index: applied, term: state.term(), revision });
        view.set_committed(raft.committed());
        view.set_term(raft.term());
        view.set_last_entry(raft.last_term(), raft.last_index());
        view.set_snapshot_index(snapshot_index);
        let node = Self {
            pending: Pending::new(config.id, start_ms, config.seed),
            own_requests: BTreeMap::new(),
            reads: Reads::default(),
            round_ids: RoundIds::new(config.id, config.seed),
            appends: Vec::new(),
            installing: None,
            resignation: None,
            group_commit: GroupCommit::default(),
            ack_filter: AckFilter::new(config.heartbeat_ms),
            retention: Retention::default(),
            snapshot_backoff: SnapshotBackoff::default(),
            fast_election: FastElection::new(config.heartbeat_ms, config.election_ms),
            slow_disk: SlowDisk::new(config.election_ms, config.request_timeout_ms),
            lease_changes: LeaseChanges::default(),
            connected: None,
            lowest_version: None,
            follower: is_replica.then(Follower::default),
            feeds: Feeds::new(applied, config.catchup_entries),
            link_messages: Vec::new(),
            config,
            memory,
            forwarded_bytes: 0,
            raft,
            state: SharedState::clone(&state),
            applier: Applier::new(state),
            view,
            proposals: VecDeque::new(),
            deferred: Deferred {
                no_space: Vec::new(),
                alarm_proposed: false,
                compactions: Vec::new(),
                committing: Vec::new(),
                physical: Vec::new(),
            },
            errors: Vec::new(),
            answers: Vec::new(),
            notes: Vec::new(),
            noted_role: None,
            is_new_learner,
            written,
            tree: TreeCommits {
                index: applied,
                snapshot_index,
                old_request,
                bytes_since,
                ..TreeCommits::default()
            },
            clock: Clock::default(),
            conf_state,
            shared_commit: 0,
            stopped: false,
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

    /// Begins a linearizable read. The caller is answered when all writes that were acknowledged before this call are
    /// applied here. Not needed while [`View::is_sole_leader`] holds.
    pub fn read(&mut self, caller: T) {
        self.reads.push(caller, self.clock.now_ms + self.config.request_timeout_ms);
    }

    /// Reports that the WAL is durable up to and including this write.
    pub fn log_written(&mut self, sequence: u64) {
        let mut ready = 0;
        let mut written = false;
        while self.written.in_flight.front().is_some_and(|w| w.sequence <= sequence) {
            let Some(write) = self.written.in_flight.pop_front() else { break };
            written = true;
            if let Some(state) = write.hard_state {
                self.written.commit = self.written.commit.max(state.commit);
                self.written.term = self.written.term.max(state.term);
            }
            ready = ready.max(write.ready);
        }
        if written {
            self.slow_disk.write_ended(self.clock.now_ms, !self.written.in_flight.is_empty());
        }
        self.persisted(ready);
    }

    /// Tells raft that its output is durable up to this `Ready`.
    pub(crate) fn persisted(&mut self, ready: u64) {
        if ready > self.written.persisted_ready {
            self.written.persisted_ready = ready;
            self.raft.persisted(ready);
        }
    }

    /// Reports that a B+tree commit is durable, with its raft snapshot if it had one.
    pub fn committed(&mut self, index: u64, revision: i64) {
        self.applier.committed = Some((index, revision));
    }

    /// Answers the caller when everything applied so far is in the B+tree.
    pub fn commit_all(&mut self, caller: T) {
        let pending = self.applier.state().is_none_or(State::has_pending);
        let number = self.tree.taken + u64::from(pending);
        self.deferred.committing.push((number, caller, Ok(self.state.empty_reply())));
    }

    /// Requests a commit of the B+tree without waiting for its interval.
    pub fn hurry_commit(&mut self) {
        self.tree.is_requested = true;
    }

    /// True if everything applied is in the B+tree.
    pub fn is_settled(&self) -> bool {
        let is_committed = |state: &State| !state.has_pending() && self.tree.index == state.index();
        !self.tree.is_running && self.applier.state().is_some_and(is_committed)
    }

    /// Stops the node. All waiting callers get [`Error::Stopped`].
    pub fn stop(&mut self) {
        self.stopped = true;
        self.view.set_stopped();
        let errors = &mut self.errors;
        self.pending.drain(|caller| errors.push((caller, Error::Stopped)));
        self.reads.expire(u64::MAX, |caller| errors.push((caller, Error::Stopped)));
        self.finish_resignation();
    }

    /// Whether the backlog for apply and for the B+tree is above its limit. The member accepts no entries then.
    pub(crate) fn is_behind(&self) -> bool {
        !self.has_room_for(self.applier.backlog())
    }

    pub(crate) fn has_room_for(&self, Backlog { changes, bytes }: Backlog) -> bool {
        bytes <= self.config.tail_bytes && self.memory.holds_changes(changes, bytes)
    }

    /// Whether this member is a majority by itself.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.conf_state.voters == [self.config.id]
    }

    /// Whether the cluster has no other member, not even a learner.
    pub(crate) fn is_alone(&self) -> bool {
        self.is_sole_voter() && self.conf_state.learners.is_empty()
    }

    pub(crate) fn disk_hangs(&self) -> bool {
        self.slow_disk.hangs(self.clock.now_ms)
    }
}
