//! The queue of proposals before raft: admission, batching, and dropping those whose calls have
//! ended.
//!
//! A proposal stays in this queue until it can enter the leader's log, or be sent to the leader,
//! immediately. If its call is canceled or times out before then, the proposal is dropped, so that
//! it cannot overwrite a newer write later.

use std::mem;

use bytes::Bytes;
use etch_api::Error;
use etch_api::internal::{Header, RequestKind, encode_entry_from};
use etch_api::pb::raftpb::{ConfChange, ConfChangeType};
use etch_mutant::mutant;
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType, Message};

use crate::convert;
use crate::node::Node;
use crate::observer;
use crate::parts::{Arrival, Backlog, Origin, Queued};
use crate::replica::DropReason;
use crate::tuning::{
    BATCH_BYTES_MAX, FEED_PROPOSAL_BYTES_MAX, LATE_RESULT_TIMEOUT_MS, PENDING_PROPOSALS_MAX,
    UNCOMMITTED_BYTES_MAX,
};
use crate::{CallState, Caller, Milestone};

impl<T: Caller> Node<T> {
    /// Proposes a request, given as its kind and its encoded body. A later turn gives the caller its result or an
    /// error.
    pub fn propose(
        &mut self,
        header: &Header<'_>,
        kind: RequestKind,
        body: &[u8],
        caller: Option<T>,
    ) {
        self.enqueue(header, kind, body, caller, None);
    }

    /// Proposes a request of this member as the leader; it is dropped if leadership is lost first. Returns whether it
    /// was admitted.
    pub(crate) fn propose_as_leader(
        &mut self,
        header: &Header<'_>,
        kind: RequestKind,
        body: &[u8],
    ) -> bool {
        self.enqueue(header, kind, body, None, Some(self.raft.term()))
    }

    fn enqueue(
        &mut self,
        header: &Header<'_>,
        kind: RequestKind,
        body: &[u8],
        caller: Option<T>,
        as_leader_of: Option<u64>,
    ) -> bool {
        if let Err(why) = self.admit(Some(kind)) {
            self.refuse(caller, why);
            return false;
        }
        let deadline = self.now_ms + self.config.request_timeout_ms;
        let is_own = caller.is_none();
        let id = self.pending.register(caller, deadline, body.len());
        let data = encode_entry_from(&Header { id, ..*header }, kind, body);
        if data.len() > self.config.max_request_bytes {
            let caller = self.pending.take(id);
            self.refuse(caller, Error::RequestTooLarge);
            return false;
        }
        if is_own {
            self.pending.register_own(id, self.now_ms);
        }
        let origin = if is_own { Origin::Node { as_leader_of } } else { Origin::Caller(id) };
        self.proposals.push(origin, Entry { data, ..Entry::default() });
        true
    }

    /// Proposes a compaction whose caller waits until its deletions are in the B+tree.
    pub fn propose_physical_compaction(&mut self, header: &Header<'_>, body: &[u8], caller: T) {
        if self.enqueue(header, RequestKind::Compaction, body, Some(caller), None) {
            self.deferred.add_physical(self.pending.last_id());
        }
    }

    /// Proposes a change of the membership; `context` is the member in etcd's JSON.
    pub fn propose_change(&mut self, kind: ConfChangeType, member: u64, context: Bytes, caller: T) {
        if let Err(why) = self.admit(None) {
            return self.refuse(Some(caller), why);
        }
        let deadline = self.now_ms + self.config.request_timeout_ms;
        let id = self.pending.register(Some(caller), deadline, context.len());
        let change = ConfChange::of(id, kind, member, context);
        // Only the leader of a single-member cluster can validate the change before it is applied.
        let verdict = self.state.members().validate(&change);
        if let Err(why) = verdict
            && self.view.is_sole_leader()
        {
            let caller = self.pending.take(id);
            return self.refuse(caller, why);
        }
        let entry = convert::change_for_raft(change.encode_to_vec().into());
        self.proposals.push(Origin::Caller(id), entry);
    }

    /// Queues the proposals that another member or a replica has forwarded. Those beyond the limits are dropped.
    pub(crate) fn take_proposals(&mut self, mut proposal: Message, arrival: Arrival) {
        let bound_to = Some(proposal.term).filter(|term| *term != 0);
        let origin = Origin::Peer { arrival, term: self.raft.term(), bound_to };
        let has_memory = self.proposals.forwarded_bytes() < self.memory.proposals();
        for entry in proposal.take_entries() {
            if has_memory && self.proposals.len() < PENDING_PROPOSALS_MAX {
                self.proposals.push(origin, entry);
            } else {
                self.feeds.count_drop(arrival, DropReason::QueueFull);
            }
        }
    }

