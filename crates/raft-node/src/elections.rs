//! When this member campaigns, and when it hands its leadership over.

use etch_api::Error;
use raft::eraftpb::{Message, MessageType};

use crate::Caller;
use crate::consensus::Replica;
use crate::node::Node;
use crate::output::{Note, Role};
use crate::policy::avoid_leadership::Candidate;
use crate::policy::fast_election::Rank;
use crate::policy::slow_disk::Lag;

/// The context of a vote request in a fast election, which does not wait for the election timeout.
/// etcd ignores this context.
const FAST_CONTEXT: &[u8] = b"early";
/// Raft's context of a vote request in a transfer of leadership.
const TRANSFER_CONTEXT: &[u8] = b"CampaignTransfer";
/// The context of `MsgTimeoutNow` in a transfer that no client has requested. etcd ignores this context.
const UNASKED_CONTEXT: &[u8] = b"unasked";

impl<T: Caller> Node<T> {
    /// Advances raft's timers by one heartbeat interval.
    pub(crate) fn tick(&mut self) {
        self.feeds.tick(self.now_ms);
        if self.follower.is_some() {
            return self.tick_follower();
        }
        self.forget_silent_leader();
        let term = self.raft.term();
        if self.raft.leader() == 0 && self.slow_disk.pauses_election(self.now_ms, term) {
            return;
        }
        if !self.raft.is_leader() && !self.may_campaign() {
            self.raft.tick_without_election();
        } else if self.raft.tick() {
            self.outbox.note(Note::Election(term));
        }
    }

    /// Ticks until a leader is known, so that a member that has just started need not wait a whole election timeout.
    pub fn fast_forward(&mut self, ticks: u64) {
        for _ in 0..ticks {
            if self.raft.leader() != 0 {
                return;
            }
            self.tick();
        }
    }

    /// Whether raft may begin an election by itself. A sole voter must wait for its log (`campaign_alone`). While a
    /// snapshot is installed, raft-rs would read entries that are gone.
    pub(crate) fn may_campaign(&self) -> bool {
        !self.membership.is_sole_voter() && self.installing.is_none()
    }

    /// A sole voter campaigns without a timeout, also if it follows a leader that was removed. It first applies the
    /// committed entries, which may change the membership.
    pub(crate) fn campaign_alone(&mut self) {
        // raft-rs elects a sole voter at once, and panics unless its whole log is durable.
        let is_durable = self.wal.is_idle()
            && self.installing.is_none()
            && self.raft.persisted_index() == self.raft.last_index();
        let leader = self.raft.leader();
        if self.membership.is_sole_voter()
            && is_durable
            && (leader == 0 || self.state.members().is_removed(leader))
            && self.view.applied() >= self.raft.committed()
        {
            self.campaign();
        }
    }

    fn campaign(&mut self) {
        self.outbox.note(Note::Election(self.raft.term()));
        self.raft.campaign();
    }

    /// Reports that another member's process seems to have ended. If it was the leader, a fast election begins.
    ///
    /// A wrong report does no harm: members that still hear the leader refuse the pre-vote, and its next heartbeat
    /// makes this member follow it again.
    pub fn process_ended(&mut self, member: u64) {
        let us = self.config.id;
        let voters = self.membership.voters();
        let is_our_leader = member == self.raft.leader() && member != us;
        if !is_our_leader || !self.config.pre_vote || !voters.contains(&us) {
            return;
        }
        let others = voters.iter().filter(|voter| **voter != member);
        let before = others.clone().filter(|voter| **voter < us).count() as u64;
        let rank = Rank { before, voters: others.count() as u64 };
        let term = self.raft.term();
        let silent_ticks = self.raft.silent_ticks();
        self.fast_election.start(self.now_ms, term, rank, silent_ticks);
        self.raft.forget_leader();
    }

    /// Campaigns if it is this member's turn in a fast election. In a fast election the voters
    /// campaign one after another as soon as the leader's process has ended.
    pub(crate) fn campaign_fast(&mut self) {
        let has_leader = self.raft.leader() != 0;
        let is_due = self.fast_election.poll(self.now_ms, self.raft.term(), has_leader);
        // Check `is_voter`, because this member may have been removed since the fast election
        // began.
        if is_due && self.may_campaign() && self.raft.is_voter() {
            self.campaign();
        }
    }

    /// Sets `FAST_CONTEXT` on `message` if it is a vote request in a fast election (an election
    /// that does not wait for the election timeout), so that other voters may grant the vote early.
    pub(crate) fn mark_fast_election(&self, message: &mut Message) {
        let is_fast = self.fast_election.is_fast_term(message.term);
        if is_fast && is_vote_request(message) && message.context.is_empty() {
            message.set_context(FAST_CONTEXT.into());
        }
    }

    /// Whether to ignore a vote request that arrives before the old leader's election timeout has
    /// passed, from a candidate outside the running fast election. Such a candidate would not
    /// extend the leases for long enough after an early win.
    pub(crate) fn is_premature_vote(&self, request: &Message) -> bool {
        self.fast_election.withholds_votes(self.now_ms)
            && is_vote_request(request)
            && request.context != FAST_CONTEXT
            && request.context != TRANSFER_CONTEXT
    }

    /// Delays this member's next campaign if `request` shows a split vote and its sender is the
    /// better candidate. The candidate with the older log yields, or with equal logs the candidate
    /// with the lower id.
    pub(crate) fn yield_if_split(&mut self, request: &Message) {
        let ours = (self.raft.last_term(), self.raft.last_index(), self.config.id);
        let is_split = self.raft.role() == Role::Candidate && request.term == self.raft.term();
        if is_split && (request.log_term, request.index, request.from) > ours {
            self.slow_disk.yield_election(request.term);
        }
    }

