//! Shrinks the file while the server runs, by moving live pages from its end to earlier free pages
//! and then truncating it.

use std::io;

use super::bolt::Writer;
use super::commit::BucketOps;
use super::page::{BucketRoot, IS_BUCKET, MAX_DEPTH, Page, View, bucket_place, damaged};
use super::snapshot::Root;
use super::tree::{Action, Op};

/// With at most this many free pages, only a small file is worth shrinking, and only as long as its
/// last node fits into a free run.
const FEW: u64 = 64;
/// The minimum truncation between two steps of a defragmentation. A truncation is a file system
/// transaction, and with online discard it stalls all syncs for tens of milliseconds.
pub const CUT: u64 = 16 << 20;
/// How many large nodes at the end of the file a step may skip because they fit into no earlier
/// free run.
const PASSED_OVER: u32 = 64;
/// A step moves a node of up to this many pages even if it fits nowhere earlier, which merges
/// the free runs around it. A larger node would use up each step, so the pages before it move first.
const FORCED_PAGES_MAX: u64 = 32;

impl Writer {
    /// Selects about `pages` pages at the end of the file, adds their moves to `work`, and returns
    /// their number.
    pub fn plan_moves<'a>(
        &self,
        base: &'a Root,
        work: &mut Vec<BucketOps<'a>>,
        pages: u64,
    ) -> io::Result<u64> {
        let high = self.space.high();
        let free = self.space.free_pages();
        // Moving a page also rewrites its ancestors, so leave free pages for them.
        let mut budget = if free <= self.space.settled_share() { 0 } else { pages.min(free / 4) };
        let view = base.view();
        let mut before = high;
        let mut moved = 0;
        let mut passed_over = 0;
        let mut room = 0;
        while budget > 0 && passed_over < PASSED_OVER {
            let Some(head) = self.space.last_head(before) else { break };
            if self.space.first_free().is_none_or(|low| low > head) {
                break;
            }
            before = head;
            let page = view.page(head)?;
            if page.pages() > if free > FEW { FORCED_PAGES_MAX } else { 1 } {
                match self.space.run_from(room, page.pages()).filter(|run| *run < head) {
                    // Reserve this run, so that the next large node looks for a different one.
                    Some(run) => room = run + page.pages(),
                    None if free <= FEW => break,
                    None => {
                        passed_over += 1;
                        continue;
                    }
                }
            }
            // Pages of nested buckets cannot be moved, so the file cannot shrink past such a page.
            let Some(path) = owner(view, base.meta.root, &page)? else { break };
            add_move(work, path.bucket, path.key);
            moved += page.pages();
            budget = budget.saturating_sub(page.pages());
        }
        for bucket in work.iter_mut() {
            bucket.ops.sort_by(|a, b| a.key.cmp(b.key));
        }
        work.sort_by_key(|bucket| bucket.name);
        Ok(moved)
    }

    /// Truncates the file to the size that the live snapshots need, if that frees at least `least`
    /// bytes.
    pub fn cut(&mut self, least: u64) -> io::Result<()> {
        let (_, high) = self.readers();
        let need = high.max(self.space.high()) * self.page_size as u64;
        if need + least <= self.file_len {
            self.file.set_len(need)?;
            self.file_len = need;
        }
        Ok(())
    }

    /// Truncates unused space at the end of the file after a commit, leaving one growth step.
    pub fn cut_spare(&mut self) {
        let (_, high) = self.readers();
        let need = high.max(self.space.high()) * self.page_size as u64 + self.grow;
        // A file that stays too long is harmless, and the next commit tries again.
        if need + self.grow <= self.file_len && self.file.set_len(need).is_ok() {
            self.file_len = need;
        }
    }
}

impl super::space::Space {
    /// Returns the number of unused pages up to which the file counts as fully shrunk: 2% of its
    /// pages, but at least `FEW`. For a small file, the number is a quarter of its pages.
    pub fn settled_share(&self) -> u64 {
        FEW.min(self.high() / 4).max(self.high() / 50)
    }

    /// Returns the page before which a step must place all nodes, if few pages are free.
    /// Each such step then shortens the file, so the steps come to an end.
    pub fn move_limit(&self) -> Option<u64> {
        self.last_head(self.high()).filter(|_| self.free_pages() <= FEW)
    }
}

pub(super) fn add_move<'a>(work: &mut Vec<BucketOps<'a>>, name: &'a [u8], key: &'a [u8]) {
    let op = Op { key, act: Action::Move };
    match work.iter_mut().find(|bucket| bucket.name == name) {
        Some(bucket) => bucket.ops.push(op),
        None => work.push(BucketOps { name, ops: vec![op] }),
    }
}

/// Describes how to reach a page from the root of the tree.
pub(super) struct Path<'a> {
    /// The name of the top-level bucket that contains the page.
    pub bucket: &'a [u8],
    /// A key whose lookup passes through the page.
    pub key: &'a [u8],
    /// The page's parent branch in the bucket's tree.
    pub parent: Option<Page<'a>>,
}

/// Finds the bucket and key that lead to `page`. Returns `None` if the page is in a nested bucket.
pub(super) fn owner<'a>(
    view: View<'a>,
    root: u64,
    page: &Page<'a>,
) -> io::Result<Option<Path<'a>>> {
    let key = if page.count > 0 { page.key(0)? } else { &[] };
    // Skip structure checksums here, because the move verifies the nodes that it rewrites.
    let view = view.rows_only();
    let mut leaves = vec![(root, 0)];
    while let Some((id, depth)) = leaves.pop() {
        let top = view.page(id)?;
        if id == page.id {
            return first_bucket(view, top);
        }
        if !top.leaf {
            if depth >= MAX_DEPTH {
                return Err(damaged(id, "branches nested too deep"));
            }
            for i in 0..top.count {
                leaves.push((top.child(i)?, depth + 1));
            }
            continue;
        }
        for i in 0..top.count {
            let entry = top.entry(i)?;
            if entry.flags & IS_BUCKET == 0 {
                continue;
            }
            if let (BucketRoot::Tree(tree), _) = bucket_place(entry.value, id)?
                && let Some(path) =
                    follow(view, tree, Path { bucket: entry.key, key, parent: None }, page.id)?
            {
                return Ok(Some(path));
            }
        }
    }
    Ok(None)
}

/// Returns the path for a page of the root bucket's own tree. The path names the first bucket
/// stored under that page, because rewriting the bucket also rewrites the page.
fn first_bucket<'a>(view: View<'a>, mut page: Page<'a>) -> io::Result<Option<Path<'a>>> {
    for _ in 0..MAX_DEPTH {
        if page.leaf {
            if page.count == 0 {
                return Ok(None);
            }
            let entry = page.entry(0)?;
            return Ok((entry.flags & IS_BUCKET != 0).then_some(Path {
                bucket: entry.key,
                key: &[],
                parent: None,
            }));
        }
        page = view.page(page.child(0)?)?;
    }
    Err(damaged(page.id, "branches nested too deep"))
}

/// Descends from page `id` towards `path.key`. Returns the path if the descent reaches page
/// `wanted`.
fn follow<'a>(
    view: View<'a>,
    mut id: u64,
    mut path: Path<'a>,
    wanted: u64,
) -> io::Result<Option<Path<'a>>> {
    for _ in 0..MAX_DEPTH {
        if id == wanted {
            return Ok(Some(path));
        }
        let page = view.page(id)?;
        if page.leaf {
            return Ok(None);
        }
        id = page.child(page.child_index(path.key, 0)?)?;
        path.parent = Some(page);
    }
    Err(damaged(id, "branches nested too deep"))
}
