//! Tracks which pages of a mapping are in the page cache. A `mincore` call takes about as long as a
//! whole cached read, so its results are cached for a few seconds, or until other pages are loaded.
//!
//! Rejected: all reads on other threads would cost each get two wake-ups. A cache of our own with
//! `pread` would copy each page, and need a size. `MADV_RANDOM`, which etcd sets, would make a
//! read that has not requested its pages wait for each page singly. Reads avoid the kernel's
//! read-ahead by requesting their pages first.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

/// The number of pages that one `mincore` call queries.
pub(super) const GROUP_PAGES: usize = 32;
/// How long a `mincore` result is trusted. A page that is evicted meanwhile costs its reader one
/// page fault.
const EPOCH_SECONDS: u64 = 4;
/// An epoch also ends when this many bytes have been loaded, because they evict other pages if
/// memory is short. The page faults for those would read ahead, and so evict even more pages.
const EPOCH_BYTES: usize = 1 << 20;

/// A cache of `mincore` results for one mapping.
pub(super) struct Residency {
    /// One word per group of pages. The upper 32 bits hold the epoch of the last query, and the
    /// lower 32 bits mark the cached pages.
    groups: Box<[AtomicU64]>,
    epoch: AtomicU32,
    /// The current time, in units of [`EPOCH_SECONDS`].
    period: AtomicU64,
    /// The number of bytes that were requested from the disk. It may wrap.
    loaded: AtomicUsize,
}

impl Residency {
    /// Creates a tracker for `pages` pages, none of which is known to be cached.
    pub fn new(pages: usize) -> Self {
        let groups = (0..pages.div_ceil(GROUP_PAGES)).map(|_| AtomicU64::new(0)).collect();
        Self { groups, epoch: 0.into(), period: 0.into(), loaded: 0.into() }
    }

    /// Sets the current time, which expires the results from earlier epochs.
    pub fn set_time(&self, now_s: u64) {
        let period = now_s / EPOCH_SECONDS;
        if self.period.swap(period, Ordering::Relaxed) != period {
            self.epoch.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records that `bytes` were requested from the disk, which may expire the results.
    pub fn note_loaded(&self, bytes: usize) {
        let before = self.loaded.fetch_add(bytes, Ordering::Relaxed);
        if before % EPOCH_BYTES + bytes >= EPOCH_BYTES {
            self.epoch.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns whether all of `pages` are in the page cache. `ask` queries the kernel for the
    /// bitmask of a group. A page recorded as missing is always queried again, because it has
    /// probably been read since.
    #[inline]
    pub fn contains(&self, pages: Range<usize>, ask: impl Fn(usize) -> u32) -> bool {
        let epoch = u64::from(self.epoch.load(Ordering::Relaxed));
        let mut page = pages.start;
        while page < pages.end {
            let group = page / GROUP_PAGES;
            let offset = page % GROUP_PAGES;
            let count = (pages.end - page).min(GROUP_PAGES - offset);
            let wanted = ((1 << count) - 1) << offset;
            let Some(answer) = self.groups.get(group) else { break };
            let known = answer.load(Ordering::Relaxed);
            if known >> 32 != epoch || known & wanted != wanted {
                let cached = u64::from(ask(group));
                answer.store(epoch << 32 | cached, Ordering::Relaxed);
                if cached & wanted != wanted {
                    return false;
                }
            }
            page += count;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn the_kernel_is_asked_about_missing_pages_and_after_an_epoch() {
        let residency = Residency::new(100);
        let asked = Cell::new(0);
        let missing = Cell::new(40);
        let ask = |group| {
            asked.set(asked.get() + 1);
            let is_here = missing.get() / GROUP_PAGES == group;
            !(u32::from(is_here) << (missing.get() % GROUP_PAGES))
        };
        let check = |pages| (residency.contains(pages, ask), asked.take());
        assert_eq!(check(0..40), (true, 2));
        assert_eq!(check(5..38), (true, 0));
        assert_eq!(check(30..70), (false, 1));
        assert_eq!(check(40..41), (false, 1));
        missing.set(7);
        assert_eq!(check(0..70), (true, 2), "the eviction is not noticed yet");
        residency.set_time(EPOCH_SECONDS);
        assert_eq!(check(0..70), (false, 1));
        assert_eq!(check(128..1000), (true, 0), "beyond the mapping");
    }

    #[test]
    fn an_eviction_is_noticed_after_other_pages_were_loaded() {
        let residency = Residency::new(100);
        assert!(residency.contains(0..1, |_| u32::MAX));
        residency.note_loaded(EPOCH_BYTES - 1);
        assert!(residency.contains(0..1, |_| 0));
        residency.note_loaded(1);
        assert!(!residency.contains(0..1, |_| 0));
    }
}
