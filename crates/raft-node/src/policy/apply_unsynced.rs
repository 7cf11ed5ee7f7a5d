//! Applying and proposing before the member's own sync. An entry that the others have committed is durable without this
//! member, so its slow disk need not delay its callers, whether it leads or follows. Not here: commits of the B+tree,
//! which do wait for the own log (`commit`).
//!
//! raft-rs 0.7 hands out a committed entry only once it is durable on this member. So the node
//! reads such entries from raft's log itself, and skips them when raft hands them out. Changes of
//! the membership, and the entries behind them, do wait for the member's own log.

use raft::eraftpb::{Entry, EntryType};

use crate::tuning::BATCH_BYTES_MAX;

/// How many of the next committed entries may be applied before they are durable here. A change of the membership
/// waits, and so does everything after it: raft must hand it out first.
pub fn appliable(committed: &[Entry]) -> usize {
    committed.iter().take_while(|entry| entry.entry_type == EntryType::EntryNormal).count()
}

/// Whether a batch may be proposed while a WAL write is in progress. False if the previous batch is
/// in flight or a full batch already waits for the WAL: a disk that cannot keep up must cause back
/// pressure.
pub fn may_propose(is_batch_in_flight: bool, unwritten_bytes: usize) -> bool {
    !is_batch_in_flight && unwritten_bytes < BATCH_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_overtakes_a_change_of_the_membership() {
        use EntryType::{EntryConfChange, EntryNormal};
        let entries = [EntryNormal, EntryNormal, EntryConfChange, EntryNormal]
            .map(|entry_type| Entry { entry_type, ..Entry::default() });
        assert_eq!([0, 2, 3].map(|from| appliable(&entries[from..])), [2, 0, 1]);
    }

    #[test]
    fn proposals_pass_the_wal_one_batch_at_a_time_until_a_whole_batch_waits() {
        assert!(may_propose(false, BATCH_BYTES_MAX - 1));
        assert!(!may_propose(false, BATCH_BYTES_MAX));
        assert!(!may_propose(true, 0));
    }
}
