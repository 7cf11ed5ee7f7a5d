//! Transfers of the leadership: when this member hands its leadership over, and how it takes over
//! from another leader.

use etch_api::Error;
use raft::eraftpb::{Message, MessageType};

use crate::Caller;
use crate::consensus::Replica;
use crate::node::Node;
use crate::output::{Note, Role};
use crate::policy::avoid_leadership::Candidate;
use crate::policy::slow_disk::Lag;

/// The context of `MsgTimeoutNow` in a transfer that no client has requested. etcd ignores this context.
const UNASKED_CONTEXT: &[u8] = b"unasked";

/// Who has asked for a transfer of the leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Initiator {
    /// A client, with `MoveLeader`.
    Client,
    /// The leader itself, for example before a stop.
    Leader,
}

impl<T: Caller> Node<T> {
    /// Begins to transfer the leadership to another voter. [`View::leader`](crate::View::leader) shows the result.
    pub fn transfer_leadership(&mut self, to: u64, initiator: Initiator) -> Result<(), Error> {
        if !self.raft.is_leader() {
            return Err(Error::NotLeader);
        }
        if !self.membership.voters().contains(&to) {
            return Err(Error::BadLeaderTransferee);
        }
        if to != self.config.id {
            self.begin_transfer(to, initiator);
        }
        Ok(())
    }

    fn begin_transfer(&mut self, to: u64, initiator: Initiator) {
        self.transfer_initiator = initiator;
        self.raft.transfer_leadership(to);
    }

    /// Sets `UNASKED_CONTEXT` on `message` if it hands over the leadership on this member's own initiative.
    pub(crate) fn mark_unasked_transfer(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgTimeoutNow
            && self.transfer_initiator == Initiator::Leader
        {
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
        // Leases expire while an unreachable leader waits for a backoff. So a client's
        // `MoveLeader` ends that backoff.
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
        self.begin_transfer(best.id, Initiator::Leader);
        Some(best.id)
    }
}
