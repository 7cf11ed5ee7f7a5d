//! Scans every page that is reachable from a root. The scan finds the free pages, and verifies the
//! structure and all checksums. It needs four bits of memory per page.

use std::io;

use super::Bucket;
use super::bit_set::BitSet;
use super::checksum::{Trailer, name_in};
use super::damage::{Damage, Findings};
use super::meta::{Meta, NO_FREELIST};
use super::page::{
    BucketRoot, Entry, IS_BUCKET, MAX_DEPTH, Page, View, bucket_place, damaged, u16_at, u32_at,
    u64_at,
};
use super::read_ahead::{Leaves, ReadAhead};

const FREELIST: u16 = 16;

/// A callback that receives the key and value of each row of the `key` bucket, in order.
pub type KeyRows<'r> = &'r mut dyn FnMut(&[u8], &[u8]);

/// The result of scanning the whole tree.
pub(super) struct Reached {
    /// The pages in use, including meta pages and overflow pages.
    pub used: BitSet,
    /// Pages in use at which a branch or a leaf starts.
    pub heads: BitSet,
    /// Pages in use at which a branch or a leaf ends.
    pub tails: BitSet,
    /// The first pages of the nodes that have no checksums.
    pub bare: BitSet,
    /// The number of keys, excluding the names of buckets.
    pub keys: u64,
    /// See [`Checked::mismatched_child`](super::Checked::mismatched_child).
    pub mismatched_child: Option<u64>,
}

/// Scans all buckets, verifying each page and the order of all keys. If `tolerated` is set, damaged
/// values in the `key` bucket are recorded there instead of failing the scan, and `rows` receives
/// only their first field.
pub(super) fn walk(
    view: View<'_>,
    meta: &Meta,
    tolerated: Option<&Findings>,
    rows: KeyRows<'_>,
) -> io::Result<Reached> {
    let mut walker = Walker {
        view,
        reached: Reached {
            used: BitSet::new(meta.high),
            heads: BitSet::new(meta.high),
            tails: BitSet::new(meta.high),
            bare: BitSet::new(meta.high),
            keys: 0,
            mismatched_child: None,
        },
        tolerated,
        buckets: vec![(meta.root, Nesting { depth: 0, bucket: None })],
        rows,
    };
    walker.reached.used.set(0);
    walker.reached.used.set(1);
    if meta.freelist != NO_FREELIST {
        let pages = freelist_pages(view, meta.freelist)?;
        walker.mark(meta.freelist, pages)?;
    }
    while let Some((root, nesting)) = walker.buckets.pop() {
        walker.tree(root, nesting)?;
    }
    Ok(walker.reached)
}

/// Returns the number of pages that a stored free list occupies. Its content is ignored, because
/// the scan finds the free pages.
pub(super) fn freelist_pages(view: View<'_>, id: u64) -> io::Result<u64> {
    let bytes = view.bytes.get(id as usize * view.page_size..).unwrap_or_default();
    let head = (u64_at(bytes, 0), u16_at(bytes, 8), u32_at(bytes, 12));
    let (Some(own), Some(FREELIST), Some(overflow)) = head else {
        return Err(damaged(id, "not the free list that the meta page names"));
    };
    if own != id || u64::from(overflow) >= view.high - id {
        return Err(damaged(id, "the free list leaves the file"));
    }
    Ok(u64::from(overflow) + 1)
}

struct Walker<'a, 'r> {
    view: View<'a>,
    reached: Reached,
    tolerated: Option<&'a Findings>,
    /// The root pages of the buckets that are still to be walked.
    buckets: Vec<(u64, Nesting)>,
    rows: KeyRows<'r>,
}

/// A bucket's position in the hierarchy of nested buckets.
#[derive(Clone, Copy)]
struct Nesting {
    depth: usize,
    /// Set if this is one of etcd's top-level buckets.
    bucket: Option<Bucket>,
}

/// A page to visit. Its keys must be at least `low` and less than `high`.
struct Step<'a> {
    page: u64,
    depth: usize,
    low: &'a [u8],
    high: Option<&'a [u8]>,
}

