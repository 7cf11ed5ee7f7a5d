//! Rate-limits the entries that a learner has missed during a snapshot. Sent at once, they keep the leader and the
//! learner busy for so long that clients notice. Only learners are throttled, since no commit waits for them. Not here:
//! keeping those entries (`retention`).

use std::ops::Range;

use crate::consensus::Replica;
use crate::tuning::{
    LEARNER_BURST_ENTRIES, LEARNER_ENTRIES_PER_MS_MIN, LEARNER_STEP_MS, LEARNER_THROTTLE_MAX_MS,
};

/// The throttle of one learner, in one term.
#[derive(Debug)]
pub struct LearnerThrottle {
    pub learner: u64,
    pub term: u64,
    /// When the next entries are sent.
    pub due_ms: u64,
    missed: Range<u64>,
    began_ms: u64,
}

impl LearnerThrottle {
    pub fn new(now_ms: u64, learner: u64, term: u64, missed: Range<u64>) -> Self {
        Self { learner, term, due_ms: now_ms, missed, began_ms: now_ms }
    }

    /// The entries to withhold until the next step; none if the throttle has ended. The log cannot tell for which member
    /// raft reads, so it also ends when another member needs any of the missed entries.
    pub fn step(
        &mut self,
        now_ms: u64,
        mut replicas: impl Iterator<Item = Replica>,
    ) -> Option<Range<u64>> {
        let Range { start, end } = self.missed;
        let per_ms =
            LEARNER_ENTRIES_PER_MS_MIN.max((end - start).div_ceil(LEARNER_THROTTLE_MAX_MS));
        let withheld = start + LEARNER_BURST_ENTRIES + per_ms * (now_ms - self.began_ms)..end;
        let is_needed = replicas.any(|r| r.id != self.learner && self.missed.contains(&r.next));
        self.due_ms = now_ms + LEARNER_STEP_MS;
        (!withheld.is_empty() && !is_needed).then_some(withheld)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn withheld(missed: u64, now_ms: u64, (id, next): (u64, u64)) -> Option<Range<u64>> {
        let replica = Replica { id, next, ..Replica::default() };
        LearnerThrottle::new(0, 9, 1, 0..missed).step(now_ms, [replica].into_iter())
    }

    #[test]
    fn a_burst_goes_at_once_and_the_rest_at_a_rate_that_ends_in_time() {
        assert_eq!(withheld(1000, 0, (9, 0)), Some(256..1000));
        assert_eq!(withheld(1000, 10, (9, 0)), Some(456..1000));
        assert_eq!(withheld(90_000, 500, (9, 0)), Some(45_256..90_000));
        assert_eq!(withheld(90_000, LEARNER_THROTTLE_MAX_MS, (9, 0)), None);
    }

    #[test]
    fn nothing_is_withheld_that_another_member_needs() {
        assert_eq!([999, 1000].map(|next| withheld(1000, 0, (2, next))), [None, Some(256..1000)]);
    }
}
