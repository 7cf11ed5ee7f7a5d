//! How much of the applied log stays in memory for other members: the newest entries, and more for
//! members that are behind, within a limit.

use std::collections::BTreeMap;

use crate::consensus::Replica;
use crate::tuning::{RETENTION_BYTES_MIN, RETENTION_LAG_FACTOR, RETENTION_SILENCE_MAX_MS};

/// Decides which applied entries stay in memory. Tracks the members that are receiving a snapshot,
/// or are catching up after a snapshot.
#[derive(Debug, Default)]
pub struct Retention {
    catching_up: BTreeMap<u64, CatchingUp>,
}

#[derive(Debug)]
struct CatchingUp {
    /// The member needs the entries after this index.
    index: u64,
    /// The time at which the leader stops keeping entries for the member. `None` during the
    /// snapshot transfer.
    deadline_ms: Option<u64>,
}

/// The log in memory, and its limits.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// The last entry that is already dropped.
    pub compacted: u64,
    /// The last entry that may be dropped.
    pub applied: u64,
    /// On a leader, the lowest index that a live follower has acknowledged. See [`slowest`].
    pub slowest: Option<u64>,
    pub bytes: usize,
    /// The number of newest applied entries that stay in memory for any follower.
    pub newest_entries: u64,
    /// The size limit in bytes of those newest entries.
    pub newest_bytes: usize,
    /// The size limit of the log that is kept for lagging members. See [`bytes_max`].
    pub bytes_max: usize,
}

/// The indexes up to which entries are dropped from the in-memory log.
#[derive(Debug, PartialEq, Eq)]
pub struct Cut {
    /// The entries up to this index are always dropped.
    pub always: u64,
    /// The entries up to this index are dropped only while the log is larger than
    /// [`Usage::newest_bytes`].
    pub if_large: u64,
}

/// Returns the size limit of the log that is kept for lagging members. If the missing entries are
/// larger than the database, a snapshot is cheaper.
pub fn bytes_max(memory_bytes: usize, database_bytes: u64) -> usize {
    memory_bytes.min(usize::try_from(database_bytes).unwrap_or(usize::MAX).max(RETENTION_BYTES_MIN))
}

/// The lowest index that a live follower has acknowledged. All count as live while their activity is not known.
pub fn slowest(followers: impl Iterator<Item = Replica>, is_activity_known: bool) -> Option<u64> {
    let is_live = |r: &Replica| (r.is_active || !is_activity_known) && !r.awaits_snapshot;
    followers.filter(is_live).map(|replica| replica.matched).min()
}

impl Retention {
    /// Starts keeping the log entries after `index` for `member`, which is being sent a snapshot at
    /// that index or a later index.
    pub fn snapshot_began(&mut self, member: u64, index: u64) {
        self.catching_up.insert(member, CatchingUp { index, deadline_ms: None });
    }

    pub fn snapshot_ended(&mut self, now_ms: u64, member: u64, delivered: bool) {
        let wait_ms = if delivered { RETENTION_SILENCE_MAX_MS } else { 0 };
        if let Some(catching_up) = self.catching_up.get_mut(&member) {
            catching_up.deadline_ms = Some(now_ms + wait_ms);
        }
    }

    /// The index after which entries are kept for a member because of a snapshot.
    #[cfg(test)]
    pub fn kept_after(&self, member: u64) -> Option<u64> {
        self.catching_up.get(&member).map(|catching_up| catching_up.index)
    }

    /// Decides which entries to drop. `replica` gives a member's progress.
    pub fn cut(
        &mut self,
        now_ms: u64,
        log: Usage,
        replica: impl Fn(u64) -> Option<Replica>,
    ) -> Cut {
        let newest = log.applied.saturating_sub(log.newest_entries);
        let is_full = log.bytes >= log.bytes_max;
        self.catching_up.retain(|id, member| {
            let is_in_time = member.deadline_ms.is_none_or(|deadline| deadline > now_ms);
            if let Some(replica) = replica(*id) {
                // A member that continues from the log during its transfer must not need a second
                // snapshot.
                if replica.matched >= log.compacted {
                    member.index = member.index.min(replica.matched);
                }
                member.update(now_ms, replica, newest);
            }
            // A member whose next entry has been dropped needs another snapshot anyway.
            is_in_time && member.index >= log.compacted
        });
        // If the log is at its size limit, stop keeping entries for the member that is furthest
        // behind. This leaves room for the other members.
        if is_full && let Some((&id, _)) = self.catching_up.iter().min_by_key(|(_, m)| m.index) {
            self.catching_up.remove(&id);
        }
        let needed = self.catching_up.values().map(|m| m.index).min().unwrap_or(u64::MAX);
        let slowest = log.slowest.filter(|_| !is_full).unwrap_or(u64::MAX).min(log.applied);
        let factor = if log.bytes > log.newest_bytes { 1 } else { RETENTION_LAG_FACTOR };
        let oldest = log.applied.saturating_sub(log.newest_entries.saturating_mul(factor));
        Cut {
            always: newest.min(slowest.max(oldest)).min(needed),
            if_large: slowest.max(newest).min(needed),
        }
    }
}

