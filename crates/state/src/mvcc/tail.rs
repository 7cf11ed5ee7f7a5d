//! The newest changes in revision order: published, but possibly not in the newest root of the
//! B+tree yet, like a memtable.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{Event, Revision};

/// The recent changes in memory, which may not be committed yet. Readers look here before they look in the B+tree.
#[derive(Debug, Default)]
pub struct Tail {
    /// The changes in revision order. No main revision between the first and the last is missing.
    events: VecDeque<Arc<Event>>,
}

impl Tail {
    /// Appends changes, each later than the one before.
    pub fn extend(&mut self, events: &[Arc<Event>]) {
        debug_assert!(
            self.events.back().into_iter().chain(events).is_sorted_by(|a, b| {
                a.revision < b.revision && b.revision.main - a.revision.main <= 1
            }),
            "the recent changes are out of order, or have a gap"
        );
        self.events.extend(events.iter().cloned());
    }

    /// The main revision of the oldest change here. Every published change below it is in the B+tree.
    pub fn first(&self) -> Option<i64> {
        self.events.front().map(|event| event.revision.main)
    }

    /// The change at a revision.
    pub fn get(&self, revision: Revision) -> Option<&Arc<Event>> {
        let at = self.position(revision);
        self.events.get(at).filter(|event| event.revision == revision)
    }

    /// The changes from a revision on.
    pub fn from(&self, revision: Revision) -> impl Iterator<Item = &Arc<Event>> {
        self.events.range(self.position(revision)..)
    }

    /// Removes the changes up to a main revision. The caller drops them outside of the lock.
    pub fn trim(&mut self, main: i64) -> Vec<Arc<Event>> {
        let count = self.position(Revision::new(main.saturating_add(1), 0));
        self.events.drain(..count).collect()
    }

    /// Returns the number of recent changes that are kept in memory.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// The position of the first change at or after `revision`. Every main revision has a change, so the distance from
    /// the first revision is a lower bound, which is exact if each has only one.
    fn position(&self, revision: Revision) -> usize {
        let Some(first) = self.first() else { return 0 };
        let distance = usize::try_from(revision.main.saturating_sub(first)).unwrap_or(0);
        let mut low = distance.min(self.events.len());
        let mut high = self.events.len();
        if low < high && self.events[low].revision >= revision {
            return low;
        }
        while low < high {
            let middle = low + (high - low) / 2;
            if self.events[middle].revision < revision {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mvcc::EventKind;

    fn event(main: i64, sub: i64) -> Arc<Event> {
        let revision = Revision::new(main, sub);
        Arc::new(Event::new(revision, EventKind::Put, Bytes::new(), &[], None))
    }

    #[test]
    fn finds_every_change_and_nothing_else() {
        let mut tail = Tail::default();
        assert_eq!(tail.first(), None);
        assert!(tail.get(Revision::new(5, 0)).is_none());
        let mut all = Vec::new();
        for main in 10..40 {
            for sub in 0..if main % 7 == 0 { 25 } else { 1 } {
                all.push(event(main, sub));
            }
        }
        tail.extend(&all);
        for main in 5..45 {
            for sub in 0..26 {
                let revision = Revision::new(main, sub);
                let found = tail.get(revision).map(|e| e.revision);
                let there = all.iter().any(|e| e.revision == revision);
                assert_eq!(found, there.then_some(revision));
            }
            let rest = all.iter().filter(|e| e.revision.main >= main).count();
            assert_eq!(tail.from(Revision::new(main, 0)).count(), rest);
        }
    }

    #[test]
    fn trims_whole_revisions() {
        let mut tail = Tail::default();
        tail.extend(&[event(3, 0), event(4, 0), event(4, 1), event(5, 0)]);
        assert_eq!(tail.trim(4).len(), 3);
        assert_eq!((tail.first(), tail.len()), (Some(5), 1));
        assert_eq!(tail.trim(i64::MAX).len(), 1);
        assert_eq!(tail.first(), None);
    }
}