    /// Like [`Node::transfer_leadership`], at the request of a client.
    pub fn move_leader(&mut self, to: u64) -> Result<(), Error> {
        self.transfer_leadership(to)?;
        self.is_transfer_requested = true;
        Ok(())
    }

    /// Begins to transfer the leadership to another voter. [`View::leader`](crate::View::leader) shows the result.
    pub fn transfer_leadership(&mut self, to: u64) -> Result<(), Error> {
        if !self.raft.is_leader() {
            return Err(Error::NotLeader);
        }
        if !self.membership.voters().contains(&to) {
            return Err(Error::BadLeaderTransferee);
        }
        if to != self.config.id {
            self.begin_transfer(to);
        }
        Ok(())
    }

    fn begin_transfer(&mut self, to: u64) {
        self.is_transfer_requested = false;
        self.raft.transfer_leadership(to);
    }

    /// Sets `UNASKED_CONTEXT` on `message` if it hands over the leadership on this member's own initiative.
    pub(crate) fn mark_unasked_transfer(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgTimeoutNow && !self.is_transfer_requested {
            message.set_context(UNASKED_CONTEXT.into());
        }
    }

    /// Processes `MsgTimeoutNow`, by which the leader hands its leadership to this member.
    pub(crate) fn take_over(&mut self, message: Message) {
        let leader = message.from;
        let is_unasked = message.context == UNASKED_CONTEXT;
        self.step_raft(message);
        if self.raft.role() != Role::Candidate {
            return;
        }
        self.outbox.note(Note::Election(self.raft.term() - 1));
        // Leases expire while an unreachable leader waits for a backoff. It waits only for a
        // leader that would hand the leadership over again.
        if !self.is_unreachable() {
            self.avoid_leadership.transfer_received(self.now_ms, leader);
        } else if !is_unasked {
            self.avoid_leadership.end_backoff(leader);
        }
    }

    /// Transfers the leadership to a live voter if this leader's disk delays the cluster.
    pub(crate) fn transfer_if_slow(&mut self) {
        let raft = &self.raft;
        let now_ms = self.now_ms;
        let lag = Lag {
            log: raft.is_leader() && raft.committed() > raft.persisted_index(),
            tree: raft.is_leader() && !self.has_room_for(self.applier.tail()),
        };
        if !self.slow_disk.wants_transfer(now_ms, lag) {
            return;
        }
        let committed = raft.committed();
        // An unreachable voter would lose leases as the leader, and hand the leadership back.
        let voters = self.membership.voters().iter().copied();
        let reachable: Vec<u64> =
            voters.filter(|id| self.connections.has_outbound_stream(*id)).collect();
        let is_ready = |voter: &Replica| {
            voter.is_active && voter.matched >= committed && reachable.contains(&voter.id)
        };
        if self.transfer_to_best(is_ready).is_some() {
            self.slow_disk.transfer_began(now_ms);
        }
    }

    /// Whether this member leads, although it is unreachable or runs with `--avoid-leadership`.
    pub(crate) fn is_unwilling_leader(&self) -> bool {
        self.raft.is_leader() && (self.config.avoids_leadership || self.is_unreachable())
    }

    /// Whether no other voter has a stream open to this member. That is also true of a sole voter,
    /// which has no successor.
    pub(crate) fn is_unreachable(&self) -> bool {
        !self.membership.voters().iter().any(|id| self.connections.has_inbound_stream(*id))
    }

    /// Transfers the leadership of an unwilling leader to a ready voter. Runs at every tick.
    pub(crate) fn transfer_if_avoiding(&mut self) {
        if !self.is_unwilling_leader() || self.stopped {
            return;
        }
        let is_unreachable = self.is_unreachable();
        let candidates = self.membership.voters().iter().filter_map(|&id| {
            let connected_ms = self.connections.since_ms(id)?;
            let candidate = Candidate { id, matched: self.raft.replica(id)?.matched, connected_ms };
            // A leader with `--avoid-leadership` is only slow, but an unreachable leader loses leases.
            let is_better = is_unreachable || !self.connections.avoids_leadership(id);
            (is_better && self.connections.has_outbound_stream(id)).then_some(candidate)
        });
        let last_index = self.raft.last_index();
        let ready: Vec<u64> = candidates
            .filter(|voter| self.avoid_leadership.poll_ready(self.now_ms, *voter, last_index))
            .map(|voter| voter.id)
            .collect();
        if !self.raft.is_transferring_leadership()
            && let Some(to) = self.transfer_to_best(|voter| ready.contains(&voter.id))
        {
            self.avoid_leadership.transfer_began(self.now_ms, to);
            self.outbox.note(match is_unreachable {
                true => Note::UnreachableLeader(to),
                false => Note::LeadershipAvoided(to),
            });
        }
    }

    /// Begins a transfer to the most advanced voter that `is_ready` accepts, and returns its id.
    /// Voters that avoid leadership come later, and voters that accept no connection come last.
    fn transfer_to_best(&mut self, is_ready: impl Fn(&Replica) -> bool) -> Option<u64> {
        let others = self.membership.voters().iter().filter(|id| **id != self.config.id);
        let ready = others.filter_map(|id| self.raft.replica(*id)).filter(is_ready);
        let best = ready.max_by_key(|voter| {
            let is_reachable = self.connections.has_outbound_stream(voter.id);
            let is_willing = !self.connections.avoids_leadership(voter.id);
            (is_reachable, is_willing, voter.matched, voter.id)
        })?;
        self.begin_transfer(best.id);
        Some(best.id)
    }
}

fn is_vote_request(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgRequestPreVote | MessageType::MsgRequestVote)
}