    /// Gives raft the next batch of queued proposals, unless they have to wait.
    pub(crate) fn submit_proposals(&mut self) {
        if self.proposals.is_empty() || !self.can_submit() || self.batch_waits_until().is_some() {
            return;
        }
        let mut entries = Vec::with_capacity(self.proposals.len());
        let mut bytes = 0;
        let mut last_id = None;
        let proposal_term = self.proposal_term();
        let mut batch_term = None;
        // A leader holds back a membership change until it has applied the previous change, because
        // raft would drop the new change. A follower may already have answered the previous change.
        let awaits_apply = self.raft.is_leader() && self.raft.has_unapplied_change();
        let may_leave = |entry: &Entry| !awaits_apply || entry.entry_type == EntryType::EntryNormal;
        let bytes_max =
            if self.follower.is_some() { FEED_PROPOSAL_BYTES_MAX } else { BATCH_BYTES_MAX };
        let holds_callers = self.awaits_lost_proposals();
        let mut held = Vec::new();
        while bytes < bytes_max
            && let Some(Queued { origin, entry }) = self.proposals.pop_if(may_leave)
        {
            if !self.retain(origin) {
                continue;
            }
            let term = match origin {
                Origin::Caller(_) if holds_callers => {
                    held.push((origin, entry));
                    continue;
                }
                Origin::Caller(id) => {
                    last_id = Some(id);
                    if entry.entry_type == EntryType::EntryNormal {
                        self.pending.report(id, Milestone::Submitted);
                    }
                    self.bind(id, &entry, proposal_term)
                }
                // invariant I19: the sender proposes the request again in a later term.
                Origin::Peer { arrival, bound_to: Some(term), .. } if !self.may_submit_in(term) => {
                    self.feeds.count_drop(arrival, DropReason::OtherTerm);
                    continue;
                }
                Origin::Peer { arrival, bound_to, .. } => {
                    if let Some(follower) = &mut self.follower {
                        follower.backdate_proposals(arrival.undelayed_arrival_ms);
                    }
                    bound_to
                }
                Origin::Node { .. } => None,
            };
            // A forwarded message has one term for all its entries.
            if term != batch_term && !entries.is_empty() && !self.raft.is_leader() {
                self.raft.propose(mem::take(&mut entries), batch_term);
            }
            batch_term = term;
            bytes += entry.data.len();
            entries.push(entry);
        }
        let held_count = held.len();
        held.into_iter().for_each(|(origin, entry)| self.proposals.push(origin, entry));
        self.proposals.prioritize_last(held_count);
        if entries.is_empty() {
            return;
        }
        self.group_commit.batch_sent(self.now_ms, last_id);
        self.raft.propose(entries, batch_term);
    }

    /// Whether a proposal would enter the leader's log, or be sent to the leader, in this turn. Otherwise it stays in
    /// the queue, from where it can still be dropped: raft would keep it, and send it however late.
    fn can_submit(&self) -> bool {
        if self.raft.is_leader() {
            return self.takes_proposals();
        }
        self.can_forward() && self.follower.as_ref().is_none_or(|follower| follower.has_room())
    }

    fn can_forward(&self) -> bool {
        self.raft.leader() != 0
            && self.is_connected_to(self.raft.leader())
            && self.can_send()
            && self.follower.as_ref().is_none_or(|follower| !follower.is_cut_off())
    }

    /// Records whether a caller's proposal would have to wait for a leader now.
    pub(crate) fn note_reachable_leader(&mut self) {
        let has_leader = if self.raft.is_leader() {
            !self.raft.is_transferring_leadership()
        } else {
            self.can_forward()
        };
        let is_reachable = has_leader && !self.awaits_lost_proposals();
        self.leadership.set_reachable(is_reachable.then_some(self.raft.term()), self.now_ms);
    }

    /// Whether this member leads and has room for more proposals. Raft drops them while leadership is transferred.
    pub(crate) fn takes_proposals(&self) -> bool {
        // A sole voter ignores `tail_bytes` here, because its proposals have already passed
        // admission.
        let Backlog { changes, bytes } = self.applier.backlog();
        let has_room = !self.is_behind()
            || self.membership.is_sole_voter() && self.memory.holds_changes(changes, bytes);
        self.raft.is_leader()
            && !self.raft.is_transferring_leadership()
            && self.raft.uncommitted_bytes() < UNCOMMITTED_BYTES_MAX.min(self.memory.uncommitted())
            && has_room
            && !self.apply_lag.holds_proposals(self.now_ms, self.config.election_ms)
            && !self.disk_hangs()
    }

    /// Whether a queued proposal may still be submitted to raft. If not, its caller gets an error.
    fn retain(&mut self, origin: Origin) -> bool {
        let leads_in = |term| self.raft.is_leader() && self.raft.term() == term;
        match origin {
            Origin::Caller(id) => {
                mutant!(LateProposal, return true);
                let Some((caller, deadline_ms)) = self.pending.get(id) else { return false };
                let why = match caller.state() {
                    CallState::Ended => Error::Canceled,
                    CallState::HungUp { began_ms }
                        if !self.leadership.is_reachable_since(began_ms) =>
                    {
                        Error::NoLeader
                    }
                    _ if deadline_ms > self.now_ms => return true,
                    // etcd accepts a proposal as soon as it knows a leader, and returns a different
                    // error if the proposal has timed out without a leader.
                    _ if self.raft.leader() == 0 => Error::DeadlineExceeded,
                    _ => self.timeout_error(deadline_ms),
                };
                if let Some(caller) = self.pending.take(id) {
                    self.fail(id, caller, why);
                }
                false
            }
            Origin::Node { as_leader_of } => as_leader_of.is_none_or(leads_in),
            // This member cannot know whether the call has ended. While it leads, the proposal cannot overtake a newer
            // write. Otherwise the proposal may be late by an election timeout, so that a transfer of the leadership
            // loses no write.
            Origin::Peer { arrival, term, .. } => {
                let age_ms = self.now_ms.saturating_sub(arrival.undelayed_arrival_ms);
                let is_late = age_ms >= arrival.transfer_ms + self.config.election_ms;
                let why = if is_late && !leads_in(term) {
                    DropReason::Late
                } else if age_ms >= self.config.request_timeout_ms {
                    DropReason::TimedOut
                } else {
                    return true;
                };
                self.feeds.count_drop(arrival, why);
                false
            }
        }
    }

