//! The page allocator. It tracks free pages, and freed pages that readers can still see.

use std::collections::VecDeque;
use std::ops::Range;

use super::bit_set::BitSet;

/// Large commits first use runs of at least this many free pages, which take the fewest writes.
const LONG_RUN: u64 = 256;
/// When no long run is left, large commits prefer runs of at least this many free pages.
const GOOD_RUN: u64 = 8;
/// A commit of fewer pages than this uses the lowest free pages, however short their runs are.
const MANY: u64 = 64;

/// The page usage of one committed version of the tree.
#[derive(Default)]
pub(super) struct PageUsage {
    /// The first page of each node.
    pub heads: BitSet,
    /// The last page of each node.
    pub tails: BitSet,
    /// The number of nodes without checksums.
    pub bare: u64,
    /// The number of unused pages.
    pub free: u64,
}

/// The page allocator. Each page is in use, free, or *waiting*: freed, but possibly still visible
/// to an older snapshot.
pub(super) struct Space {
    free: BitSet,
    /// Pages in use at which a branch or a leaf starts.
    heads: BitSet,
    /// Pages in use at which a branch or a leaf ends.
    tails: BitSet,
    /// The first pages of the nodes that have no checksums.
    bare: BitSet,
    /// The number of pages in the file, which is the length of `free` and of `heads`.
    high: u64,
    /// Freed pages that are not yet reusable, oldest first: the ID of the freeing transaction, and
    /// its runs as `(start, length)`.
    waiting: VecDeque<(u64, Vec<(u64, u64)>)>,
    /// The sum of the lengths in `waiting`.
    waiting_pages: u64,
    /// The runs that the open transaction has allocated. They all end at or below `high`.
    taken: Vec<(u64, u64)>,
    /// The runs that the open transaction has freed. Both lists are empty between transactions.
    given: Vec<(u64, u64)>,
    high_before: u64,
    /// The run from which pages are being allocated. All its pages are in `free`.
    run: (u64, u64),
    min_run: u64,
    /// The page at which the search for a free run resumes, indexed by the base-2 logarithm of the
    /// wanted length.
    from: [u64; 64],
    /// Whether the last transaction that began has committed. Otherwise `free` may have pages that
    /// the older meta page leads to.
    has_committed: bool,
}

impl Space {
    /// Creates the allocator from a scan of the tree. Every page that is not in `used` is free.
    pub fn new(used: &BitSet, heads: BitSet, tails: BitSet, bare: BitSet) -> Self {
        let high = used.len();
        let mut free = BitSet::new(high);
        let mut at = used.next_clear(0);
        while at < high {
            free.set(at);
            at = used.next_clear(at + 1);
        }
        Self {
            free,
            heads,
            tails,
            bare,
            high,
            waiting: VecDeque::new(),
            waiting_pages: 0,
            taken: Vec::new(),
            given: Vec::new(),
            high_before: high,
            run: (0, 0),
            min_run: 1,
            from: [0; 64],
            has_committed: false,
        }
    }

    /// Returns the page usage of the latest commit. Pages pinned only by older snapshots count as
    /// free.
    pub fn census(&self) -> PageUsage {
        let free = self.free_pages() + self.waiting_pages;
        PageUsage {
            heads: self.heads.clone(),
            tails: self.tails.clone(),
            bare: self.bare.ones(),
            free,
        }
    }

    pub fn bare(&self) -> &BitSet {
        &self.bare
    }

    /// Returns whether every node would have checksums if the transaction committed now.
    pub fn can_seal(&self) -> bool {
        let given = self.given.iter().filter(|(start, _)| self.bare.get(*start));
        given.count() as u64 == self.bare.ones()
    }

    /// Returns the number of reusable pages, which excludes pages pinned by older snapshots.
    pub fn free_pages(&self) -> u64 {
        self.free.ones()
    }

    pub fn waiting_pages(&self) -> u64 {
        self.waiting_pages
    }

    pub fn high(&self) -> u64 {
        self.high
    }

