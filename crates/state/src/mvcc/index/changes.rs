//! Lists the changes to the keys of a range in revision order, for watchers that read history.
//!
//! A leaf or a key without a recent change is skipped with one comparison. So the cost depends mostly
//! on the number of changed keys. Costs are in units of one skipped key.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use etch_api::KeyRange;

use super::arena::NONE;
use super::range::{End, Span};
use super::tree::Leaf;
use super::{Change, Index, Version};
use crate::mvcc::EventFilter;

/// The cost of reaching a leaf.
const LEAF_COST: usize = 4;
/// The cost of searching the history of a changed key.
const CHANGED_KEY_COST: usize = 15;
/// The cost of the whole range is estimated once one in this many parts of the limit is spent.
const ESTIMATE_SHARE: usize = 8;

/// The oldest changes to a range within a span of revisions.
#[derive(Debug)]
pub struct RangeChanges {
    /// The changes, in revision order.
    pub changes: Vec<Listed>,
    /// The list is complete up to and including this main revision.
    pub last: i64,
    /// The cost of making the list.
    pub cost: usize,
}

/// One change in [`RangeChanges`].
#[derive(Debug)]
pub struct Listed {
    /// The revision and the kind of the change.
    pub change: Change,
    /// The changed key.
    pub key: Bytes,
    /// The key's version before the change's transaction.
    pub previous: Option<Version>,
}

/// The oldest changes that were found so far.
struct Oldest<'i> {
    /// Each change, with the leaf of its key and the key's position in that leaf.
    changes: Vec<(Change, &'i Leaf, usize)>,
    /// Changes after this main revision are not wanted.
    last: i64,
}

impl Oldest<'_> {
    /// Keeps the oldest `max` changes with the rest of the last change's transaction, in any order.
    fn trim(&mut self, max: usize) {
        if self.changes.len() >= max {
            self.changes.select_nth_unstable_by_key(max - 1, |(change, ..)| change.revision.main);
            self.last = self.changes[max - 1].0.revision.main;
            self.changes.retain(|(change, ..)| change.revision.main <= self.last);
        }
    }
}

impl Index {
    /// Returns the first `changes_max` changes to a range that pass the filter, within a span of main
    /// revisions, plus the rest of the last change's transaction. Returns `None` as soon as the cost
    /// is expected to exceed `cost_max`.
    pub fn changes_in(
        &self,
        range: &KeyRange,
        filter: EventFilter,
        revisions: RangeInclusive<i64>,
        changes_max: usize,
        cost_max: usize,
    ) -> Option<RangeChanges> {
        let changes_max = changes_max.max(1);
        let from = *revisions.start();
        let live_keys = self.count(range, i64::MAX) as usize;
        let mut found = Oldest { changes: Vec::new(), last: *revisions.end() };
        let mut kept = changes_max;
        let mut passed_keys = 0;
        let mut cost = 0;
        for (leaf, positions) in self.leaves_in(&Span::of(range)) {
            if cost > cost_max / ESTIMATE_SHARE
                && cost * live_keys.max(passed_keys) > cost_max * passed_keys
            {
                return None;
            }
            passed_keys += positions.len();
            cost += LEAF_COST;
            if leaf.changed < from {
                continue;
            }
            cost += positions.len();
            for position in positions.filter(|i| leaf.records[*i].may_have_changes(from, filter)) {
                cost += CHANGED_KEY_COST;
                let add = |change| found.changes.push((change, leaf, position));
                leaf.records[position].changes(
                    from..=found.last,
                    filter,
                    changes_max,
                    &self.overflow,
                    add,
                );
                // Trim the list to the oldest changes from time to time. This bounds its memory, and narrows the span
                // of revisions to search for the remaining keys.
                if found.changes.len() / 2 >= kept {
                    found.trim(changes_max);
                    kept = found.changes.len();
                }
            }
        }
        found.trim(changes_max);
        found.changes.sort_unstable_by_key(|(change, ..)| change.revision);
        let listed = found.changes.into_iter().map(|(change, leaf, position)| Listed {
            change,
            key: leaf.keys.key(position).into(),
            previous: leaf.records[position].at(change.revision.main - 1, &self.overflow),
        });
        // A restore that raises the revision writes a row without a key, which is no change.
        let changes = listed.filter(|listed| !listed.key.is_empty()).collect();
        Some(RangeChanges { changes, last: found.last, cost })
    }

    /// Returns the leaves of a span, each with the positions of the span's keys. Only the keys of
    /// the first and the last leaf are read.
    fn leaves_in<'i>(
        &'i self,
        span: &Span<'_>,
    ) -> impl Iterator<Item = (&'i Leaf, Range<usize>)> + use<'i> {
        let locate = |key: &[u8]| {
            let id = self.tree.find(key);
            (id, self.tree.leaf(id).keys.search(key))
        };
        let (first, found @ (Ok(start) | Err(start))) = locate(span.start);
        let (last, Ok(end) | Err(end)) = match span.end {
            End::Single => (first, found.map(|position| position + 1)),
            End::Before(end) => locate(end.max(span.start)),
            End::Never => (NONE, Ok(0)),
        };
        let next = move |id: &u32| {
            Some(self.tree.leaf(*id).next).filter(|next| *id != last && *next != NONE)
        };
        std::iter::successors(Some(first), next).map(move |id| {
            let leaf = self.tree.leaf(id);
            let start = if id == first { start } else { 0 };
            (leaf, start..if id == last { end } else { leaf.records.len() })
        })
    }
}
