//! The type [`Node`] and its inputs: reads, and reports of completed writes. Not here: proposals (`proposals`), raft's
//! output (`turn`), periodic work (`timers`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use etch_api::Error;
use etch_disk::mutant;
use etch_state::version::Version;
use etch_state::{SharedState, State};
use raft::eraftpb::{ConfState, HardState, Message};

use crate::Caller;
use crate::apply::{Applier, Backlog};
use crate::consensus::Raft;
use crate::install::Installing;
use crate::membership::Resignation;
use crate::memory::MemoryShares;
use crate::old_requests;
use crate::output::{Commit, Note, SaveSnapshot};
use crate::pending::Pending;
use crate::policy::ack_filter::AckFilter;
use crate::policy::fast_election::FastElection;
use crate::policy::group_commit::GroupCommit;
use crate::policy::learner_throttle::Pace;
use crate::policy::retention::Retention;
use crate::policy::slow_disk::SlowDisk;
use crate::policy::snapshot_backoff::SnapshotBackoff;
use crate::proposals::Queued;
use crate::reads::{Reads, RoundIds};
use crate::recover::MemberParts;
use crate::renewals::LeaseChanges;
use crate::tuning::RETENTION_BYTES_MIN;
use crate::view::View;

/// What the member is told at its start. Times are milliseconds.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's id.
    pub id: u64,
    /// Time between two ticks of raft, and between two heartbeats of a leader (`--heartbeat-interval`).
    pub heartbeat_ms: u64,
    /// Time without a leader before a member stands for election (`--election-timeout`).
    pub election_ms: u64,
    /// Ask before standing (`--pre-vote`).
    pub pre_vote: bool,
    /// Applied entries between two raft snapshots (`--snapshot-count`).
    pub snapshot_count: u64,
    /// Entries kept in memory behind a snapshot for slow followers (`--snapshot-catchup-entries`).
    pub catchup_entries: u64,
    /// Bytes of the log for which there is room in memory while a member catches up.
    pub log_bytes: usize,
    /// The largest entry (`--max-request-bytes`).
    pub max_request_bytes: usize,
    /// How long a caller waits at the most.
    pub request_timeout_ms: u64,
    /// Keys looked at in one step of a compaction (`--compaction-batch-limit`).
    pub compaction_batch: usize,
    /// Pause between two steps (`--compaction-sleep-interval`).
    pub compaction_pause_ms: u64,
    /// Bytes of changes that may wait for the B+tree: beyond that this member takes in no more for as long. It may be
    /// slower than the log, and what waits is held in memory.
    pub tail_bytes: usize,
    /// Longest time between a change and its commit to the B+tree (`--backend-batch-interval`).
    pub commit_interval_ms: u64,
    /// Changes that are committed at once without waiting for it (`--backend-batch-limit`).
    pub commit_changes: usize,
    /// Seed of what must differ from run to run: request ids and election timeouts.
    pub seed: u64,
}

impl Config {
    /// Bytes of the log that a member may have to catch up with, however small the store is.
    pub const LOG_BYTES: usize = RETENTION_BYTES_MIN;
    /// What a server lets wait for its B+tree.
    pub const TAIL_BYTES: usize = 512 << 20;
}

/// The clock, and what is due when.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    pub now_ms: u64,
    pub tick_due: u64,
    pub lease_due: u64,
    pub token_due: u64,
    pub compaction_due: u64,
    pub commit_due: u64,
    /// The cluster version is proposed again if it has not come through by then.
    pub version_due: u64,
    /// When this member last began to lead.
    pub led_since: u64,
    /// The next turn is due at once: what waited while this member was behind has room now.
    pub is_turn_due: bool,
}

/// A write that the WAL has not yet made durable.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub sequence: u64,
    /// Raft's number for it; 0 if raft does not wait for it.
    pub ready: u64,
    /// The hard state that it records.
    pub hard_state: Option<HardState>,
}

