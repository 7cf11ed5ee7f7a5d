//! Transfers of the leadership: when this member hands its leadership over, and how it takes over
//! from another leader. Not here: the backoff and the hold, which limit how often the leadership moves
//! (`policy::avoid_leadership`).

use etch_api::Error;
use raft::eraftpb::{Message, MessageType};

use crate::Caller;
use crate::consensus::Replica;
use crate::node::Node;
use crate::output::{Note, Role};
use crate::policy::avoid_leadership::Candidate;
use crate::policy::slow_disk::Lag;

/// Who has asked for a transfer of the leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Initiator {
    /// A client, with `MoveLeader`.
    Client,
    /// The leader itself, for example before a stop.
    Leader,
    /// A leader to which no other voter can connect. The successor's term begins with a hold.
    UnreachableLeader,
}

impl Initiator {
    /// The context of `MsgTimeoutNow` that names this initiator. etcd ignores the context, and sends
    /// none.
    fn context(self) -> &'static [u8] {
        match self {
            Self::Client => b"",
            Self::Leader => b"unasked",
            Self::UnreachableLeader => b"unreachable",
        }
    }

    fn from_context(context: &[u8]) -> Self {
        let mut marked = [Self::Leader, Self::UnreachableLeader].into_iter();
        marked.find(|initiator| initiator.context() == context).unwrap_or(Self::Client)
    }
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

    /// Names the initiator of the transfer in `message`, if the message hands over the leadership.
    pub(crate) fn mark_transfer(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgTimeoutNow {
            message.set_context(self.transfer_initiator.context().into());
        }
    }

    /// Processes `MsgTimeoutNow`, by which the leader hands its leadership to this member.
    pub(crate) fn take_over(&mut self, message: Message) {
        let leader = message.from;
        let initiator = Initiator::from_context(&message.context);
        self.step_raft(message);
        if self.raft.role() != Role::Candidate {
            return;
        }
        self.outbox.note(Note::Election(self.raft.term() - 1));
        if initiator == Initiator::UnreachableLeader {
            self.avoid_leadership.begin_hold(self.raft.term());
        }
        // Leases expire while an unreachable leader waits for a backoff. So a client's
        // `MoveLeader` ends that backoff. A reachable member with `--avoid-leadership` still waits,
        // because a stopping etcd hands over in the same way as for a client.
        let is_unreachable = self.is_unreachable();
        if initiator == Initiator::Client && (is_unreachable || !self.config.avoids_leadership) {
            self.avoid_leadership.end_backoff(leader);
        } else if !is_unreachable {
            self.avoid_leadership.transfer_received(self.now_ms, leader);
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
        if self.transfer_to_best(Initiator::Leader, is_ready).is_some() {
            self.slow_disk.transfer_began(now_ms);
        }
    }

    /// Whether this member leads, and wants to hand over because it is unreachable or runs with
    /// `--avoid-leadership`.
    pub(crate) fn is_unwilling_leader(&self) -> bool {
        self.raft.is_leader() && (self.config.avoids_leadership || self.is_unreachable_after_hold())
    }

    fn is_unreachable_after_hold(&self) -> bool {
        self.is_unreachable() && !self.is_held()
    }

    /// Whether this leader's term has begun with a hold that still lasts.
    fn is_held(&self) -> bool {
        let last_expiry_ms = || self.state.lessor().last_inherited_deadline_ms();
        let (term, led_since_ms) = (self.raft.term(), self.leadership.led_since_ms());
        self.avoid_leadership.is_held(self.now_ms, term, led_since_ms, last_expiry_ms)
    }

    /// Whether no other voter has a stream open to this member. That is also true of a sole voter,
    /// which has no successor.
    fn is_unreachable(&self) -> bool {
        !self.membership.voters().iter().any(|id| self.connections.has_inbound_stream(*id))
    }

    /// Transfers the leadership of an unwilling leader to a ready voter. Runs at every tick.
    pub(crate) fn transfer_if_avoiding(&mut self) {
        if !self.is_unwilling_leader() || self.stopped {
            return;
        }
        let is_unreachable = self.is_unreachable_after_hold();
        // A leader with `--avoid-leadership` passes its hold on. Otherwise the leadership could
        // circle through that leader.
        let initiator = match is_unreachable || self.is_held() {
            true => Initiator::UnreachableLeader,
            false => Initiator::Leader,
        };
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
            && let Some(to) = self.transfer_to_best(initiator, |voter| ready.contains(&voter.id))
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
    fn transfer_to_best(
        &mut self,
        initiator: Initiator,
        is_ready: impl Fn(&Replica) -> bool,
    ) -> Option<u64> {
        let others = self.membership.voters().iter().filter(|id| **id != self.config.id);
        let ready = others.filter_map(|id| self.raft.replica(*id)).filter(is_ready);
        let best = ready.max_by_key(|voter| {
            let is_reachable = self.connections.has_outbound_stream(voter.id);
            let is_willing = !self.connections.avoids_leadership(voter.id);
            (is_reachable, is_willing, voter.matched, voter.id)
        })?;
        self.begin_transfer(best.id, initiator);
        Some(best.id)
    }
}
