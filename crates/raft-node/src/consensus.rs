//! [`Raft`], the only user of raft-rs's state machine and its internals. The rest of the node calls
//! these methods and sees only raft-rs's message types, so an upgrade of raft-rs changes this
//! module.

mod flow;

use std::mem;
use std::ops::Range;

use raft::eraftpb::{ConfChange, ConfState, Entry, HardState, Message, MessageType};
use raft::{GetEntriesContext, ProgressState, RawNode, SnapshotStatus, StateRole};

use self::flow::Flow;
use crate::config::Config;
use crate::convert;
use crate::log::Log;
use crate::output::Role;
use crate::seed::mix;
use crate::status::{Progress, RaftStatus};
use crate::tuning::{JOB_BYTES_MAX, READ_ROUNDS_MAX};

/// Raft's state machine, with the log in memory.
pub(crate) struct Raft {
    node: RawNode<Log>,
    flow: Flow,
    seed: u64,
}

/// A batch of raft's output since the previous `Ready`. The entries are already in the in-memory
/// log.
pub(crate) struct Ready {
    /// The sequence number to pass to [`Raft::persisted`] once this output is durable.
    pub number: u64,
    /// Entries for the WAL.
    pub entries: Vec<Entry>,
    /// The hard state, if it has changed.
    pub hard_state: Option<HardState>,
    /// Whether the log restarts at a snapshot from the leader. If so, `entries` follow the
    /// snapshot.
    pub has_snapshot: bool,
    /// Whether the WAL must be synced, because there are entries or the term or vote has changed.
    pub must_sync: bool,
    /// Messages that may be sent immediately.
    pub messages: Vec<Message>,
    /// Messages that may be sent only when this output is durable.
    pub messages_after_sync: Vec<Message>,
    /// Entries that are committed, and durable on this member.
    pub committed: Vec<Entry>,
}

/// A member's replication progress, as its leader tracks it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Replica {
    pub id: u64,
    /// The highest index that the member has acknowledged.
    pub matched: u64,

    /// Whether the member has responded since the last quorum check. The leader runs the check once
    /// per election timeout.
    pub is_active: bool,
    /// Whether the member is being sent a snapshot instead of entries.
    pub awaits_snapshot: bool,
}

impl Replica {
    fn of(id: u64, progress: &raft::Progress) -> Self {
        Self {
            id,
            matched: progress.matched,
            is_active: progress.recent_active,
            awaits_snapshot: progress.state == ProgressState::Snapshot,
        }
    }
}

