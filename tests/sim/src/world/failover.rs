//! Proposals across changes of leader: the faults of [`Focus::Failover`](crate::params::Focus),
//! late proposals, and processes that imitate an etch before 0.3.0, which knows no proposal with a
//! term.

use etch_api::pb::raftpb::{Message, MessageType};
use etch_raft_node::replica;

use super::World;
use crate::params::{Kind, MS};
use crate::rng::Rng;

impl World {
    /// Takes the leadership from the leader. Another member may fall behind at the same time, so that
    /// it learns of its own proposals late or only through a snapshot.
    pub(super) fn depose_leader(&mut self, other: usize, rng: &mut Rng) -> bool {
        let Some(leader) = self.leader() else { return false };
        let lag = rng.weighted(&[(None, 3), (Some(Kind::Deafness), 2), (Some(Kind::LongJob), 1)]);
        if let Some(kind) = lag.filter(|_| other != leader) {
            self.inject(kind, other);
        }
        let kinds =
            [(Kind::HandOver, 10), (Kind::Kill, 3), (Kind::Pause, 1), (Kind::ReplaceMember, 1)];
        self.inject(rng.weighted(&kinds), leader);
        true
    }

    /// The extra delay of a forwarded proposal. Later messages overtake a late proposal.
    pub(super) fn proposal_delay(&mut self) -> u64 {
        let chance = self.params.delays.late_proposals;
        if self.healed || chance == 0 || !self.rng.chance(chance) {
            return 0;
        }
        self.stats.count("proposals: late");
        self.rng.below(2 * self.params.node.election_ms * MS)
    }

    /// Decides at random whether a starting process imitates an etch before 0.3.0. The choice is made
    /// at each start, as in upgrades and rollbacks.
    pub(super) fn draw_old_etch(&self, member: usize) -> bool {
        let stream = !(self.members[member].epoch << 32 | member as u64);
        self.params.is_mixed && Rng::new(self.options.seed, stream).chance(250)
    }

    pub(super) fn is_old_etch(&self, member: usize) -> bool {
        self.members[member].process.as_ref().is_some_and(|process| process.is_old_etch)
    }

    /// Whether `member` refuses the message because it is an old etch. The sender may have bound the
    /// proposal before the rollback.
    pub(super) fn refuses_term(&self, member: usize, message: &Message) -> bool {
        message.r#type() == MessageType::MsgProp && message.term() != 0 && self.is_old_etch(member)
    }

    /// Removes from a message what an old etch at one end of a replica's link does not know.
    pub(super) fn pass_old_etch(&mut self, ends: [usize; 2], message: &mut replica::Message) {
        let Some(old) = ends.into_iter().find(|member| self.is_old_etch(*member)) else { return };
        match message {
            replica::Message::Heartbeat(heartbeat) => heartbeat.proposal_term = None,
            replica::Message::Propose { bound_to: Some(_), .. } => {
                self.violation(format!(
                    "the link of member {old}, an old etch, has a bound proposal"
                ));
            }
            _ => {}
        }
    }
}