    /// Starts a transaction that will write about `expected` pages. `oldest` is the oldest
    /// transaction ID that has a reader, so pages freed after it cannot be reused yet. `low`
    /// prefers low pages to long runs.
    pub fn begin(&mut self, oldest: u64, expected: u64, low: bool) {
        debug_assert!(self.taken.is_empty() && self.given.is_empty(), "a transaction is open");
        while let Some((txid, _)) = self.waiting.front()
            && *txid <= oldest
        {
            let (_, runs) = self.waiting.pop_front().expect("seen");
            for (start, pages) in runs {
                (start..start + pages).for_each(|page| self.free.set(page));
                self.waiting_pages -= pages;
            }
        }
        debug_assert!(!self.waiting.is_empty() || self.waiting_pages == 0);
        debug_assert_eq!((self.free.len(), self.heads.len()), (self.high, self.high));
        self.has_committed = false;
        self.high_before = self.high;
        self.run = (0, 0);
        self.from = [0; 64];
        self.min_run = if expected >= MANY && !low { LONG_RUN.min(expected) } else { 1 };
    }

    /// Allocates `pages` contiguous pages and returns the first. Prefers free pages near the start
    /// of the file to growing it.
    pub fn take(&mut self, pages: u64) -> u64 {
        loop {
            if self.run.1 >= pages {
                let start = self.run.0;
                debug_assert!(self.free.next_clear(start) >= start + pages, "a page is in use");
                self.run = (start + pages, self.run.1 - pages);
                (start..start + pages).for_each(|page| self.free.clear(page));
                return self.taken(start, pages);
            }
            let want = pages.max(self.min_run);
            match self.find(want) {
                Some(run) => self.run = run,
                None if self.min_run > GOOD_RUN => self.min_run = GOOD_RUN,
                None if self.min_run > 1 => self.min_run = 1,
                None => break,
            }
        }
        let start = self.high;
        self.high += pages;
        self.free.resize(self.high);
        self.heads.resize(self.high);
        self.tails.resize(self.high);
        self.taken(start, pages)
    }

    fn taken(&mut self, start: u64, pages: u64) -> u64 {
        self.heads.set(start);
        self.tails.set(start + pages - 1);
        self.taken.push((start, pages));
        start
    }

    /// Returns whether the transaction has allocated a run that starts after `page`.
    pub fn has_taken_after(&self, page: u64) -> bool {
        self.taken.iter().any(|(start, _)| *start > page)
    }

    /// The first free run of at least `want` pages.
    fn find(&mut self, want: u64) -> Option<(u64, u64)> {
        let class = want.ilog2() as usize;
        let mut at = self.from[class];
        while let Some(start) = self.free.next_set(at) {
            let end = self.free.next_clear(start);
            if end - start >= want {
                self.from[class] = start;
                return Some((start, end - start));
            }
            at = end;
        }
        self.from[class] = self.high;
        None
    }

    /// Returns the start of the first run of at least `pages` free pages, at or after page `at`.
    pub fn run_from(&self, at: u64, pages: u64) -> Option<u64> {
        let mut at = at.max(self.from[pages.ilog2() as usize]);
        while let Some(start) = self.free.next_set(at) {
            let end = self.free.next_clear(start);
            if end - start >= pages {
                return Some(start);
            }
            at = end;
        }
        None
    }

    /// Frees pages that earlier commits use. They become reusable once no snapshot can read them.
    pub fn give(&mut self, start: u64, pages: u64) {
        self.given.push((start, pages));
    }

    /// Returns the first page of a freed run that is not exactly one node in use. Such a run comes
    /// from a damaged header or pointer in a page without checksums.
    pub fn first_invalid_freed_run(&self) -> Option<u64> {
        let is_node = |&(start, pages): &(u64, u64)| {
            self.heads.get(start) && self.tails.next_set(start) == Some(start + pages - 1)
        };
        self.given.iter().find(|run| !is_node(run)).map(|(start, _)| *start)
    }

    /// Returns the high-water mark (the number of pages in the file) that would result if the transaction committed
    /// now.
    pub fn settled_high(&self) -> u64 {
        self.free.tail()
    }

