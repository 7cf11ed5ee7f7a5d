//! Read access to the database through immutable snapshots.

use std::io;
use std::sync::Arc;

use super::Bucket;
use super::cursor::{Cursor, Position};
use super::damage::{Damage, Findings};
use super::many::{self, AT_ONCE};
use super::meta::Meta;
use super::page::{
    BUCKET_HEAD, BucketRoot, IS_BUCKET, MAX_DEPTH, Page, Paging, View, bucket_place, damaged,
};
use super::read_ahead::{Leaves, request_keys};
use super::space::PageUsage;
use super::walk;
use crate::fs::{File, Mapping};

/// The per-file state that all roots of a database file share.
pub(super) struct SharedFile {
    /// A weak reference, so that snapshots do not keep the file locked after the backend is
    /// dropped.
    pub file: std::sync::Weak<dyn File>,
    pub findings: Findings,
    is_checked: bool,
}

impl SharedFile {
    pub fn new(file: &Arc<dyn File>, is_checked: bool) -> Arc<Self> {
        Arc::new(Self { file: Arc::downgrade(file), findings: Findings::default(), is_checked })
    }
}

/// One committed version of the whole tree. It is cheap to clone.
///
/// The alignment gives the reference count of an `Arc<Root>` its own cache lines.
#[derive(Clone)]
#[repr(align(128))]
pub(super) struct Root {
    map: Arc<dyn Mapping>,
    pub meta: Meta,
    /// Where each bucket of [`Bucket::ALL`] starts.
    buckets: [Start; Bucket::ALL.len()],
    pub shared: Arc<SharedFile>,
    /// The page usage of this root. Empty if the file was opened read-only.
    pub census: Arc<PageUsage>,
}

/// The location of a bucket's root: a page, or the row that holds an inline bucket.
#[derive(Clone, Copy)]
enum Start {
    Missing,
    Page(u64),
    Inline { owner: u64, row: usize },
}

impl Root {
    /// Creates the committed version of the tree that `meta` describes, and looks up where each bucket starts in `map`.
    pub fn new(
        shared: Arc<SharedFile>,
        map: Arc<dyn Mapping>,
        meta: Meta,
        census: PageUsage,
    ) -> io::Result<Self> {
        let census = Arc::new(census);
        let mut root =
            Self { map, meta, buckets: [Start::Missing; Bucket::ALL.len()], shared, census };
        let view = root.view();
        let mut buckets = root.buckets;
        for (start, bucket) in buckets.iter_mut().zip(Bucket::ALL) {
            let Some((page, i)) = find(view, meta.root, bucket.name())? else { continue };
            let entry = view.require.row(&page, i)?;
            if entry.flags & IS_BUCKET == 0 {
                return Err(damaged(page.id, "a key where a bucket belongs"));
            }
            *start = match bucket_place(entry.value, page.id)?.0 {
                BucketRoot::Tree(id) => Start::Page(id),
                BucketRoot::Inline(_) => Start::Inline { owner: page.id, row: i },
            };
        }
        root.buckets = buckets;
        Ok(root)
    }

    pub fn view(&self) -> View<'_> {
        View::new(&*self.map, &self.meta, Paging::Wait, self.shared.is_checked)
            .with_nodes(&self.census)
    }

    pub fn map(&self) -> &Arc<dyn Mapping> {
        &self.map
    }

    /// The root page of a bucket; `None` if the file has no such bucket.
    #[inline]
    pub fn start<'v>(&self, view: View<'v>, bucket: Bucket) -> io::Result<Option<Page<'v>>> {
        match self.buckets[bucket as usize] {
            Start::Missing => Ok(None),
            Start::Page(id) => Ok(Some(view.page(id)?)),
            Start::Inline { owner, row } => {
                let entry = view.require.row(&view.page(owner)?, row)?;
                let bytes = entry.value.get(BUCKET_HEAD..).unwrap_or_default();
                Ok(Some(Page::inline(bytes, owner)?))
            }
        }
    }
}