impl<'a> Walker<'a, '_> {
    fn mark(&mut self, id: u64, pages: u64) -> io::Result<()> {
        for page in id..id + pages {
            if self.reached.used.get(page) {
                return Err(damaged(page, "used twice"));
            }
            self.reached.used.set(page);
        }
        Ok(())
    }

    /// Visits all pages of one bucket. Uses an explicit stack, so that a corrupt file cannot
    /// overflow the call stack.
    fn tree(&mut self, root: u64, nesting: Nesting) -> io::Result<()> {
        let mut leaf_depth = None;
        let mut ahead = ReadAhead::new(Leaves::after_key(self.view, self.view.page(root)?, &[]));
        let mut steps = vec![Step { page: root, depth: 0, low: &[], high: None }];
        while let Some(step) = steps.pop() {
            let page = self.view.page(step.page)?;
            self.mark(page.id, page.pages())?;
            self.reached.heads.set(page.id);
            self.reached.tails.set(page.id + page.pages() - 1);
            if Trailer::of(&page).is_none() {
                self.reached.bare.set(page.id);
            }
            page.check()?;
            if page.count > 0 {
                let first = page.key(0)?;
                let last = page.key(page.count - 1)?;
                if first < step.low || step.high.is_some_and(|high| last >= high) {
                    return Err(damaged(page.id, "keys outside of the range of its branch"));
                }
            }
            if step.depth > 0 && (page.count == 0 || page.key(0)? != step.low) {
                self.reached.mismatched_child.get_or_insert(page.id);
            }
            if page.leaf {
                if *leaf_depth.get_or_insert(step.depth) != step.depth {
                    return Err(damaged(page.id, "a leaf at another depth than the others"));
                }
                self.leaf(page, nesting)?;
                ahead.advance();
                continue;
            }
            if step.depth >= MAX_DEPTH {
                return Err(damaged(page.id, "branches nested too deep"));
            }
            for i in (0..page.count).rev() {
                let high = if i + 1 < page.count { Some(page.key(i + 1)?) } else { step.high };
                steps.push(Step {
                    page: page.child(i)?,
                    depth: step.depth + 1,
                    low: page.key(i)?,
                    high,
                });
            }
        }
        Ok(())
    }

    fn leaf(&mut self, page: Page<'a>, nesting: Nesting) -> io::Result<()> {
        for i in 0..page.count {
            let entry =
                self.view.require.row(&page, i).or_else(|e| self.tolerate(e, page.entry(i)?))?;
            // Reads skip a row of the wrong kind, so a page of another bucket would seem empty.
            if entry.flags & IS_BUCKET == 0 {
                if nesting.depth == 0 {
                    return Err(damaged(page.id, "a key where a bucket belongs"));
                }
                self.row(entry, nesting);
                continue;
            }
            if nesting.bucket.is_some() {
                return Err(damaged(page.id, "a bucket where a key belongs"));
            }
            if nesting.depth >= MAX_DEPTH {
                return Err(damaged(page.id, "buckets nested too deep"));
            }
            let is_named = |bucket: &Bucket| nesting.depth == 0 && entry.key == bucket.name();
            let bucket = Bucket::ALL.into_iter().find(is_named);
            let inner = Nesting { depth: nesting.depth + 1, bucket };
            match bucket_place(entry.value, page.id)?.0 {
                BucketRoot::Tree(root) => self.buckets.push((root, inner)),
                BucketRoot::Inline(inline) => {
                    inline.check()?;
                    // An inline bucket holds no buckets. Reads would skip a key with that flag, and commits fail on it.
                    for i in 0..inline.count {
                        let entry = inline.entry(i)?;
                        if entry.flags & IS_BUCKET != 0 {
                            return Err(damaged(page.id, "a bucket within an inline bucket"));
                        }
                        self.row(entry, inner);
                    }
                }
            }
        }
        Ok(())
    }

    /// If `error` is a damaged value that the scan tolerates, records it and returns the intact
    /// part of the row. Otherwise returns `error`.
    fn tolerate(&self, error: io::Error, entry: Entry<'a>) -> io::Result<Entry<'a>> {
        let damage = Damage::of(&error).filter(|damage| damage.row.is_some()).cloned();
        let (findings, damage) = self.tolerated.zip(damage).ok_or(error)?;
        findings.add(damage);
        Ok(Entry { value: &entry.value[..name_in(entry.value).end], ..entry })
    }

    fn row(&mut self, entry: Entry<'_>, nesting: Nesting) {
        self.reached.keys += 1;
        if nesting.bucket == Some(Bucket::Key) {
            (self.rows)(entry.key, entry.value);
        }
    }
}
