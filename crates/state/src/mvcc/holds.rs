//! Holds, which keep a revision readable during a long read. A compaction refuses new reads below
//! its revision immediately, but removes nothing until older reads have ended. New reads therefore
//! cannot delay it. `State::compaction_step` limits how much is written during the wait.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::sync::{AtomicI64, Mutex, MutexGuard};

/// The revisions that running reads need.
#[derive(Debug)]
pub(super) struct Holds {
    /// The number of holds of each revision.
    counts: Mutex<BTreeMap<i64, usize>>,
    /// The lowest revision that is still fully readable. It is raised before any version is
    /// removed.
    floor: AtomicI64,
}

/// Keeps a revision readable until it is dropped. Installing a snapshot from the leader overrides a hold, and so does a
/// lack of space, so the reader still checks [`Holds::is_intact`] after it has read.
#[derive(Debug)]
pub(super) struct Hold {
    holds: Arc<Holds>,
    at: i64,
}

impl Holds {
    pub fn new(floor: i64) -> Arc<Self> {
        Arc::new(Self { counts: Mutex::default(), floor: AtomicI64::new(floor) })
    }

    /// Whether nothing has been removed that a read at this revision sees.
    pub fn is_intact(&self, at: i64) -> bool {
        at >= self.floor.load(Ordering::Acquire)
    }

    /// Holds the revision that `at` returns. No compaction begins between that call and the hold.
    pub fn hold(self: &Arc<Self>, at: impl FnOnce() -> i64) -> Hold {
        let mut counts = self.counts();
        let at = at();
        *counts.entry(at).or_default() += 1;
        Hold { holds: Arc::clone(self), at }
    }

    /// Allows the removal of history below a revision, unless a read holds it.
    pub fn try_raise_floor(&self, to: i64) -> bool {
        let counts = self.counts();
        let floor = self.floor.load(Ordering::Acquire);
        let is_free = to <= floor || counts.range(floor..to).next().is_none();
        if is_free {
            self.set_floor(to.max(floor));
        }
        is_free
    }

    /// Allows the removal of history below a revision, even if a read holds it.
    pub fn set_floor(&self, to: i64) {
        self.floor.store(to, Ordering::Release);
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<i64, usize>> {
        self.counts.lock().expect("a thread panicked with the holds locked")
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut counts = self.holds.counts();
        match counts.get_mut(&self.at) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(counts.remove(&self.at)),
        }
    }
}
