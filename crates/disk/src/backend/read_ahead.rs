//! Read-ahead in key order: a scan requests the leaves that it will visit next.
//!
//! The kernel reads ahead in file order, which differs from key order once pages freed by
//! compactions have been reused. If the file is larger than the memory, the kernel's extra pages are
//! evicted before the scan reaches them, and the file is read many times.
//!
//! Read-ahead is only a hint. It skips damaged nodes, which the scan itself then reports.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use super::bit_set::BitSet;
use super::page::{MAX_DEPTH, Page, View};

/// The most bytes in each of the two stages of a [`ReadAhead`]. More would delay the WAL's syncs.
const WINDOW_BYTES: u64 = 1 << 20;
/// A request counts as at least this many bytes, because disks also limit the number of requests.
const REQUEST_BYTES_MIN: u64 = 16 << 10;
/// A leaf counts as at least this many bytes, even if an earlier request has covered its pages.
const LEAF_BYTES_MIN: u64 = 2 << 10;
/// The most leaves in each stage.
const WINDOW_LEAVES: usize = (WINDOW_BYTES / LEAF_BYTES_MIN) as usize;
/// The most pages that are requested for a leaf before its header tells its length.
const PRESUMED_PAGES_MAX: u64 = 8;
/// The number of branches that are requested beyond the current one, on each level.
const BRANCHES_AHEAD: usize = 4;
/// The size of the aligned parts of the file that [`Blocks`] reads.
const BLOCK_BYTES: u64 = 128 << 10;
/// The number of blocks after which [`Blocks`] checks for evictions. The first blocks have arrived
/// by then.
const UNCHECKED_BLOCKS: usize = 64;
/// A scan stops reading blocks when more than one in this many checks has found an eviction.
const CHECKS_PER_EVICTION: usize = 16;

/// The order in which a scan visits the keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

impl Direction {
    /// Returns the child that follows child `at` in a branch with `count` children.
    pub fn next(self, at: usize, count: usize) -> Option<usize> {
        match self {
            Self::Forward => Some(at + 1).filter(|next| *next < count),
            Self::Backward => at.checked_sub(1),
        }
    }

    /// Returns the child at which a scan enters a branch with `count` children.
    pub fn first(self, count: usize) -> usize {
        match self {
            Self::Forward => 0,
            Self::Backward => count - 1,
        }
    }
}

/// Iterates over the IDs of the leaves that follow a leaf. Reads only branches.
pub(super) struct Leaves<'a> {
    view: View<'a>,
    /// The branches above the last leaf, from the root down, each with the selected child.
    path: Vec<(Page<'a>, usize)>,
    /// The number of branches above each leaf.
    height: usize,
    direction: Direction,
}

impl<'a> Leaves<'a> {
    /// Starts after the leaf to which `path` leads.
    pub fn after(view: View<'a>, path: Vec<(Page<'a>, usize)>, direction: Direction) -> Self {
        Self { view: view.rows_only(), height: path.len(), path, direction }
    }

    /// Starts after the leaf for `key` in the tree at `root`, and goes forward. Reads that leaf.
    pub fn after_key(view: View<'a>, root: Page<'a>, key: &[u8]) -> Self {
        let descend = || {
            let mut path = Vec::new();
            let mut page = root;
            while !page.leaf && path.len() < MAX_DEPTH {
                let at = page.child_index(key, 0)?;
                path.push((page, at));
                page = view.rows_only().page(page.child(at)?)?;
            }
            io::Result::Ok(path)
        };
        Self::after(view, descend().unwrap_or_default(), Direction::Forward)
    }

    /// Starts loading the next leaves, until about `bytes` are requested. Waits only for branches.
    pub fn request(mut self, bytes: usize) {
        let mut requests = Requests::new(self.view);
        let mut left = (bytes / self.view.page_size) as u64;
        while left > 0
            && let Some(id) = self.next()
        {
            let pages = self.view.presumed_pages(id, 1);
            left = left.saturating_sub(pages.end - pages.start);
            requests.add(pages);
        }
    }

    /// Reads child `at` of `parent`, which must be a branch, and requests the children after it.
    fn branch(&self, parent: Page<'a>, at: usize) -> Option<Page<'a>> {
        let children = std::iter::successors(Some(at), |i| self.direction.next(*i, parent.count));
        for id in children.take(1 + BRANCHES_AHEAD).flat_map(|i| parent.child(i)) {
            self.view.fetch_node(id);
        }
        self.view.page(parent.child(at).ok()?).ok().filter(|page| !page.leaf)
    }
}

