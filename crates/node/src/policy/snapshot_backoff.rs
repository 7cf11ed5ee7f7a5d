//! The pause before a member that could not receive a snapshot is sent the next one. Not here: sending it.

use std::collections::BTreeMap;

use crate::tuning::{SNAPSHOT_BACKOFF_MAX_MS, SNAPSHOT_BACKOFF_MIN_MS};

/// Members that did not take their last snapshot, for lack of space for example. To send the whole store to them without
/// a pause would keep both ends busy and help nobody.
#[derive(Default)]
pub struct SnapshotBackoff(BTreeMap<u64, Retry>);

struct Retry {
    /// Snapshots in a row.
    times: u32,
    /// When raft hears of the last one, and sends the next; none if it has heard.
    due_ms: Option<u64>,
}

impl SnapshotBackoff {
    /// A member did not take a snapshot.
    pub fn add(&mut self, member: u64, now_ms: u64) {
        let retry = self.0.entry(member).or_insert(Retry { times: 0, due_ms: None });
        let pause = match retry.times {
            0 => 0,
            times => (SNAPSHOT_BACKOFF_MIN_MS << (times - 1).min(16)).min(SNAPSHOT_BACKOFF_MAX_MS),
        };
        retry.times += 1;
        retry.due_ms = Some(now_ms + pause);
    }

    /// A member has taken one.
    pub fn remove(&mut self, member: u64) {
        self.0.remove(&member);
    }

    /// The members of which raft is to hear now.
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
            assert!(retries.due(u64::MAX).is_empty(), "raft hears of it once");
        }
        assert_eq!(pauses, [0, 500, 1000, 2000, 4000, 8000, 10_000, 10_000]);
        retries.remove(7);
        retries.add(7, 0);
        assert_eq!(retries.due(0), [7]);
    }
}
