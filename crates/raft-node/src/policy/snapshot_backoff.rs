//! Exponential backoff for snapshots that a member has failed to receive.

use std::collections::BTreeMap;

use crate::tuning::{SNAPSHOT_BACKOFF_MAX_MS, SNAPSHOT_BACKOFF_MIN_MS};

/// The members whose last snapshot failed, for lack of space for example. Retrying at once would keep both ends busy.
#[derive(Default)]
pub struct SnapshotBackoff(BTreeMap<u64, Retry>);

struct Retry {
    /// Consecutive failures.
    times: u32,
    /// When to report the failure to raft, which then retries; none once it is reported.
    due_ms: Option<u64>,
}

impl SnapshotBackoff {
    /// Records a failed transfer.
    pub fn add(&mut self, member: u64, now_ms: u64) {
        let retry = self.0.entry(member).or_insert(Retry { times: 0, due_ms: None });
        let pause = match retry.times {
            0 => 0,
            times => (SNAPSHOT_BACKOFF_MIN_MS << (times - 1).min(16)).min(SNAPSHOT_BACKOFF_MAX_MS),
        };
        retry.times += 1;
        retry.due_ms = Some(now_ms + pause);
    }

    /// Records a successful transfer.
    pub fn remove(&mut self, member: u64) {
        self.0.remove(&member);
    }

    /// Takes the members whose backoff has passed.
    pub fn due(&mut self, now_ms: u64) -> Vec<u64> {
        let due =
            self.0.iter_mut().filter(|(_, retry)| retry.due_ms.is_some_and(|at| at <= now_ms));
        due.map(|(member, retry)| {
            retry.due_ms = None;
            *member
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i3292_the_pause_grows_until_a_snapshot_gets_through() {
        let mut retries = SnapshotBackoff::default();
        let mut pauses = Vec::new();
        for now in (0..8).map(|n| n * 100_000) {
            retries.add(7, now);
            let due = (now..).step_by(500).find(|at| !retries.due(*at).is_empty());
            pauses.push(due.expect("it comes") - now);
            assert!(retries.due(u64::MAX).is_empty(), "it is reported once");
        }
        assert_eq!(pauses, [0, 500, 1000, 2000, 4000, 8000, 10_000, 10_000]);
        retries.remove(7);
        retries.add(7, 0);
        assert_eq!(retries.due(0), [7]);
    }
}