impl CatchingUp {
    /// Extends the deadline while the member is alive and needs older entries than `newest`. It may acknowledge nothing
    /// for a long time, since it accepts no more than its B+tree can commit.
    fn update(&mut self, now_ms: u64, replica: Replica, newest: u64) {
        let is_alive = replica.is_active || replica.matched > self.index;
        self.index = self.index.max(replica.matched);
        if is_alive && replica.matched < newest && self.deadline_ms.is_some() {
            self.deadline_ms = Some(now_ms + RETENTION_SILENCE_MAX_MS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: Usage = Usage {
        compacted: 0,
        applied: 1000,
        slowest: None,
        bytes: 100,
        newest_entries: 5,
        newest_bytes: 200,
        bytes_max: 300,
    };

    fn replica(matched: u64, is_active: bool) -> Replica {
        Replica { matched, is_active, ..Replica::default() }
    }

    #[test]
    fn the_limit_is_the_size_of_the_database_within_bounds() {
        const GIB: usize = 1 << 30;
        assert_eq!(bytes_max(4 * GIB, 0), GIB / 2);
        assert_eq!(bytes_max(4 * GIB, 3 << 30), 3 * GIB);
        assert_eq!(bytes_max(4 * GIB, 9 << 30), 4 * GIB);
        assert_eq!(bytes_max(GIB / 2, 9 << 30), GIB / 2);
    }

    #[test]
    fn only_live_followers_of_the_log_hold_it_back() {
        let in_snapshot = Replica { awaits_snapshot: true, ..replica(1, true) };
        let followers = [in_snapshot, replica(2, false), replica(3, true)];
        assert_eq!(
            [true, false].map(|known| slowest(followers.into_iter(), known)),
            [Some(3), Some(2)]
        );
    }

    #[test]
    fn a_lagging_follower_gets_more_entries_while_the_log_is_small() {
        let cut =
            |slowest, bytes| Retention::default().cut(0, Usage { slowest, bytes, ..LOG }, |_| None);
        assert_eq!(cut(None, 100), Cut { always: 995, if_large: 1000 });
        assert_eq!(cut(Some(970), 100), Cut { always: 970, if_large: 995 });
        assert_eq!(cut(Some(10), 100).always, 1000 - 5 * RETENTION_LAG_FACTOR);
        assert_eq!(cut(Some(970), 250), Cut { always: 995, if_large: 995 });
        assert_eq!(cut(Some(970), 300), Cut { always: 995, if_large: 1000 });
    }

    #[test]
    fn entries_after_a_snapshot_stay_until_the_member_is_silent_for_too_long() {
        const SILENCE: u64 = RETENTION_SILENCE_MAX_MS;
        let mut policy = Retention::default();
        policy.snapshot_began(2, 100);
        assert_eq!(policy.cut(9 * SILENCE, LOG, |_| None), Cut { always: 100, if_large: 100 });
        policy.snapshot_ended(10 * SILENCE, 2, true);
        let mut cut = |now_ms| policy.cut(now_ms, LOG, |_| Some(replica(150, false))).always;
        assert_eq!(cut(11 * SILENCE - 1), 150, "its progress extends the deadline");
        assert_eq!([12 * SILENCE - 2, 12 * SILENCE - 1].map(cut), [150, 995]);
    }

    #[test]
    fn r110_entries_stay_for_a_member_that_continues_from_the_log_during_its_snapshot() {
        let mut policy = Retention::default();
        policy.snapshot_began(2, 100);
        let log = Usage { compacted: 50, ..LOG };
        let cut = |matched| policy.cut(0, log, |_| Some(replica(matched, true))).always;
        assert_eq!([49, 50, 70].map(cut), [100, 50, 70]);
    }

    #[test]
    fn a_full_log_gives_up_the_member_that_is_furthest_behind() {
        let mut policy = Retention::default();
        policy.snapshot_began(2, 200);
        policy.snapshot_began(3, 100);
        assert_eq!(policy.cut(0, Usage { bytes: 300, ..LOG }, |_| None).always, 200);
        policy.snapshot_ended(0, 2, false);
        assert_eq!(
            policy.cut(0, LOG, |_| None).always,
            995,
            "nothing stays after a failed transfer"
        );
    }
}
