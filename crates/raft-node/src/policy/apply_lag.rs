//! Makes proposals wait while the leader is behind with applying.
//!
//! A committed entry must be applied even if its caller has left, and every later write and read waits for it. A
//! queued proposal can still be dropped. Followers apply entries without waiting for the leader, so their clients
//! could otherwise commit far more than a busy leader can apply.

use std::collections::VecDeque;

use crate::tuning::APPLY_LAG_MAX_MS;

/// Tracks for how long the committed entries have waited to be applied.
#[derive(Debug, Default)]
pub struct ApplyLag {
    /// The last index of each group of unapplied entries, and when the group was committed.
    groups: VecDeque<(u64, u64)>,
    /// When a group was last applied in part or in full.
    progress_ms: u64,
}

impl ApplyLag {
    /// Records that the entries up to `index` wait to be applied.
    pub fn committed(&mut self, now_ms: u64, index: u64) {
        match self.groups.back_mut() {
            Some((last, since_ms)) if now_ms - *since_ms < APPLY_LAG_MAX_MS / 4 => *last = index,
            _ => self.groups.push_back((index, now_ms)),
        }
    }

    /// Records that the entries up to `index` are applied.
    pub fn applied(&mut self, now_ms: u64, index: u64) {
        self.progress_ms = now_ms;
        while self.groups.pop_front_if(|(last, _)| *last <= index).is_some() {}
    }

    /// Whether proposals must wait. They do not wait for a leader that has applied nothing for `stall_ms`: its
    /// database may hang or be damaged, and the followers can serve without it.
    pub fn holds_proposals(&self, now_ms: u64, stall_ms: u64) -> bool {
        self.groups.front().is_some_and(|&(_, since_ms)| {
            now_ms - since_ms > APPLY_LAG_MAX_MS
                && now_ms - since_ms.max(self.progress_ms) < stall_ms
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposals_wait_for_a_slow_leader_but_not_for_a_stalled_leader() {
        let mut lag = ApplyLag::default();
        lag.committed(5000, 10);
        lag.committed(5050, 20);
        assert!(!lag.holds_proposals(5100, 1000));
        assert!(lag.holds_proposals(5101, 1000));
        lag.applied(5120, 15);
        assert!(!lag.holds_proposals(5120, 1000), "the remaining entries are newer");
        assert!(lag.holds_proposals(6119, 1000));
        assert!(!lag.holds_proposals(6120, 1000), "nothing is applied any more");
        lag.applied(7000, 20);
        assert!(!lag.holds_proposals(7200, 1000));
    }
}