impl Iterator for Leaves<'_> {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        loop {
            let (mut page, last) = self.path.pop()?;
            let Some(mut at) = self.direction.next(last, page.count) else { continue };
            self.path.push((page, at));
            while self.path.len() < self.height {
                // In a damaged tree, ending here bounds the work of one call.
                page = self.branch(page, at)?;
                at = self.direction.first(page.count);
                self.path.push((page, at));
            }
            return page.child(at).ok().filter(|id| *id < self.view.high);
        }
    }
}

/// Joins adjacent ranges of pages into requests to the disk. The last request is sent on drop.
struct Requests<'a> {
    view: View<'a>,
    run: Range<u64>,
}

impl<'a> Requests<'a> {
    fn new(view: View<'a>) -> Self {
        Self { view, run: 0..0 }
    }

    /// Adds pages, and returns their *cost*: the bytes that they take of a window.
    fn add(&mut self, pages: Range<u64>) -> u64 {
        let page_size = self.view.page_size as u64;
        let before = self.run.clone();
        if pages.start <= before.end && before.start <= pages.end {
            self.run = before.start.min(pages.start)..before.end.max(pages.end);
            return (before.start - self.run.start + self.run.end - before.end) * page_size;
        }
        self.view.fetch(before);
        self.run = pages;
        REQUEST_BYTES_MIN.max((self.run.end - self.run.start) * page_size)
    }
}

impl Drop for Requests<'_> {
    fn drop(&mut self) {
        self.view.fetch(self.run.clone());
    }
}

/// Reads small leaves together with the block of the file around them, while the memory suffices.
///
/// A scan of a file that was just opened needs all leaves, and a request for each small leaf would
/// take ten times as long on a cloud volume. The scan cannot know how much memory it may use, so it
/// reads blocks until it finds that the earlier blocks are being evicted.
pub(super) struct Blocks {
    block_pages: u64,
    /// The requested blocks, as a set and in the order of their requests.
    requested: BitSet,
    order: Vec<u64>,
    evictions: usize,
}

impl Blocks {
    pub fn new(view: View<'_>) -> Self {
        let block_pages = (BLOCK_BYTES / view.page_size as u64).max(1);
        // A damaged meta page can claim far more pages than the file has.
        let pages = view.high.min((view.bytes.len() / view.page_size) as u64);
        let requested = BitSet::new(pages.div_ceil(block_pages));
        Self { block_pages, requested, order: Vec::new(), evictions: 0 }
    }

    /// Returns the pages to request for a leaf that is presumed to have `pages`.
    pub fn around(&mut self, view: View<'_>, pages: Range<u64>) -> Range<u64> {
        let block = pages.start / self.block_pages;
        let is_memory_short = self.evictions * CHECKS_PER_EVICTION > self.order.len();
        if is_memory_short || block >= self.requested.len() || self.requested.get(block) {
            return pages;
        }
        if self.order.len() >= UNCHECKED_BLOCKS {
            // The oldest blocks are evicted first.
            let old = self.order[self.order.len() / 8] * self.block_pages;
            self.evictions += usize::from(!view.is_cached(old..old + self.block_pages));
        }
        self.requested.set(block);
        self.order.push(block);
        block * self.block_pages..pages.end.max((block + 1) * self.block_pages)
    }
}

/// A leaf whose first pages are requested.
struct Begun {
    /// The pages that the leaf is presumed to have.
    pages: Range<u64>,
    cost: u64,
}

/// Keeps the next leaves of a scan requested, in two stages.
///
/// The length of a leaf is unknown in a file that has not been scanned before. So the first stage
/// requests as many pages as an average leaf has. The second stage reads the leaf's header, and
/// requests the remaining pages.
pub(super) struct ReadAhead<'a> {
    view: View<'a>,
    leaves: Leaves<'a>,
    /// Unset for an open database. Its startup has read all leaves, so a leaf is missing from the
    /// page cache only if memory is short.
    blocks: Option<Blocks>,
    /// The leaves in the first stage, and the sum of their costs.
    begun: VecDeque<Begun>,
    begun_cost: u64,
    /// The costs of the leaves that are requested in full, and their sum.
    ready: VecDeque<u64>,
    ready_cost: u64,
    /// The cost of the leaves that the scan has reached.
    visited_cost: u64,
    /// The number of leaves that have passed the second stage, and the number of their pages.
    measured_leaves: u64,
    measured_pages: u64,
}