    /// Commits the transaction's allocations and frees.
    pub fn commit(&mut self, txid: u64) {
        // `begin` releases the runs in this order, and would release a younger run too early.
        debug_assert!(self.waiting.back().is_none_or(|(last, _)| *last < txid));
        let given = std::mem::take(&mut self.given);
        for (start, pages) in &given {
            self.heads.clear(*start);
            self.tails.clear(start + pages - 1);
            if self.bare.get(*start) {
                self.bare.clear(*start);
            }
            self.waiting_pages += pages;
        }
        if !given.is_empty() {
            self.waiting.push_back((txid, given));
        }
        self.high = self.free.tail();
        debug_assert!(
            self.taken.iter().all(|(start, pages)| start + pages <= self.high),
            "a new page lies beyond the end of the file"
        );
        self.taken.clear();
        self.has_committed = true;
        self.free.resize(self.high);
        self.heads.resize(self.high);
        self.tails.resize(self.high);
    }

    /// Undoes the transaction's allocations and frees.
    pub fn rollback(&mut self) {
        for (start, pages) in std::mem::take(&mut self.taken) {
            self.heads.clear(start);
            self.tails.clear(start + pages - 1);
            (start..start + pages).for_each(|page| self.free.set(page));
        }
        self.given.clear();
        self.high = self.high_before;
        self.free.resize(self.high);
        self.heads.resize(self.high);
        self.tails.resize(self.high);
    }

    /// Returns whether the pages that transactions up to `txid` have freed no longer wait, and
    /// neither meta page leads to a free page.
    pub fn has_released(&self, txid: u64) -> bool {
        self.has_committed && self.waiting.front().is_none_or(|(freed_by, _)| *freed_by > txid)
    }

    /// Returns the first run of pages at or after `at` that are neither in use nor waiting. The last
    /// run begins at the high-water mark, and has no end.
    pub fn unused_run(&self, at: u64) -> Range<u64> {
        match self.free.next_set(at) {
            Some(start) => start..self.free.next_clear(start),
            None => at.max(self.high)..u64::MAX,
        }
    }

    /// The last branch or leaf that starts before `before`.
    pub fn last_head(&self, before: u64) -> Option<u64> {
        self.heads.last_set(before)
    }

    /// The lowest free page.
    pub fn first_free(&self) -> Option<u64> {
        self.free.next_set(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(used: &[u64], high: u64) -> Space {
        let mut bits = BitSet::new(high);
        used.iter().for_each(|page| bits.set(*page));
        Space::new(&bits, BitSet::new(high), BitSet::new(high), BitSet::new(high))
    }

    #[test]
    fn takes_low_holes_and_then_grows() {
        let mut space = space(&[0, 1, 3, 6], 8);
        space.begin(0, 4, false);
        assert_eq!(space.take(2), 4);
        assert_eq!((space.take(1), space.take(1), space.take(1)), (2, 7, 8));
        assert_eq!((space.high(), space.free_pages()), (9, 0));
        space.rollback();
        assert_eq!((space.high(), space.free_pages()), (8, 4));
    }

    #[test]
    fn a_large_commit_takes_the_longest_runs_first_and_all_holes_before_it_grows() {
        let high = 14 + LONG_RUN + 1;
        let mut space = space(&[0, 1, 3, 13, high - 1], high);
        space.begin(0, 1000, false);
        let taken: Vec<u64> = (0..LONG_RUN + 11).map(|_| space.take(1)).collect();
        assert_eq!(taken, (14..high - 1).chain(4..13).chain([2, high]).collect::<Vec<_>>());
    }

    #[test]
    fn what_a_reader_may_see_waits() {
        let mut space = space(&[0, 1, 2, 3], 4);
        space.begin(5, 1, false);
        space.give(2, 1);
        assert_eq!(space.take(1), 4);
        space.commit(6);
        space.begin(5, 1, false);
        assert_eq!(space.take(1), 5, "transaction 5 is still read");
        space.commit(7);
        space.begin(6, 1, false);
        assert_eq!(space.take(1), 2);
        space.commit(8);
    }

    #[test]
    fn a_free_tail_leaves_the_file() {
        let mut space = space(&[0, 1, 2, 3, 4], 5);
        space.begin(1, 1, false);
        space.give(4, 1);
        space.commit(2);
        assert_eq!(space.high(), 5, "it waits");
        space.begin(2, 1, false);
        assert_eq!(space.settled_high(), 4);
        space.commit(3);
        assert_eq!(space.high(), 4);
    }
}
