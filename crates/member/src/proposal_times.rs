//! The times at which a traced call's proposal passes the node's milestones. The node has no clock,
//! so the times are taken here.

use std::sync::OnceLock;
use std::time::Instant;

use etch_raft_node::Milestone;

/// The times of a call's first proposal. A time is missing if the proposal has not come that far.
#[derive(Debug, Default)]
pub struct ProposalTimes {
    /// When the proposal first left the node's queue.
    pub submitted: OnceLock<Instant>,
    /// When this member learned that the entry is committed.
    pub committed: OnceLock<Instant>,
    /// When the node had the result of the entry.
    pub applied: OnceLock<Instant>,
}

impl ProposalTimes {
    /// Records the current time for `milestone`, unless the milestone has a time already.
    pub fn record(&self, milestone: Milestone) {
        let time = match milestone {
            Milestone::Submitted => &self.submitted,
            Milestone::Committed => &self.committed,
            Milestone::Applied => &self.applied,
        };
        time.get_or_init(Instant::now);
    }
}