    /// Drops the queued proposals whose calls have ended, and ends the calls whose timeout has passed.
    pub(crate) fn expire_proposals(&mut self) {
        // At a relay, the wait for room in the window is a part of the transfer. A pause of this process for an
        // election timeout still counts as lateness.
        let elapsed_ms = self.proposals.tick(self.now_ms);
        let is_waiting = self.follower.as_ref().is_some_and(|follower| !follower.has_room());
        if is_waiting && self.can_forward() && elapsed_ms < self.config.election_ms {
            self.proposals.add_transfer_time(elapsed_ms);
        }
        let mut proposals = mem::take(&mut self.proposals);
        proposals.retain(|origin| self.retain(origin));
        self.proposals = proposals;
        let now = self.now_ms;
        let timeout_ms = self.config.request_timeout_ms;
        let mut late = Vec::new();
        let mut due_ms = now;
        mutant!(NoProposalTimeout, due_ms = 0);
        self.pending.expire(due_ms, |id, deadline_ms, caller| late.push((id, deadline_ms, caller)));
        for (id, deadline_ms, mut caller) in late {
            if let Some(second) = caller.late_caller() {
                self.pending.register_late(id, second, now + LATE_RESULT_TIMEOUT_MS);
            }
            self.fail(id, caller, self.timeout_error(deadline_ms));
        }
        self.pending.expire_own(now, timeout_ms);
        self.view.set_pending(self.pending.len() as u64);
    }

    fn fail(&mut self, id: u64, caller: T, why: Error) {
        self.deferred.remove_physical(id);
        self.view.set_failed(self.view.failed() + 1);
        self.outbox.fail(caller, why);
    }

    /// The error for a proposal that was not applied by its deadline.
    fn timeout_error(&self, deadline_ms: u64) -> Error {
        let began = deadline_ms.saturating_sub(self.config.request_timeout_ms);
        let led_since = self.leadership.led_since_ms();
        if began < led_since && began + 2 * self.config.election_ms > led_since {
            return Error::TimeoutDueToLeaderFail;
        }
        if self.raft.leader() == 0 || self.was_connected_since(began) {
            Error::Timeout
        } else {
            Error::TimeoutDueToConnectionLost
        }
    }

    /// The time until which group commit holds the queued proposals. A sole voter's proposals are
    /// batched by its WAL writes instead.
    pub(crate) fn batch_waits_until(&self) -> Option<u64> {
        if self.proposals.is_empty() || self.membership.is_sole_voter() {
            return None;
        }
        self.group_commit.hold_until(self.now_ms, self.is_batch_in_flight())
    }

    /// Whether the last batch is still uncommitted; on a follower, unanswered.
    pub(crate) fn is_batch_in_flight(&self) -> bool {
        if self.raft.is_leader() {
            return self.raft.last_index() > self.raft.committed();
        }
        self.group_commit.last_request().is_some_and(|id| self.pending.get(id).is_some())
    }

    /// Whether this member may propose a request of this kind now. A change of the membership has no kind.
    fn admit(&self, kind: Option<RequestKind>) -> Result<(), Error> {
        if self.stopped {
            return Err(Error::Stopped);
        }
        if self.is_observer() && !kind.is_some_and(observer::may_propose) {
            return Err(Error::NotSupportedForLearner);
        }
        // Revocations and alarms have priority: they must pass when other requests are refused.
        let urgent = matches!(kind, Some(RequestKind::LeaseRevoke | RequestKind::Alarm));
        let factor = if urgent { 2 } else { 1 };
        let full = self.pending.len() >= factor * PENDING_PROPOSALS_MAX
            || self.pending.bytes() >= factor * self.memory.proposals();
        // A backlog of changes for the B+tree refuses requests only above `tail_bytes`, not at the
        // memory limit. A burst exceeds a low memory limit even on a healthy disk, and then
        // proposals just wait.
        if full || (!urgent && self.applier.backlog().bytes > self.config.tail_bytes) {
            return Err(Error::TooManyRequests);
        }
        Ok(())
    }

    fn refuse(&mut self, caller: Option<T>, why: Error) {
        if let Some(caller) = caller {
            self.outbox.fail(caller, why);
        }
    }
}
