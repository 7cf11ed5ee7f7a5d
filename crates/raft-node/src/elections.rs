//! When this member campaigns, and which vote requests it answers.

use raft::eraftpb::{Message, MessageType};

use crate::Caller;
use crate::node::Node;
use crate::output::{Note, Role};
use crate::policy::fast_election::Rank;

/// The context of a vote request in a fast election, which does not wait for the election timeout.
/// etcd ignores this context.
const FAST_CONTEXT: &[u8] = b"early";
/// Raft's context of a vote request in a transfer of leadership.
const TRANSFER_CONTEXT: &[u8] = b"CampaignTransfer";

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
        self.confirm_leadership_for_renewals();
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
}

fn is_vote_request(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgRequestPreVote | MessageType::MsgRequestVote)
}
