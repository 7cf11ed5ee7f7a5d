//! Lists the changes to the keys of a range in revision order, for watchers that read history.

use std::ops::{ControlFlow, RangeInclusive};

use bytes::Bytes;
use etch_api::KeyRange;

use super::range::Span;
use super::{Change, Index, Walked};

/// The oldest changes to a range within a span of revisions.
#[derive(Debug)]
pub struct RangeChanges {
    /// Each change with its key, in revision order.
    pub changes: Vec<(Change, Bytes)>,
    /// The list is complete up to and including this main revision.
    pub last: i64,
    /// The number of keys that were examined.
    pub keys: usize,
}

impl RangeChanges {
    /// Sorts the changes, and keeps the first `max` with the rest of the last change's transaction.
    fn keep_oldest(&mut self, max: usize) {
        self.changes.sort_by_key(|(change, _)| change.revision);
        if let Some((change, _)) = self.changes.get(max - 1) {
            self.last = change.revision.main;
            self.changes.retain(|(change, _)| change.revision.main <= self.last);
        }
    }
}

impl Index {
    /// Returns the first `changes_max` changes to a range within a span of main revisions, plus the
    /// rest of the last change's transaction. Returns `None` if the range has more than `keys_max`
    /// keys, deleted keys included.
    pub fn changes_in(
        &self,
        range: &KeyRange,
        revisions: RangeInclusive<i64>,
        changes_max: usize,
        keys_max: usize,
    ) -> Option<RangeChanges> {
        let changes_max = changes_max.max(1);
        let mut found = RangeChanges { changes: Vec::new(), last: *revisions.end(), keys: 0 };
        let mut kept = changes_max;
        let budget = keys_max.saturating_add(1);
        let walked = self.pass(&Span::of(range), None, budget, |leaf, position, record| {
            found.keys += 1;
            let revisions = *revisions.start()..=found.last;
            let changes = record.changes(revisions, changes_max, &self.histories);
            if changes.is_empty() {
                return ControlFlow::Continue(());
            }
            let key = Bytes::from(leaf.keys.key(position));
            // A restore that raises the revision writes a row without a key, which is no change.
            if !key.is_empty() {
                found.changes.extend(changes.into_iter().map(|change| (change, key.clone())));
            }
            // Trim the list to the oldest changes from time to time. This bounds its memory, and narrows the span of
            // revisions to search for the remaining keys.
            if found.changes.len() / 2 >= kept {
                found.keep_oldest(changes_max);
                kept = found.changes.len();
            }
            ControlFlow::Continue(())
        });
        if matches!(walked, Walked::More(_)) {
            return None;
        }
        found.keep_oldest(changes_max);
        Some(found)
    }
}
