//! Decides how much of the log stays in memory for other members: the newest entries, and more for members that are
//! behind, within a limit. Not here: the log itself (`log`), and sending a member the database (`turn`).

use crate::Caller;
use crate::consensus::Replica;
use crate::node::{Config, Node};

/// So many times the usual number of entries stay for members that follow and lag a little. Under load a disk that
/// stands still for a moment would cost them the whole store otherwise.
const LAG: u64 = 10;
/// A member that has got the store is heard within this time, or is given up.
const PATIENCE_MS: u64 = 30_000;

/// A member to which the store is on its way, or that goes on from there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CatchingUp {
    /// It will go on from this entry.
    pub from: u64,
    /// The log is kept for it until then.
    pub until_ms: u64,
}

/// Until the transfer of the store has ended.
pub(crate) const UNDER_WAY: u64 = u64::MAX;

/// Bytes of the log that may stay for members that are behind, if there is `room` for so many. One that lacks more than
/// the store has is better sent the store.
fn most(room: usize, store: u64) -> usize {
    room.min(usize::try_from(store).unwrap_or(usize::MAX).max(Config::LOG_BYTES))
}

impl<T: Caller> Node<T> {
    /// Forgets entries that no follower is likely to want: all but the last few behind what is applied, and fewer where
    /// they are large. Where nobody follows none is kept: whoever joins later begins with the store.
    pub(crate) fn cut_log(&mut self) {
        // Not the store's index, which may be further: raft must still find what it has not handed out.
        let applied = self.raft.applied();
        let lone =
            self.conf_state.voters == [self.config.id] && self.conf_state.learners.is_empty();
        let few = if lone { 0 } else { self.config.catchup_entries };
        let newest = applied.saturating_sub(few);
        let bytes = self.raft.log().bytes();
        let is_full = bytes >= most(self.config.log_bytes, self.state.quota().in_use());
        let wanted = self.wanted_from(newest, is_full);
        let slowest = if is_full { applied } else { self.slowest(applied) };
        let newest_bytes = self.memory.newest_entries();
        let lag = if bytes > newest_bytes { few } else { few.saturating_mul(LAG) };
        let old = newest.min(slowest.max(applied.saturating_sub(lag)));
        let unreadable = self.unreadable_in_memory().min(applied);
        let log = self.raft.log_mut();
        log.compact(old.min(wanted).max(unreadable));
        log.shrink(slowest.max(newest).min(wanted), newest_bytes);
    }

    /// The transfer of the store to this member has ended.
    pub(crate) fn store_sent(&mut self, member: u64, delivered: bool) {
        let until_ms = self.clock.now_ms + if delivered { PATIENCE_MS } else { 0 };
        if let Some(catching_up) = self.catching_up.get_mut(&member) {
            catching_up.until_ms = until_ms;
        }
    }

    /// Up to which entry the log may be forgotten for the members that the store brings back: they go on from it, and
    /// then from what they have confirmed, until they lack no more than is kept for everybody. Where the log is full,
    /// the one that is furthest behind is given up, so that the others have what they need.
    fn wanted_from(&mut self, newest: u64, is_full: bool) -> u64 {
        if self.catching_up.is_empty() {
            return u64::MAX;
        }
        let (now, gone) = (self.clock.now_ms, self.raft.log().gone());
        self.catching_up.retain(|id, member| {
            let in_time = member.until_ms > now;
            if let Some(progress) = self.raft.replica(*id) {
                // It may confirm nothing for long: it takes in no more than its B+tree can follow.
                let is_there = progress.is_active || progress.matched > member.from;
                member.from = member.from.max(progress.matched);
                if is_there && progress.matched < newest && member.until_ms != UNDER_WAY {
                    member.until_ms = now + PATIENCE_MS;
                }
            }
            // Without its next entry it needs the store again.
            in_time && member.from >= gone
        });
        if is_full {
            let last = self.catching_up.iter().min_by_key(|(_, member)| member.from);
            if let Some(last) = last.map(|(id, _)| *id) {
                self.catching_up.remove(&last);
            }
        }
        self.catching_up.values().map(|member| member.from).min().unwrap_or(u64::MAX)
    }

    /// Up to which entry the members have the log that we hear of as their leader, if one of them has less than `most`.
    fn slowest(&self, most: u64) -> u64 {
        let is_noted = self.raft.knows_active_replicas();
        let follows = |r: &Replica| {
            self.is_leader()
                && r.id != self.config.id
                && (r.is_active || !is_noted)
                && !r.awaits_snapshot
        };
        self.raft.replicas().filter(follows).map(|replica| replica.matched).fold(most, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_for_members_that_are_behind_has_the_size_of_the_store_and_room_in_memory() {
        const GIB: usize = 1 << 30;
        assert_eq!(most(4 * GIB, 0), GIB / 2, "a small store takes its time as well");
        assert_eq!(most(4 * GIB, 3 << 30), 3 * GIB);
        assert_eq!(most(4 * GIB, 9 << 30), 4 * GIB);
        assert_eq!(most(GIB / 2, 9 << 30), GIB / 2);
    }
}
