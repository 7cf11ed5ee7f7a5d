//! Compares the data of two members by the recoveries that it has been through.
//!
//! `cluster recover` keeps the cluster's ID and makes one member the only voter. Data from before
//! the recovery therefore has the same cluster ID, but belongs to a history that the operator has
//! given up. The database counts its recoveries, which tells the two apart. Five decisions use the
//! count:
//!
//! | Decision | Rule |
//! |---|---|
//! | `IdentityCheck::not_displaced` | A sole voter stops for a leader that does not know it, unless the sole voter was recovered later. |
//! | `IdentityCheck::no_other_history` | A sole voter does not start beside data from a later recovery, and ignores data from before its own. |
//! | `IdentityCheck::has_evidence` | A recovered sole voter starts although its peers are silent. |
//! | `Agent::has_outlived_recovery` | A voter that had a quorum while another member recovered the cluster keeps its data. |
//! | `recover::survivors` | A removed member's data from before a recovery is not used for the next recovery. |

use crate::MemberStatus;

impl MemberStatus {
    /// Returns `true` if this member's data has been through a recovery.
    pub(crate) fn was_recovered(&self) -> bool {
        self.recoveries > 0
    }

    /// Returns `true` if both members are of one cluster, and this member's data has been through
    /// more recoveries than the data of `other`.
    pub(crate) fn was_recovered_after(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.recoveries > other.recoveries
    }
}
