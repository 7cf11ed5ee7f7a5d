//! Which pages of a mapping are in the page cache. Asking the kernel takes about as long as a whole cached read, so its
//! answers are kept for a few seconds. Not here: the system calls (`map`), and what a reader does about a missing page
//! (`backend`).

use std::ops::Range;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// The pages about which the kernel is asked at once.
pub(super) const GROUP_PAGES: usize = 32;
/// How long an answer is trusted. A page that is evicted meanwhile costs its reader one page fault.
const EPOCH_SECONDS: u64 = 4;

/// The kernel's last answers.
pub(super) struct Residency {
    /// For each group: the epoch of its answer in the upper half, and a bit for each cached page in the lower.
    groups: Box<[AtomicU64]>,
    epoch: AtomicU32,
}

impl Residency {
    /// For this number of pages, of which none is known to be cached.
    pub fn new(pages: usize) -> Self {
        let groups = (0..pages.div_ceil(GROUP_PAGES)).map(|_| AtomicU64::new(0)).collect();
        Self { groups, epoch: AtomicU32::new(0) }
    }

    /// Lets older answers expire.
    pub fn set_time(&self, now_s: u64) {
        self.epoch.store((now_s / EPOCH_SECONDS) as u32, Ordering::Relaxed);
    }

    /// Whether all these pages are cached. `ask` gets the number of a group, and gives its bits. That a page is missing
    /// is never remembered, since it is about to be read.
    #[inline]
    pub fn contains(&self, pages: Range<usize>, ask: impl Fn(usize) -> u32) -> bool {
        let epoch = u64::from(self.epoch.load(Ordering::Relaxed));
        let mut page = pages.start;
        while page < pages.end {
            let (group, offset) = (page / GROUP_PAGES, page % GROUP_PAGES);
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
        let (asked, missing) = (Cell::new(0), Cell::new(40));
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
}
