//! Revisions that a compaction deletes. They are found in key order and deleted in revision order,
//! one stretch of history at a time, so that no step has to sort all of them.

use std::collections::{BTreeMap, VecDeque};

use super::Revision;

/// The number of main revisions whose dropped changes are sorted together.
const STRETCH: i64 = 4096;

/// The revision of a change that a compaction removes, and whether the change is a tombstone.
pub(super) type Change = (Revision, bool);

/// The changes that a compaction must delete from the database, grouped by ranges of `STRETCH` main revisions.
#[derive(Debug, Default)]
pub(super) struct Dropped {
    stretches: BTreeMap<i64, Stretch>,
}

#[derive(Debug, Default)]
struct Stretch {
    /// A deque, so that taking from the front moves nothing: one transaction may have deleted millions of keys.
    changes: VecDeque<Change>,
    sorted: bool,
}

impl Stretch {
    fn sort(&mut self) {
        if !std::mem::replace(&mut self.sorted, true) {
            self.changes.make_contiguous().sort_unstable();
        }
    }
}

impl Dropped {
    /// Adds changes in any order.
    pub(super) fn add(&mut self, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            let stretch = self.stretches.entry(change.0.main / STRETCH).or_default();
            stretch.sorted = false;
            stretch.changes.push_back(change);
        }
    }

    /// Whether the compaction drops this change.
    pub(super) fn contains(&mut self, change: Change) -> bool {
        let Some(stretch) = self.stretches.get_mut(&(change.0.main / STRETCH)) else {
            return false;
        };
        stretch.sort();
        stretch.changes.binary_search(&change).is_ok()
    }

    /// Removes and returns the oldest changes, at most `limit`, and only those below a revision if
    /// one is given.
    pub(super) fn take(&mut self, limit: usize, below: Option<Revision>) -> Vec<Change> {
        let mut taken = Vec::new();
        while taken.len() < limit
            && let Some(mut oldest) = self.stretches.first_entry()
        {
            oldest.get_mut().sort();
            let changes = &mut oldest.get_mut().changes;
            let due = changes.partition_point(|(at, _)| below.is_none_or(|below| *at < below));
            taken.extend(changes.drain(..due.min(limit - taken.len())));
            if !changes.is_empty() {
                break;
            }
            oldest.remove();
        }
        taken
    }

    /// Whether no dropped changes remain.
    pub(super) fn is_empty(&self) -> bool {
        self.stretches.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_in_any_order_goes_by_revision() {
        let mut all: Vec<Change> = (0..3 * STRETCH)
            .step_by(7)
            .flat_map(|main| [0, 1].map(|sub| (Revision::new(main, sub), main % 3 == 0)))
            .collect();
        let mut dropped = Dropped::default();
        // Add two shuffled halves, with lookups in between that sort the first stretch.
        let in_first = |i: &usize| all[*i].0.main < STRETCH;
        let scattered =
            |half: usize| (0..all.len()).map(|i| i * 101 % all.len()).skip(half).step_by(2);
        for half in 0..2 {
            dropped.add(scattered(half).map(|i| all[i]));
            assert!(scattered(half).filter(in_first).all(|i| dropped.contains(all[i])));
        }
        assert!(!dropped.contains((Revision::new(7, 0), true)), "it is no tombstone");
        assert!(!dropped.contains((Revision::new(8, 0), false)));
        assert!(!dropped.contains((Revision::new(9 * STRETCH, 0), false)));
        let mut taken = dropped.take(100, Some(Revision::new(7, 1)));
        assert_eq!(taken.len(), 3);
        while !dropped.is_empty() {
            let some = dropped.take(100, None);
            assert!((1..=100).contains(&some.len()));
            taken.extend(some);
        }
        all.sort_unstable();
        assert_eq!(taken, all);
        assert_eq!(dropped.take(1, None), []);
    }

    #[test]
    fn what_is_taken_moves_nothing_of_the_rest() {
        let mut dropped = Dropped::default();
        dropped.add((0..1000).map(|sub| (Revision::new(1, sub), true)));
        let place = |dropped: &Dropped| {
            dropped.stretches[&0].changes.iter().next_back().map(std::ptr::from_ref)
        };
        assert_eq!(dropped.take(1, None).len(), 1);
        let last = place(&dropped);
        assert_eq!(dropped.take(900, None).len(), 900);
        assert_eq!(place(&dropped), last);
    }
}
