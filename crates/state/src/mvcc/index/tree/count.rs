//! The walk that counts the keys of a range at an old revision.
//!
//! Each page of a list counts all remaining keys at the same revision. The past does not change, so the walk leaves its
//! subtotal in each inner node, and the walk for the next page visits only the leaves at both ends of its range.

use std::ops::ControlFlow;

use parking_lot::Mutex;

use super::super::record::Overflow;
use super::super::types::Counted;
use super::{Leaf, Tree, child_of};

/// An inner node keeps subtotals for this many revisions, because several clients can list the same keys at once.
const REVISIONS_MAX: usize = 16;

/// Main revisions, each with the number of keys below an inner node that were alive at that revision. The subtotals
/// must be discarded when the node's key range changes.
#[derive(Debug, Default)]
pub(super) struct Subtotals(Mutex<Vec<(i64, u64)>>);

impl Subtotals {
    fn get(&self, at: i64) -> Option<u64> {
        let subtotals = self.0.lock();
        subtotals.iter().find(|(main, _)| *main == at).map(|(_, keys)| *keys)
    }

    fn insert(&self, at: i64, keys: u64) {
        let mut subtotals = self.0.lock();
        subtotals.retain(|(main, _)| *main != at);
        subtotals.truncate(REVISIONS_MAX - 1);
        subtotals.insert(0, (at, keys));
    }
}

/// The inclusive start and the exclusive end of the keys to count in a node. `None` stands for the node's own bound.
type Bounds<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);

/// One step of a count.
struct Walk<'a> {
    tree: &'a Tree,
    overflow: &'a Overflow,
    at: i64,
    budget: usize,
    keys: u64,
    cost: usize,
}

impl Tree {
    /// Counts the keys from `start` to before `end` that were alive at the main revision `at`. The tree must already
    /// have all changes of that revision.
    pub fn count_at(
        &self,
        (start, end): (&[u8], Option<&[u8]>),
        at: i64,
        budget: usize,
        overflow: &Overflow,
    ) -> Counted {
        let mut walk = Walk { tree: self, overflow, at, budget, keys: 0, cost: 0 };
        let bounds = (Some(start), end.map(|end| end.max(start)));
        let next = walk.node(self.root, self.height, bounds).break_value();
        Counted { keys: walk.keys, cost: walk.cost, next }
    }
}

impl Walk<'_> {
    /// Counts below a node that is `height` levels above the leaves. When the budget is spent, breaks with the key at
    /// which the next step starts.
    fn node(&mut self, id: u32, height: usize, (start, end): Bounds<'_>) -> ControlFlow<Vec<u8>> {
        let tree = self.tree;
        self.cost += 1;
        if height == 0 {
            self.leaf(&tree.leaves[id], (start, end));
            return ControlFlow::Continue(());
        }
        let inner = &tree.inners[id];
        let is_whole = start.is_none() && end.is_none();
        if is_whole && let Some(keys) = inner.subtotals.get(self.at) {
            self.keys += keys;
            return ControlFlow::Continue(());
        }
        let (first, mut start) = match start.map(|key| inner.keys.search(key)) {
            None => (0, None),
            Some(Ok(separator)) => (separator + 1, None),
            Some(Err(child)) => (child, start),
        };
        let last = end.map_or(inner.keys.len(), |key| child_of(inner, key));
        let before = self.keys;
        for child in first..=last {
            // A step never ends between the leaves of one node, because that node would get no subtotal.
            if height > 1 && child > first && self.cost >= self.budget {
                return ControlFlow::Break(inner.keys.key(child - 1));
            }
            let bounds = (start.take(), end.filter(|_| child == last));
            self.node(inner.children[child], height - 1, bounds)?;
        }
        if is_whole {
            inner.subtotals.insert(self.at, self.keys - before);
        }
        ControlFlow::Continue(())
    }

    fn leaf(&mut self, leaf: &Leaf, (start, end): Bounds<'_>) {
        let position = |key: &[u8]| leaf.keys.search(key).unwrap_or_else(|i| i);
        let records =
            &leaf.records[start.map_or(0, position)..end.map_or(leaf.records.len(), position)];
        self.keys += records.iter().filter_map(|r| r.at(self.at, self.overflow)).count() as u64;
        self.cost += records.len();
        #[cfg(test)]
        crate::work::note_visits(records.len());
    }
}
