//! Proposals across changes of leader: the faults of [`Focus::Failover`](crate::params::Focus), and
//! late proposals.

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
}
