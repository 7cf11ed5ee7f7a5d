//! The checks for members with `--avoid-leadership`, and for members that accept no connections.

use super::World;
use crate::params::SECOND;

/// The extra time for a handover after the last fault, because faults can leave a long backoff.
pub const HANDOVER_BOUND: u64 = 300 * SECOND;

impl World {
    pub(super) fn avoids_leadership(&self, member: usize) -> bool {
        member < self.params.avoiding
    }

    /// Whether the member with this id avoids leadership.
    pub(super) fn id_avoids_leadership(&self, id: u64) -> bool {
        self.members.iter().take(self.params.avoiding).any(|member| member.row.id == id)
    }

    /// Checks a transfer that `member` has begun in order to avoid leadership.
    pub(super) fn check_handover(&mut self, member: usize, to: u64) {
        if !self.avoids_leadership(member) || self.id_avoids_leadership(to) {
            self.violation(format!("member {member} has no reason to hand over to {to:x}"));
        }
        self.calm_handovers += usize::from(self.healed);
        if self.calm_handovers > self.members.len() {
            self.violation("the leadership bounces after the last fault".into());
        }
    }

    /// Checks that `member`, which has begun a transfer because it is unreachable, has or had a
    /// closed peer port. No other fault may cause such a transfer.
    pub(super) fn check_unreachable(&mut self, member: usize) {
        let is_closed = self.network.blocked_dials.iter().any(|(_, to)| *to == member);
        if !is_closed && member >= self.params.closed_ports {
            self.violation(format!("member {member} hands over, although it accepts connections"));
        }
    }

    /// Whether `leader` avoids leadership, and a running voter does not.
    pub(super) fn owes_handover(&self, leader: usize) -> bool {
        let Some(process) = &self.members[leader].process else { return false };
        let voters = process.node.state().members().voters_and_learners().0;
        let may_lead = |member: usize| {
            !self.avoids_leadership(member) && voters.contains(&self.members[member].row.id)
        };
        self.avoids_leadership(leader) && self.servers().into_iter().any(may_lead)
    }
}