/// How far the WAL has come.
#[derive(Debug, Default)]
pub(crate) struct WalWrites {
    /// Writes handed out since the start.
    pub handed_out: u64,
    /// Those that are not yet durable.
    pub in_flight: VecDeque<InFlight>,
    /// Of what raft has handed out, the number up to which it has heard that all is durable. It remembers the rest.
    pub persisted_ready: u64,
    /// A hard state of which only the commit index is new. Nobody waits for it: it goes along with the
    /// next write, or alone before a commit of the B+tree.
    pub unwritten_state: Option<HardState>,
    /// The highest commit index that is durably recorded.
    pub commit: u64,
    /// The highest term that is.
    pub term: u64,
    /// Messages that may leave once the write of this number is durable: votes and acknowledgements promise
    /// what it holds.
    pub messages: VecDeque<(u64, Message)>,
}

/// How far the B+tree has come.
#[derive(Debug, Default)]
pub(crate) struct TreeCommits {
    /// The index that it holds.
    pub index: u64,
    /// A commit is taken, and not done yet.
    pub is_running: bool,
    /// Commits taken since the start.
    pub taken: u64,
    /// The one that was taken and waits for the WAL.
    pub staged: Option<Commit>,
    /// Somebody wants a commit now.
    pub is_requested: bool,
    /// A raft snapshot is to be saved with the next one: the version was lowered, and an older etcd reads no log
    /// that speaks of a newer one.
    pub snapshot_wanted: bool,
    /// The raft snapshot that is being saved along with it.
    pub saving: Option<SaveSnapshot>,
    /// The index of the newest raft snapshot.
    pub snapshot_index: u64,
    /// The last applied request of etcd 3.5 that was seen in the log; 0 if there was none.
    pub old_request: u64,
    /// Bytes of the entries applied since that one was taken. A start reads all of them.
    pub bytes_since: usize,
    /// Members that are to get the file as the next commit leaves it, with the term of each request.
    pub send_to: Vec<(u64, u64)>,
}

/// Callers that wait for more than their own entry.
pub(crate) struct Deferred<T> {
    /// Refused for lack of space; told so once the alarm is up, or at this time.
    pub no_space: Vec<(u64, T)>,
    /// The alarm for them is under way.
    pub alarm_proposed: bool,
    /// Physical compactions: told once the compaction to this revision is done and committed.
    pub compactions: Vec<(i64, T, Result<etch_state::Reply, Error>)>,
    /// The same, done, waiting for the commit of this number.
    pub committing: Vec<(u64, T, Result<etch_state::Reply, Error>)>,
    /// Compactions whose callers want them physical, by request id.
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
    /// Bytes of those among them that other members have forwarded.
    pub(crate) forwarded_bytes: usize,
    pub(crate) pending: Pending<T>,
    /// Requests of the node's own that are under way, and since when.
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
    pub(crate) pace: Option<Pace>,
    pub(crate) snapshot_backoff: SnapshotBackoff,
    pub(crate) fast_election: FastElection,
    pub(crate) slow_disk: SlowDisk,
    /// See `Node::set_connected`; none where nobody tells.
    pub(crate) connected: Option<Vec<(u64, u64)>>,
    /// See `Node::set_lowest_version`; none before the members were asked.
    pub(crate) lowest_version: Option<Option<Version>>,
    pub(crate) deferred: Deferred<T>,
    pub(crate) errors: Vec<(T, Error)>,
    /// Answers that need not go through the log.
    pub(crate) answers: Vec<(T, etch_state::Reply)>,
    /// What has happened since the last turn.
    pub(crate) notes: Vec<Note>,
    pub(crate) written: WalWrites,
    pub(crate) tree: TreeCommits,
    pub(crate) clock: Clock,
    pub(crate) conf_state: ConfState,
    pub(crate) stopped: bool,
}