impl<'a> ReadAhead<'a> {
    /// Prepares for a scan of `leaves`. Nothing is requested yet.
    pub fn new(leaves: Leaves<'a>) -> Self {
        let view = leaves.view;
        Self {
            view,
            blocks: (!view.knows_nodes() && leaves.height > 0).then(|| Blocks::new(view)),
            leaves,
            begun: VecDeque::with_capacity(WINDOW_LEAVES),
            begun_cost: 0,
            ready: VecDeque::with_capacity(WINDOW_LEAVES),
            ready_cost: 0,
            visited_cost: 0,
            measured_leaves: 0,
            measured_pages: 0,
        }
    }

    /// Requests more leaves if few are left. Call this each time before the scan goes on to the
    /// next leaf.
    pub fn advance(&mut self) {
        if self.ready.is_empty() {
            self.refill();
        }
        let cost = self.ready.pop_front().unwrap_or_default();
        self.ready_cost -= cost;
        self.visited_cost += cost;
        self.refill();
    }

    fn refill(&mut self) {
        // A scan can end at any key, so it requests about as much as it has already used.
        let window = (self.visited_cost / 2).clamp(1, WINDOW_BYTES);
        if self.ready_cost <= window / 2 {
            self.begin(window);
            self.complete(window);
            self.begin(window);
        }
    }

    /// Fills the first stage.
    fn begin(&mut self, window: u64) {
        let average = self.measured_pages.checked_div(self.measured_leaves).unwrap_or(1);
        let guess = average.min(PRESUMED_PAGES_MAX);
        let mut blocks = self.blocks.as_mut().filter(|blocks| average < blocks.block_pages / 2);
        let mut requests = Requests::new(self.view);
        while self.begun_cost < window
            && let Some(id) = self.leaves.next()
        {
            let pages = self.view.presumed_pages(id, guess);
            // A gap that is too short for another leaf probably belongs to the previous leaf.
            if let Some(previous) = self.begun.back_mut()
                && !self.view.knows_nodes()
                && (previous.pages.end + 1..previous.pages.end + guess).contains(&id)
            {
                requests.add(previous.pages.end..id);
                previous.pages.end = id;
            }
            let requested = match &mut blocks {
                Some(blocks) => blocks.around(self.view, pages.clone()),
                None => pages.clone(),
            };
            let cost = requests.add(requested).max(LEAF_BYTES_MIN);
            self.begun_cost += cost;
            self.begun.push_back(Begun { pages, cost });
        }
    }

    /// Fills the second stage from the first. Waits for the headers of leaves of unknown length.
    fn complete(&mut self, window: u64) {
        let mut requests = Requests::new(self.view);
        while self.ready_cost < window
            && let Some(Begun { pages, mut cost }) = self.begun.pop_front()
        {
            self.begun_cost -= cost;
            let end = self.view.read_end(pages.start).unwrap_or(pages.end);
            if end > pages.end {
                cost += requests.add(pages.end..end);
            }
            self.measured_leaves += 1;
            self.measured_pages += end - pages.start;
            self.ready_cost += cost;
            self.ready.push_back(cost);
        }
    }
}

/// Starts loading the leaves for the first `keys` in the tree at `root`, up to one window. Returns
/// the number of these keys. Waits once for each level of the tree.
pub(super) fn request_keys(
    view: View<'_>,
    root: Page<'_>,
    keys: &[impl AsRef<[u8]>],
) -> io::Result<usize> {
    let mut parents = vec![root; keys.len()];
    let mut children = Vec::new();
    for _ in 0..MAX_DEPTH {
        let mut requests = Requests::new(view);
        let mut cost = 0;
        children.clear();
        for (parent, key) in parents.iter().zip(keys) {
            if parent.leaf || cost >= WINDOW_BYTES {
                break;
            }
            let id = parent.child(parent.child_index(key.as_ref(), 0)?)?;
            cost += requests.add(view.presumed_pages(id, 1));
            children.push(id);
        }
        drop(requests);
        match children.first() {
            None => break,
            Some(first) if view.page(*first)?.leaf => return Ok(children.len()),
            Some(_) => {
                parents = children.iter().map(|id| view.page(*id)).collect::<io::Result<_>>()?;
            }
        }
    }
    Ok(keys.len())
}
