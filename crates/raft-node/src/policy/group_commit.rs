//! Group commit. A batch costs every member a sync and several wake-ups, whatever its size. So
//! proposals that arrive while a batch is in flight wait and form the next batch.
//!
//! This costs a little latency at a low rate, and saves much at a high rate. A few writers that
//! each send one put at a time are slightly faster without group commit.
//!
//! No timer waits for more writers after a burst, because that would slow the few steady writers
//! beside the burst several times.

use crate::tuning::GROUP_COMMIT_WAIT_MAX_MS;

/// Tracks the last batch of proposals that was given to raft, to decide how long new proposals
/// wait.
#[derive(Debug, Default)]
pub struct GroupCommit {
    sent_ms: u64,
    last_request: Option<u64>,
}

impl GroupCommit {
    /// Records a batch, with the id of its last request that has a caller on this member.
    pub fn batch_sent(&mut self, now_ms: u64, last_request: Option<u64>) {
        *self = Self { sent_ms: now_ms, last_request };
    }

    /// Returns the id of the last batch's last request that has a caller on this member. On a
    /// follower, the batch counts as in flight until that request is answered.
    pub fn last_request(&self) -> Option<u64> {
        self.last_request
    }

    /// Returns the latest time until which new proposals are held, or `None` if they may be sent
    /// now.
    pub fn hold_until(&self, now_ms: u64, is_in_flight: bool) -> Option<u64> {
        let until_ms = self.sent_ms + GROUP_COMMIT_WAIT_MAX_MS;
        (is_in_flight && now_ms < until_ms).then_some(until_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposals_wait_only_for_a_batch_in_flight_and_only_until_the_limit() {
        let mut policy = GroupCommit::default();
        policy.batch_sent(100, None);
        let limit = 100 + GROUP_COMMIT_WAIT_MAX_MS;
        assert_eq!(policy.hold_until(100, false), None);
        assert_eq!(policy.hold_until(100, true), Some(limit));
        assert_eq!(policy.hold_until(limit - 1, true), Some(limit), "waiting does not extend it");
        assert_eq!(policy.hold_until(limit, true), None);
    }
}