impl<T: Caller> Node<T> {
    /// The member as its files left it. `start_ms` is the wall clock now; all later times are those
    /// of [`Node::advance`].
    pub fn new(config: Config, parts: MemberParts, start_ms: u64) -> Self {
        let MemberParts {
            state,
            mut log,
            conf_state,
            snapshot_index,
            durable_commit,
            dropped,
            memory,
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
            term: hard_state.term,
            // An etcd that was killed may have a B+tree that is further than the commit index in its log.
            unwritten_state: Some(hard_state).filter(|state| state.commit > durable_commit),
            ..WalWrites::default()
        };
        let view = Arc::new(View::default());
        view.set_applied(applied);
        view.set_applied_term(state.term());
        view.set_committed(raft.committed());
        view.set_term(raft.term());
        view.set_snapshot_index(snapshot_index);
        let node = Self {
            pending: Pending::new(config.id, start_ms),
            own_requests: BTreeMap::new(),
            reads: Reads::default(),
            round_ids: RoundIds::new(config.id, config.seed),
            appends: Vec::new(),
            installing: None,
            resignation: None,
            group_commit: GroupCommit::default(),
            ack_filter: AckFilter::new(config.heartbeat_ms),
            retention: Retention::default(),
            pace: None,
            snapshot_backoff: SnapshotBackoff::default(),
            fast_election: FastElection::new(config.heartbeat_ms, config.election_ms),
            slow_disk: SlowDisk::new(config.election_ms, config.request_timeout_ms),
            lease_changes: LeaseChanges::default(),
            connected: None,
            lowest_version: None,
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
            stopped: false,
        };
        node.publish_learner();
        node
    }

    /// What other threads may look at.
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

    /// A linearizable read: the caller is told when whatever was acknowledged before this call is
    /// applied here. Only for when [`View::is_lone_leader`] does not hold.
    pub fn read(&mut self, caller: T) {
        self.reads.push(caller, self.clock.now_ms + self.config.request_timeout_ms);
    }

    /// The WAL is durable up to and with this write of ours.
    pub fn log_written(&mut self, sequence: u64) {
        let (mut ready, mut written) = (0, false);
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

    /// Raft hears that all it has handed out up to this number is durable.
    pub(crate) fn persisted(&mut self, ready: u64) {
        if ready > self.written.persisted_ready {
            self.written.persisted_ready = ready;
            self.raft.persisted(ready);
        }
    }

    /// The B+tree holds everything up to this commit; its raft snapshot, if it had one, is on disk.
    pub fn committed(&mut self, index: u64, revision: i64) {
        self.applier.committed = Some((index, revision));
    }

    /// The caller is told when everything applied so far is in the B+tree.
    pub fn commit_all(&mut self, caller: T) {
        let pending = self.applier.state().is_none_or(State::has_pending);
        let number = self.tree.taken + u64::from(pending);
        self.deferred.committing.push((number, caller, Ok(self.state.empty_reply())));
    }

    /// A commit now, rather than when it is due.
    pub fn hurry_commit(&mut self) {
        self.tree.is_requested = true;
    }

    /// True if everything applied is in the B+tree.
    pub fn is_settled(&self) -> bool {
        let is_committed = |state: &State| !state.has_pending() && self.tree.index == state.index();
        !self.tree.is_running && self.applier.state().is_some_and(is_committed)
    }

    /// Ends the node: whoever waits is told that the server stops.
    pub fn stop(&mut self) {
        self.stopped = true;
        self.view.set_stopped();
        let errors = &mut self.errors;
        self.pending.drain(|caller| errors.push((caller, Error::Stopped)));
        self.reads.expire(u64::MAX, |caller| errors.push((caller, Error::Stopped)));
        self.finish_resignation();
    }

    /// Whether more waits to be applied, or for the B+tree, than this member should hold. It takes no more entries then.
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

    pub(crate) fn disk_hangs(&self) -> bool {
        self.slow_disk.hangs(self.clock.now_ms)
    }
}