/// The leaf and the element that hold `key` in the tree at `root`.
pub(super) fn find<'a>(
    view: View<'a>,
    root: u64,
    key: &[u8],
) -> io::Result<Option<(Page<'a>, usize)>> {
    find_below(view, view.page(root)?, key)
}

#[inline]
pub(super) fn find_below<'a>(
    view: View<'a>,
    mut page: Page<'a>,
    key: &[u8],
) -> io::Result<Option<(Page<'a>, usize)>> {
    for _ in 0..MAX_DEPTH {
        if page.leaf {
            let (i, found) = page.search(key, 0)?;
            return Ok(found.then_some((page, i)));
        }
        page = view.page(page.child(page.child_index(key, 0)?)?)?;
    }
    Err(damaged(page.id, "branches nested too deep"))
}

fn bucket_names_below(
    view: View<'_>,
    page: u64,
    depth: usize,
    names: &mut Vec<Vec<u8>>,
) -> io::Result<()> {
    let page = view.page(page)?;
    if depth == 0 {
        return Err(damaged(page.id, "branches nested too deep"));
    }
    for i in 0..page.count {
        if !page.leaf {
            bucket_names_below(view, page.child(i)?, depth - 1, names)?;
            continue;
        }
        let entry = view.require.row(&page, i)?;
        if entry.flags & IS_BUCKET != 0 {
            names.push(entry.key.to_vec());
        }
    }
    Ok(())
}

/// Statistics from [`Snapshot::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checked {
    /// The number of keys, excluding the names of buckets.
    pub keys: u64,
    /// The total size in bytes of the pages in use.
    pub in_use: u64,
    /// The number of branch and leaf nodes.
    pub nodes: u64,
    /// The number of nodes without checksums.
    pub bare_nodes: u64,
    /// The first node that does not begin with the key that its branch has for it. Such a tree can be
    /// read, but no commit of etch or bbolt writes one.
    pub mismatched_child: Option<u64>,
}

/// A consistent read-only view of one commit. Its pages are not reused until the last clone is
/// dropped, so a long-lived snapshot makes the file grow. It is cheap to clone, and can be read
/// from many threads.
#[derive(Clone)]
pub struct Snapshot {
    pub(super) root: Arc<Root>,
    paging: Paging,
}

impl Snapshot {
    pub(super) fn new(root: Arc<Root>) -> Self {
        Self { root, paging: Paging::Wait }
    }

    /// Sets how lookups and cursors handle uncached pages. The default is [`Paging::Wait`].
    pub fn set_paging(&mut self, paging: Paging) {
        self.paging = paging;
    }

    /// Returns how lookups and cursors handle uncached pages.
    pub fn paging(&self) -> Paging {
        self.paging
    }

    /// Passes the current time to the file's mapping. Call this about once a second, so that
    /// evictions from the page cache are noticed.
    pub fn set_time(&self, now_s: u64) {
        self.root.map.set_time(now_s);
    }

