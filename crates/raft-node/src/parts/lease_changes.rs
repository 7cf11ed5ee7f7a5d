//! The leases that committed entries are about to grant or revoke.

use std::collections::BTreeMap;
use std::ops::Range;

use etch_state::changed_lease;
use raft::eraftpb::{Entry, EntryType};

/// The grants and revocations among the committed entries that are not applied. The log is scanned for them only while
/// a renewal waits.
#[derive(Debug, Default)]
pub(crate) struct LeaseChanges {
    scanned_to: u64,
    /// The index of the last grant or revocation of each lease.
    last: BTreeMap<i64, u64>,
}

impl LeaseChanges {
    /// Forgets the lease grants and revocations in the entries up to `index`, which are now
    /// applied.
    pub fn applied(&mut self, index: u64) {
        self.scanned_to = self.scanned_to.max(index);
        self.last.retain(|_, changed_at| *changed_at > index);
    }

    /// Records the lease grants and revocations in the committed entries up to the index `to`.
    /// `read` returns the entries with the given indexes.
    pub fn scan(&mut self, to: u64, read: impl FnOnce(Range<u64>) -> Vec<Entry>) {
        if self.has_scanned(to) {
            return;
        }
        let changed = |entry: &Entry| {
            let is_request = entry.entry_type == EntryType::EntryNormal;
            Some((changed_lease(&entry.data).filter(|_| is_request)?, entry.index))
        };
        self.last.extend(read(self.scanned_to + 1..to + 1).iter().filter_map(changed));
        self.scanned_to = to;
    }

    /// Whether all entries up to `index` are applied or scanned.
    pub fn has_scanned(&self, index: u64) -> bool {
        index <= self.scanned_to
    }

    /// Whether a scanned entry that is not applied yet grants or revokes `lease`.
    pub fn contains(&self, lease: i64) -> bool {
        self.last.contains_key(&lease)
    }
}
