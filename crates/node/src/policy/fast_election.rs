//! The election after the leader's process has ended. The other members notice at once that its address refuses
//! connections, and do not wait for the election timeout. Not here: how they notice it (the driver), and elections
//! after a timeout (raft).

use raft::eraftpb::{Message, MessageType};

use crate::Caller;
use crate::node::Node;

/// The context of a request for votes whose sender extends leases for an early election. etcd ignores it.
const EARLY: &[u8] = b"early";
/// Raft's context of a request for votes that the leader has asked for.
const TRANSFER: &[u8] = b"CampaignTransfer";

/// What an early election means for leases. The old leader may be an etcd that is alive behind a firewall. That renews
/// leases without asking a majority, until it steps down: up to two election timeouts after it has last heard one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EarlyElection {
    /// The term whose leader may be elected early.
    term: u64,
    /// The old leader has stepped down by then.
    old_leader_until_ms: u64,
}

/// When this member stands for election, before its election timeout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Succession {
    /// The term of the leader that is gone. In a later one another member stands, or did.
    term: u64,
    /// The next time.
    at_ms: u64,
    /// Time between two of them: every voter has its turn.
    every_ms: u64,
    /// An election by time is due by then.
    until_ms: u64,
    /// An election timeout after the leader was last heard. Raft would grant no vote before.
    leader_timeout_ms: u64,
}

impl<T: Caller> Node<T> {
    /// The process of this member has ended, as far as can be seen from here. If it led, it is forgotten, and the voters
    /// stand for election one after the other.
    ///
    /// It does no harm if this is wrong: by the vote that comes before an election, members that still hear the leader
    /// refuse another one, and its next heartbeat makes this member follow it again.
    pub fn process_ended(&mut self, member: u64) {
        let us = self.config.id;
        let voters = &self.conf_state.voters;
        if self.leader() != member || member == us || !self.config.pre_vote || !voters.contains(&us)
        {
            return;
        }
        let others = voters.iter().filter(|voter| **voter != member);
        let (before, all) = (others.clone().filter(|voter| **voter < us).count(), others.count());
        let (now, turn) = (self.clock.now_ms, self.config.heartbeat_ms.max(1));
        let silent_ms = self.raft.silent_ticks() * turn;
        self.succession = Some(Succession {
            term: self.raft.term(),
            // The others are still finding out.
            at_ms: now + turn / 10 + turn * before as u64,
            every_ms: turn * all as u64,
            until_ms: now + 2 * self.config.election_ms,
            leader_timeout_ms: (now + self.config.election_ms).saturating_sub(silent_ms),
        });
        self.early_election.term = self.raft.term() + 1;
        self.raft.forget_leader();
    }

    /// Stands for election if this member's turn has come.
    pub(crate) fn succeed_leader(&mut self) {
        let Some(succession) = &mut self.succession else { return };
        let now = self.clock.now_ms;
        let is_over = self.raft.leader() != 0 || self.raft.term() != succession.term;
        if is_over || now >= succession.until_ms {
            self.succession = None;
            return;
        }
        if now < succession.at_ms {
            return;
        }
        succession.at_ms = now + succession.every_ms;
        // It may have been removed meanwhile.
        if self.may_stand() && self.raft.is_voter() {
            self.campaign();
        }
    }

    /// Marks this member's requests for votes in an early election.
    pub(crate) fn mark_early_election(&self, message: &mut Message) {
        let is_early = message.term == self.early_election.term && message.context.is_empty();
        if is_early && asks_for_vote(message) {
            message.set_context(EARLY.into());
        }
    }

    /// Whether a request for votes is to be ignored, as raft would if it had not been made to forget the leader: its
    /// sender would not extend leases for an early election.
    pub(crate) fn is_premature_vote(&self, request: &Message) -> bool {
        let waits = self.succession.is_some_and(|s| self.clock.now_ms < s.leader_timeout_ms);
        waits && asks_for_vote(request) && request.context != EARLY && request.context != TRANSFER
    }

    /// To be called when the term or the leader has changed.
    pub(crate) fn note_early_election(&mut self) {
        if self.leader() != 0 && self.raft.term() == self.early_election.term {
            // Its voters have stopped answering the old leader by now.
            self.early_election.old_leader_until_ms =
                self.clock.now_ms + 2 * self.config.election_ms;
        }
    }

    /// The time that a new leader adds to all leases: an election timeout as in etcd, and more after an early election.
    pub(crate) fn lease_extension_ms(&self) -> u64 {
        let left_ms = self.early_election.old_leader_until_ms.saturating_sub(self.clock.now_ms);
        left_ms.max(self.config.election_ms)
    }

    /// When this member stands for election next.
    pub(crate) fn succession_due(&self) -> Option<u64> {
        self.succession.map(|succession| succession.at_ms.min(succession.until_ms))
    }
}

fn asks_for_vote(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgRequestPreVote | MessageType::MsgRequestVote)
}