    fn view(&self) -> View<'_> {
        View::new(&*self.root.map, &self.root.meta, self.paging, self.root.shared.is_checked)
            .with_nodes(&self.root.census)
    }

    pub(super) fn findings(&self) -> &Findings {
        &self.root.shared.findings
    }

    /// Records damage that only the caller can detect, such as a missing row, and returns it as an
    /// error.
    pub fn report(&self, damage: Damage) -> io::Error {
        self.findings().add(damage.clone());
        damage.into()
    }

    /// Starts loading about `bytes` of a bucket into the page cache, beginning at `key`, for a
    /// cursor that is created later. A cursor reads ahead by itself only while it moves.
    pub fn read_ahead(&self, bucket: Bucket, key: &[u8], bytes: usize) -> io::Result<()> {
        let view = self.view().rows_only();
        let Some(start) = self.start(view, bucket)? else { return Ok(()) };
        Leaves::after_key(view, start, key).request(bytes);
        Ok(())
    }

    /// Starts loading the rows of `keys` into the page cache, for lookups in that order. Returns how
    /// many of the first keys it has covered, which is at least one unless `keys` is empty.
    pub fn read_ahead_keys(&self, bucket: Bucket, keys: &[impl AsRef<[u8]>]) -> usize {
        let view = self.view().rows_only();
        match self.root.start(view, bucket) {
            // The lookups report any damage.
            Ok(Some(start)) => request_keys(view, start, keys).unwrap_or(keys.len()),
            _ => keys.len(),
        }
    }

    #[inline]
    fn start<'v>(&self, view: View<'v>, bucket: Bucket) -> io::Result<Option<Page<'v>>> {
        self.findings().note(self.root.start(view, bucket))
    }

    /// Returns the view for the first attempt at a lookup, which skips structure checksums in the
    /// `key` bucket.
    ///
    /// A revision never changes, so a row with the right key and a valid checksum is correct
    /// however it was reached. A miss must be confirmed with all checks.
    fn lookup_view(&self, bucket: Bucket) -> View<'_> {
        let view = self.view();
        if bucket == Bucket::Key { view.rows_only() } else { view }
    }

    #[inline]
    fn lookup<'v>(
        &self,
        view: View<'v>,
        bucket: Bucket,
        key: &[u8],
    ) -> io::Result<Option<&'v [u8]>> {
        let Some(start) = self.root.start(view, bucket)? else { return Ok(None) };
        let Some((page, i)) = find_below(view, start, key)? else { return Ok(None) };
        let entry = view.require.row(&page, i)?;
        Ok((entry.flags & IS_BUCKET == 0).then_some(entry.value))
    }

    /// Repeats a lookup with all checksums verified if `attempt` missed or found damage. This
    /// attributes any damage to the right node.
    #[inline]
    fn confirm<'s>(
        &'s self,
        attempt: io::Result<Option<&'s [u8]>>,
        bucket: Bucket,
        key: &[u8],
    ) -> io::Result<Option<&'s [u8]>> {
        match &attempt {
            Ok(Some(_)) => attempt,
            Err(error) if Damage::of(error).is_none() => attempt,
            _ => self.findings().note(self.lookup(self.view(), bucket, key)),
        }
    }

    /// Returns the value of `key`. As in all reads, [`Damage`] is recorded and returned as an
    /// error.
    pub fn get(&self, bucket: Bucket, key: &[u8]) -> io::Result<Option<&[u8]>> {
        self.confirm(self.lookup(self.lookup_view(bucket), bucket, key), bucket, key)
    }

    /// The values of at most [`AT_ONCE`] keys, in their order. For keys that lie far apart this is faster than as many
    /// calls of [`Snapshot::get`].
    pub fn get_many(
        &self,
        bucket: Bucket,
        keys: &[impl AsRef<[u8]>],
    ) -> io::Result<[Option<&[u8]>; AT_ONCE]> {
        let view = self.lookup_view(bucket);
        let Some(start) = self.start(view, bucket)? else { return Ok([None; AT_ONCE]) };
        let mut values = match many::values(view, start, keys) {
            Err(error) if Damage::of(&error).is_some() => [None; AT_ONCE],
            values => values?,
        };
        for (value, key) in values.iter_mut().zip(keys) {
            *value = self.confirm(Ok(*value), bucket, key.as_ref())?;
        }
        Ok(values)
    }

    /// Returns a reader that is optimized for looking up revisions that are close together.
    pub fn revisions(&self) -> io::Result<Revisions<'_>> {
        let view = self.lookup_view(Bucket::Key);
        Ok(Revisions {
            snapshot: self,
            position: Position::new(view, self.start(view, Bucket::Key)?),
        })
    }

    /// A cursor before the first key of a bucket.
    pub fn cursor(&self, bucket: Bucket) -> io::Result<Cursor<'_>> {
        let view = self.view();
        Ok(Cursor::new(Position::new(view, self.start(view, bucket)?), self.findings()))
    }

    /// The names of all buckets in the file in order, including unknown ones.
    pub fn bucket_names(&self) -> io::Result<Vec<Vec<u8>>> {
        let view = self.view();
        let mut names = Vec::new();
        self.findings().note(bucket_names_below(
            view,
            self.root.meta.root,
            MAX_DEPTH,
            &mut names,
        ))?;
        Ok(names)
    }

    /// A cursor before the first key of the bucket with this name; `None` if there is no such bucket.
    pub fn cursor_of(&self, name: &[u8]) -> io::Result<Option<Cursor<'_>>> {
        let position = self.findings().note(self.position_in(name))?;
        Ok(position.map(|position| Cursor::new(position, self.findings())))
    }

    fn position_in(&self, name: &[u8]) -> io::Result<Option<Position<'_>>> {
        let view = self.view();
        let Some((page, i)) = find(view, self.root.meta.root, name)? else { return Ok(None) };
        let entry = view.require.row(&page, i)?;
        if entry.flags & IS_BUCKET == 0 {
            return Ok(None);
        }
        let start = match bucket_place(entry.value, page.id)?.0 {
            BucketRoot::Tree(id) => view.page(id)?,
            BucketRoot::Inline(_) => Page::inline(&entry.value[BUCKET_HEAD..], page.id)?,
        };
        Ok(Some(Position::new(view, Some(start))))
    }

    /// Returns the stamp, unless another program has made the last commit.
    pub fn stamp(&self) -> Option<super::Stamp> {
        self.root.meta.stamp
    }

    /// Returns the size of the database in bytes, including free pages, as etcd reports it.
    pub fn size(&self) -> u64 {
        self.root.meta.len()
    }

    /// Returns [`Snapshot::size`] without the free pages.
    pub fn size_in_use(&self) -> u64 {
        self.size() - self.root.census.free * self.root.meta.page_size as u64
    }

    /// Verifies the whole snapshot: no page is used twice, keys are sorted, offsets are in bounds,
    /// and checksums match. Returns the first damage found as an error.
    pub fn check(&self) -> io::Result<Checked> {
        let reached = walk::walk(self.view(), &self.root.meta, None, &mut |_, _| {});
        let reached = self.findings().note(reached)?;
        let in_use = reached.used.ones() * self.root.meta.page_size as u64;
        let nodes = reached.heads.ones();
        let bare_nodes = reached.bare.ones();
        Ok(Checked {
            keys: reached.keys,
            in_use,
            nodes,
            bare_nodes,
            mismatched_child: reached.mismatched_child,
        })
    }

    /// Returns the page of a leaf that has a wanted key. This searches the whole file, including the
    /// pages that the tree does not reach. The file must be from `open_read_only`, whose mapping ends
    /// with the file.
    pub fn find_in_any_leaf(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<u64> {
        let mut view = self.view();
        view.high = (view.bytes.len() / view.page_size) as u64;
        let has_key = |page: Page<'_>| {
            page.leaf && (0..page.count).any(|i| page.key(i).is_ok_and(&is_wanted))
        };
        const STEP_PAGES: u64 = 256;
        (0..view.high).find(|id| {
            if id.is_multiple_of(STEP_PAGES) {
                view.fetch(*id..id + 2 * STEP_PAGES);
            }
            view.page(*id).is_ok_and(has_key)
        })
    }
}

/// Looks up revisions as [`Cursor::get`] does, but verifies only the checksums of the rows that it
/// finds.
pub struct Revisions<'s> {
    snapshot: &'s Snapshot,
    position: Position<'s>,
}

impl<'s> Revisions<'s> {
    /// The value of a key of the bucket `key`.
    pub fn get(&mut self, key: &[u8]) -> io::Result<Option<&'s [u8]>> {
        self.snapshot.confirm(self.position.get(key), Bucket::Key, key)
    }
}