impl Raft {
    /// Creates a follower from the recovered log. Committed entries after `applied` are delivered
    /// for applying.
    pub fn new(config: &Config, log: Log, applied: u64) -> Self {
        let raft_config = raft::Config {
            id: config.id,
            election_tick: (config.election_ms / config.heartbeat_ms.max(1)).max(2) as usize,
            heartbeat_tick: 1,
            applied,
            max_size_per_msg: config.append_bytes_max(),
            // Limit raft-rs to one append in flight. The `flow` module enforces the real limit, in
            // bytes, and frees this single slot whenever another append may be sent.
            max_inflight_msgs: 1,
            check_quorum: true,
            pre_vote: config.pre_vote,
            max_committed_size_per_ready: JOB_BYTES_MAX,
            // The node enforces its own limit on uncommitted entries. Set a huge limit here,
            // because without any limit raft-rs does not count their bytes.
            max_uncommitted_size: u64::MAX - 1,
            ..raft::Config::default()
        };
        // raft-rs's log lines only help its developers. Events for operators are in the node's output.
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&raft_config, log, &logger)
            .unwrap_or_else(|e| panic!("raft refuses the log that was recovered: {e}"));
        Self { node, flow: Flow::new(config.peer_queue_bytes), seed: config.seed }
    }

    // Role and elections.

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// The leader's id; 0 if none is known.
    pub fn leader(&self) -> u64 {
        self.node.raft.leader_id
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub fn role(&self) -> Role {
        match self.node.raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        }
    }

    pub fn is_voter(&self) -> bool {
        self.node.raft.promotable()
    }

    pub fn hard_state(&self) -> HardState {
        self.node.raft.hard_state()
    }

    /// Advances raft's timers by one heartbeat interval. Returns whether an election has begun.
    pub fn tick(&mut self) -> bool {
        self.seed_election_timeout();
        let was_leader = self.is_leader();
        self.flow.tick();
        let is_due = self.with_flow(RawNode::tick) && !was_leader;
        // raft-rs does not campaign while a committed change of members is unapplied, and restarts
        // its timer instead. The follower would go on refusing votes on behalf of its lost leader.
        if is_due && self.role() == Role::Follower {
            self.forget_leader();
        }
        is_due
    }

    /// Advances the election timer of a member that must not campaign, even if the timeout has passed.
    pub fn tick_without_election(&mut self) {
        self.node.raft.election_elapsed += 1;
    }

    /// Replaces raft-rs's random election timeout with a value derived from the seed, the term and
    /// the role, so that a run can be reproduced from its seed. raft-rs draws a new timeout at each
    /// change of term or role, but only a tick reads the timeout.
    fn seed_election_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let mut hash = self.seed ^ raft.id.rotate_left(17) ^ raft.term.rotate_left(40);
        hash ^= raft.leader_id.rotate_left(29) ^ (raft.state as u64);
        let base = raft.election_timeout();
        let jitter = usize::try_from(mix(hash) % base as u64).expect("less than a usize");
        raft.set_randomized_election_timeout(base + jitter);
    }

    /// Ticks since a follower last heard its leader.
    pub fn silent_ticks(&self) -> u64 {
        self.node.raft.election_elapsed as u64
    }

    /// Whether a follower has not heard its leader for the minimum election timeout.
    pub fn is_leader_silent(&self) -> bool {
        self.node.raft.election_elapsed >= self.node.raft.election_timeout()
    }

    /// Begins an election.
    pub fn campaign(&mut self) {
        self.with_flow(RawNode::campaign)
            .unwrap_or_else(|e| panic!("raft refuses an election: {e}"));
    }

    /// Becomes a follower without a leader, in the same term.
    pub fn forget_leader(&mut self) {
        let term = self.term();
        self.node.raft.become_follower(term, raft::INVALID_ID);
    }

    pub fn transfer_leadership(&mut self, to: u64) {
        self.with_flow(|node| node.transfer_leader(to));
    }

    pub fn is_transferring_leadership(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    // Inputs.

    /// Processes an append, and drops the response unless `keep` accepts it.
    pub fn step_append(&mut self, append: Message, keep: impl FnOnce(&Message) -> bool) {
        let before = self.node.raft.msgs.len();
        self.step(append);
        let messages = &mut self.node.raft.msgs;
        if matches!(messages.get(before..), Some([response]) if !keep(response)) {
            messages.pop();
        }
    }

    /// Appends the entries on a leader, and forwards them on a follower, in a message with the term `bound_to`. Raft
    /// may drop them: as in etcd, their callers then time out.
    pub fn propose(&mut self, entries: Vec<Entry>, bound_to: Option<u64>) {
        let mut message = Message { from: self.node.raft.id, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message.set_entries(entries.into());
        let before = self.node.raft.msgs.len();
        self.step(message);
        // Set the term afterwards, because raft-rs panics if it has to forward a message with a term.
        if let Some([forwarded]) = self.node.raft.msgs.get_mut(before..)
            && forwarded.get_msg_type() == MessageType::MsgPropose
        {
            forwarded.term = bound_to.unwrap_or(0);
        }
    }

    /// Begins a read-index round.
    pub fn request_read_index(&mut self, round: u64) {
        self.node.read_index(round.to_be_bytes().to_vec());
    }

    /// Begins a read-index round that has no readers and sends no message. Call it on a leader just
    /// before [`Raft::tick`], whose heartbeats carry the context of the last pending round.
    ///
    /// The context is the term and `now_ms`. No other round has the same context, because a tick has
    /// a time of its own, and the id of an ordinary round is shorter.
    pub fn begin_heartbeat_round(&mut self, now_ms: u64) {
        if self.node.raft.pending_read_count() as u64 >= READ_ROUNDS_MAX {
            return;
        }
        let before = self.node.raft.msgs.len();
        self.node.read_index([self.term(), now_ms].map(u64::to_be_bytes).concat());
        self.node.raft.msgs.truncate(before);
    }

    /// Applies a committed change of the membership, and returns the new configuration.
    pub fn apply_change(&mut self, change: &ConfChange) -> ConfState {
        self.with_flow(|node| node.apply_conf_change(change))
            .unwrap_or_else(|e| panic!("raft refuses a validated configuration change: {e}"))
    }

    /// Tells raft that the entries and hard states of all `Ready`s up to this [`Ready::number`] are
    /// durable.
    pub fn persisted(&mut self, number: u64) {
        self.with_flow(|node| node.on_persist_ready(number));
    }

    /// Tells raft that the entries up to `index` are applied. Raft must already have returned those
    /// entries in a `Ready`.
    pub fn advance_applied(&mut self, index: u64) {
        if index > self.applied() {
            self.node.advance_apply_to(index);
        }
    }

    pub fn report_unreachable(&mut self, member: u64) {
        self.with_flow(|node| node.report_unreachable(member));
    }

    /// Forgets what a member has acknowledged, if the member's log ends before the acknowledged
    /// index, and probes the member again from `last_index`. raft-rs treats the member's rejection
    /// as stale, and would never send the missing entries.
    pub fn rewind_replica(&mut self, member: u64, last_index: u64) {
        let progress = self.node.raft.mut_prs().get_mut(member);
        let is_ahead = |progress: &&mut raft::Progress| {
            progress.matched > last_index && progress.state != ProgressState::Snapshot
        };
        if let Some(progress) = progress.filter(is_ahead) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = last_index + 1;
        }
    }

    /// Ends a snapshot transfer. After a failure raft asks for another snapshot.
    pub fn report_snapshot(&mut self, member: u64, delivered: bool) {
        let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(member, status);
    }

    // Outputs.

    pub fn has_ready(&self) -> bool {
        self.node.has_ready()
    }

    /// Takes raft's output and appends its entries to the log in memory, without waiting for the WAL.
    pub fn take_ready(&mut self) -> Ready {
        let mut ready = self.node.ready();
        let mut entries = ready.take_entries();
        let mut committed = ready.take_committed_entries();
        entries.iter_mut().chain(&mut committed).for_each(convert::change_from_raft);
        let has_snapshot = !ready.snapshot().is_empty();
        if has_snapshot {
            let snapshot = ready.snapshot().get_metadata();
            self.log_mut().restart(snapshot.index, snapshot.term);
        }
        self.log_mut().append(&entries);
        let taken = Ready {
            number: ready.number(),
            entries,
            hard_state: ready.hs().cloned(),
            has_snapshot,
            must_sync: ready.must_sync(),
            messages_after_sync: ready.take_persisted_messages(),
            messages: ready.take_messages(),
            committed,
        };
        self.node.advance_append_async(ready);
        taken
    }

    /// Removes and returns raft's outgoing messages that `select` accepts, so that they can be sent
    /// before the next [`Ready`], which may have to wait for the WAL.
    pub fn take_messages(
        &mut self,
        mut select: impl FnMut(&Message) -> bool,
    ) -> impl Iterator<Item = Message> {
        self.node.raft.msgs.extract_if(.., move |message| select(message))
    }

    /// Takes the completed rounds of [`Raft::begin_heartbeat_round`], and returns when the last such
    /// round of this term began. Call it before [`Raft::take_read_indexes`].
    pub fn take_heartbeat_rounds(&mut self) -> Option<u64> {
        let current_term = self.term().to_be_bytes();
        let mut last_ms = None;
        self.node.raft.read_states.retain(|state| {
            let ([term, began_ms], []) = state.request_ctx.as_chunks::<8>() else { return true };
            if *term == current_term {
                last_ms = Some(u64::from_be_bytes(*began_ms));
            }
            false
        });
        last_ms
    }

    /// Takes the completed read-index rounds: the id, unless it is malformed, and the read index.
    pub fn take_read_indexes(&mut self) -> impl Iterator<Item = (Option<u64>, u64)> + use<> {
        mem::take(&mut self.node.raft.read_states).into_iter().map(|state| {
            let round = <[u8; 8]>::try_from(&state.request_ctx[..]).map(u64::from_be_bytes);
            (round.ok(), state.index)
        })
    }

    pub fn has_read_indexes(&self) -> bool {
        !self.node.raft.read_states.is_empty()
    }

    // The log.

    /// Returns the in-memory log: the entries from past `Ready`s that have not been dropped yet.
    pub fn log(&self) -> &Log {
        self.node.store()
    }

    pub fn log_mut(&mut self) -> &mut Log {
        self.node.mut_store()
    }

    pub fn last_term(&self) -> u64 {
        self.node.raft.raft_log.last_term()
    }

    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// The last index that is durable on this member.
    pub fn persisted_index(&self) -> u64 {
        self.node.raft.raft_log.persisted
    }

    /// The commit index.
    pub fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The last index given to [`Raft::advance_applied`]. The state may already have applied later
    /// entries.
    pub fn applied(&self) -> u64 {
        self.node.raft.raft_log.applied
    }

    /// Whether this member leads and has committed no entry of its term. Its commit index may be too low until then.
    pub fn is_new_leader(&self) -> bool {
        self.is_leader() && !self.node.raft.commit_to_current_term()
    }

    /// Whether a change of the membership is committed and not applied. A leader drops the next
    /// membership change meanwhile.
    pub fn has_unapplied_change(&self) -> bool {
        let raft = &self.node.raft;
        raft.has_pending_conf() && raft.pending_conf_index <= raft.raft_log.committed
    }

    /// Bytes of a leader's entries that raft has not handed out as committed.
    pub fn uncommitted_bytes(&self) -> usize {
        self.node.raft.uncommitted_size()
    }

    /// Bytes of the entries that wait for the next [`Ready`].
    pub fn unwritten_bytes(&self) -> usize {
        self.node.raft.raft_log.unstable.entries_size
    }

    /// The index of a snapshot that raft has accepted and not handed out yet.
    pub fn accepted_snapshot(&self) -> Option<u64> {
        self.node.snap().map(|snapshot| snapshot.get_metadata().index)
    }

    /// Committed entries, whether or not they are durable here: about `bytes_max` of them, and at least one.
    pub fn committed_entries(&self, indexes: Range<u64>, bytes_max: Option<u64>) -> Vec<Entry> {
        let log = &self.node.raft.raft_log;
        let Range { start, end } = indexes;
        log.slice(start, end, bytes_max, GetEntriesContext::empty(false))
            .unwrap_or_else(|e| panic!("committed entry {start} is not in the log: {e}"))
    }

    /// An entry, if it is in memory.
    pub fn entry(&self, index: u64) -> Option<Entry> {
        let log = &self.node.raft.raft_log;
        let mut entry = log.entries(index, 0, GetEntriesContext::empty(false)).ok()?.pop()?;
        convert::change_from_raft(&mut entry);
        Some(entry)
    }

    // Replication. Only a leader's numbers are meaningful.

    pub fn replica(&self, id: u64) -> Option<Replica> {
        self.node.raft.prs().get(id).map(|progress| Replica::of(id, progress))
    }

    /// All members, this one included.
    pub fn replicas(&self) -> impl Iterator<Item = Replica> {
        self.node.raft.prs().iter().map(|(id, progress)| Replica::of(*id, progress))
    }

    /// Whether [`Replica::is_active`] is meaningful. Each quorum check resets that flag, so this
    /// returns true only once the followers have had half an election timeout to respond again.
    pub fn knows_active_replicas(&self) -> bool {
        let raft = &self.node.raft;
        raft.election_elapsed * 2 >= raft.election_timeout()
    }

    pub fn status(&self) -> RaftStatus {
        let raft = &self.node.raft;
        let mut progress = Vec::new();
        if self.is_leader() {
            progress.extend(raft.prs().iter().map(|(&id, member)| Progress {
                id,
                matched: member.matched,
                next: member.next_idx,
                state: member.state.to_string(),
            }));
            progress.sort_by_key(|member| member.id);
        }
        RaftStatus {
            id: raft.id,
            term: raft.term,
            vote: raft.vote,
            commit: self.committed(),
            leader: raft.leader_id,
            role: match raft.state {
                StateRole::Follower => "StateFollower",
                StateRole::Candidate => "StateCandidate",
                StateRole::Leader => "StateLeader",
                StateRole::PreCandidate => "StatePreCandidate",
            },
            applied: self.applied(),
            progress,
            successor: raft.lead_transferee.unwrap_or_default(),
        }
    }
}
