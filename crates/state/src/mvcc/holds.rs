//! Reads that take long hold their revision: a compaction refuses new reads at once, but removes nothing until the
//! older ones have ended. New reads are at or above its revision, so they cannot keep it waiting. Not here: the reads
//! (`read`), the bound on what is written meanwhile (`State::compaction_step`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use etch_disk::mutant;

/// The revisions that running reads need.
#[derive(Debug)]
pub(super) struct Holds {
    /// The number of holds of each revision.
    counts: Mutex<BTreeMap<i64, usize>>,
    /// Versions that only reads below this revision see may be gone. Raised before any is removed.
    floor: AtomicI64,
}

/// Keeps a revision readable until it is dropped. A snapshot from the leader or a lack of space overrides it, so the
/// reader still checks [`Holds::is_intact`] after it has read.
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
        let mut is_free = to <= floor || counts.range(floor..to).next().is_none();
        mutant!(ReadRestartsForever, is_free = true);
        if is_free {
            self.set_floor(to.max(floor));
        }
        is_free
    }

    /// The same regardless of holds.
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
