//! The on-disk format of branch and leaf pages. Every offset and length is bounds-checked before
//! use.

use std::cmp::Ordering;
use std::io;
use std::ops::Range;

use super::checksum::Require;
use super::damage::Damage;
use super::meta::Meta;
use super::space::PageUsage;
use crate::fs::{Mapping, prefetch};

/// Length of a page's header.
pub(super) const HEADER: usize = 16;
/// Length of an element of a branch or a leaf.
pub(super) const ELEMENT: usize = 16;
/// Length of the head of a bucket's value: root page and sequence.
pub(super) const BUCKET_HEAD: usize = 16;
/// The maximum depth of a tree. Valid trees are far shallower, so the limit detects cycles.
pub(super) const MAX_DEPTH: usize = 48;

pub(super) const BRANCH: u16 = 1;
pub(super) const LEAF: u16 = 2;
pub(super) const META: u16 = 4;
/// Flag of a leaf's element whose value is a bucket.
pub(super) const IS_BUCKET: u32 = 1;

/// The error of a damaged page.
#[cold]
pub(super) fn damaged(page: u64, why: &str) -> io::Error {
    Damage { page, why: why.into(), row: None, is_unreadable: false }.into()
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// What a read does if a page is not in the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Paging {
    /// The read requests the page's node from the disk, and waits for it. A plain page fault would
    /// also read up to several megabytes around the page.
    Wait,
    /// The read fails with `WouldBlock`, so that it can be retried on a thread that may block.
    Refuse,
}

/// Read access to the mapped pages of one committed version of the tree.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    map: &'a dyn Mapping,
    /// Where each node begins and ends. Unset unless the file has been scanned.
    nodes: Option<&'a PageUsage>,
    pub paging: Paging,
    pub require: Require,
    /// Whether [`View::page`] checks the checksum of the structure.
    checks_structure: bool,
    pub bytes: &'a [u8],
    pub page_size: usize,
    /// The high-water mark: pages with this ID or higher are not part of the view.
    pub high: u64,
}

impl<'a> View<'a> {
    pub fn new(map: &'a dyn Mapping, meta: &Meta, paging: Paging, is_checked: bool) -> Self {
        let require = match (is_checked, meta.is_sealed) {
            (false, _) => Require::Nothing,
            (true, false) => Require::ValidSums,
            (true, true) => Require::AllSums,
        };
        let page_size = meta.page_size;
        let high = meta.high;
        let bytes = map.bytes();
        Self { map, nodes: None, paging, require, checks_structure: true, bytes, page_size, high }
    }

    /// Returns a view that knows the pages of each node, and so can fetch a node at once. `nodes` is
    /// empty for a file that was opened read-only.
    pub fn with_nodes(self, nodes: &'a PageUsage) -> Self {
        Self { nodes: (nodes.heads.len() > 0).then_some(nodes), ..self }
    }

    /// Returns whether the view knows the length of each node without reading its header.
    pub fn knows_nodes(self) -> bool {
        self.nodes.is_some()
    }

    /// Returns a view that verifies the checksums of rows, but not of the nodes' structure.
    pub fn rows_only(self) -> Self {
        Self { checks_structure: false, ..self }
    }

    fn byte_range(self, pages: Range<u64>) -> Range<usize> {
        let offset = |id: u64| id.min(self.high) as usize * self.page_size;
        offset(pages.start)..offset(pages.end)
    }

    /// Returns whether these pages are in the page cache. This is only a hint.
    #[inline]
    pub fn is_cached(self, pages: Range<u64>) -> bool {
        self.map.is_cached(self.byte_range(pages))
    }

    /// Starts to read these pages from the disk, unless they are cached or this view must not wait.
    #[inline]
    pub fn fetch(self, pages: Range<u64>) {
        if self.paging == Paging::Wait && !self.is_cached(pages.clone()) {
            self.map.fetch(self.byte_range(pages));
        }
    }

    /// Like [`View::fetch`], for the node `id`. If its length is known, a value of several pages
    /// waits for the disk only once.
    #[inline]
    pub fn fetch_node(self, id: u64) {
        if self.paging == Paging::Wait && !self.is_cached(id..id.saturating_add(1)) {
            self.map.fetch(self.byte_range(self.presumed_pages(id, 1)));
        }
    }

    /// Applies the view's [`Paging`] to these pages. Call this before reading them.
    #[inline]
    fn load(self, pages: Range<u64>) -> io::Result<()> {
        match self.paging {
            Paging::Wait => self.fetch(pages),
            Paging::Refuse if self.is_cached(pages) => {}
            Paging::Refuse => return Err(io::ErrorKind::WouldBlock.into()),
        }
        Ok(())
    }

    /// Returns the ID of the page that follows node `id`, if the view knows the node.
    fn known_end(self, id: u64) -> Option<u64> {
        Some(self.nodes.filter(|nodes| nodes.heads.get(id))?.tails.next_set(id)? + 1)
    }

    /// Returns the pages of node `id`, or `guess` pages if the view does not know the node.
    pub fn presumed_pages(self, id: u64, guess: u64) -> Range<u64> {
        let end = self.known_end(id).unwrap_or(id.saturating_add(guess));
        id.min(self.high)..end.min(self.high)
    }

    /// Returns the ID of the page that follows node `id`, which must be below the high-water mark.
    /// If the view does not know the node, this waits for its header.
    pub fn read_end(self, id: u64) -> Option<u64> {
        self.known_end(id).or_else(|| {
            // A header that was requested far ahead may have been evicted again.
            self.fetch(id..id + 1);
            let header = self.bytes.get(self.byte_range(id..id + 1))?;
            Some(id + 1 + u64::from(overflow_of(header, id, self.high).ok()?))
        })
    }

    /// Prefetches the first `len` bytes of page `id` into the CPU cache, if the page exists.
    #[inline]
    pub fn prefetch(self, id: u64, len: usize) {
        let at = (id as usize).saturating_mul(self.page_size);
        prefetch(self.bytes.get(at..at.saturating_add(len)).unwrap_or_default());
    }

    /// The branch or leaf page `id`.
    #[inline]
    pub fn page(self, id: u64) -> io::Result<Page<'a>> {
        if id < 2 || id >= self.high {
            return Err(damaged(id, "outside of the file's pages"));
        }
        match self.paging {
            Paging::Wait => self.fetch_node(id),
            Paging::Refuse => self.load(id..id + 1)?,
        }
        // `high` times the page size was checked to fit when the view was made.
        let rest = self.bytes.get(id as usize * self.page_size..).unwrap_or_default();
        let overflow = overflow_of(rest, id, self.high)?;
        if overflow > 0 {
            self.load(id + 1..id + 1 + u64::from(overflow))?;
        }
        let len = (overflow as usize + 1) * self.page_size;
        let Some(bytes) = rest.get(..len) else {
            return Err(damaged(id, "beyond the end of the file"));
        };
        let page = Page::parse(bytes, id, overflow)?;
        if self.checks_structure {
            self.require.structure(&page)?;
        }
        Ok(page)
    }
}

/// Returns the number of overflow pages of node `id`, whose data starts at `bytes`. Fails unless
/// the node ends before page `end`.
#[inline]
pub(super) fn overflow_of(bytes: &[u8], id: u64, end: u64) -> io::Result<u32> {
    let (Some(own), Some(overflow)) = (u64_at(bytes, 0), u32_at(bytes, 12)) else {
        return Err(damaged(id, "beyond the end of the file"));
    };
    if own != id {
        return Err(damaged(id, "its header names another page"));
    }
    if u64::from(overflow) >= end - id {
        return Err(damaged(id, "its overflow leaves the file"));
    }
    Ok(overflow)
}

/// A branch or a leaf.
#[derive(Clone, Copy)]
pub(super) struct Page<'a> {
    pub bytes: &'a [u8],
    pub id: u64,
    pub overflow: u32,
    pub leaf: bool,
    pub is_inline: bool,
    pub count: usize,
}

/// An element of a leaf.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub flags: u32,
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// The key followed by the value, as one slice.
    pub bytes: &'a [u8],
}

impl<'a> Page<'a> {
    #[inline]
    pub fn parse(bytes: &'a [u8], id: u64, overflow: u32) -> io::Result<Self> {
        let leaf = match u16::from_le_bytes([bytes[8], bytes[9]]) {
            LEAF => true,
            BRANCH => false,
            _ => return Err(damaged(id, "neither a branch nor a leaf")),
        };
        let count = usize::from(u16::from_le_bytes([bytes[10], bytes[11]]));
        if HEADER + count * ELEMENT > bytes.len() {
            return Err(damaged(id, "more elements than fit"));
        }
        if !leaf && count == 0 {
            return Err(damaged(id, "a branch without children"));
        }
        Ok(Self { bytes, id, overflow, leaf, is_inline: false, count })
    }

    /// Parses the page embedded in an inline bucket's value. `owner` is the page that holds the
    /// value.
    pub fn inline(bytes: &'a [u8], owner: u64) -> io::Result<Self> {
        if bytes.len() < HEADER {
            return Err(damaged(owner, "an inline bucket is cut short"));
        }
        let page = Self::parse(bytes, owner, 0)?;
        if !page.leaf {
            return Err(damaged(owner, "an inline bucket is not a leaf"));
        }
        Ok(Self { is_inline: true, ..page })
    }

    /// Returns the bytes of the page header and the element table, without keys and values.
    pub fn table(&self) -> &'a [u8] {
        &self.bytes[..HEADER + self.count * ELEMENT]
    }

    /// The number of bytes up to the end of the last element's data.
    pub fn used(&self) -> io::Result<usize> {
        let Some(i) = self.count.checked_sub(1) else { return Ok(HEADER) };
        let last = if self.leaf { self.entry(i)?.bytes } else { self.key(i)? };
        Ok(last.as_ptr_range().end.addr() - self.bytes.as_ptr().addr())
    }

    /// Returns the number of pages that the node occupies, including overflow pages.
    pub fn pages(&self) -> u64 {
        u64::from(self.overflow) + 1
    }

    #[inline]
    fn element(&self, i: usize) -> io::Result<&'a [u8; ELEMENT]> {
        let at = HEADER + i * ELEMENT;
        match self.bytes.get(at..).and_then(|b| b.first_chunk()) {
            Some(element) if i < self.count => Ok(element),
            _ => Err(damaged(self.id, "an element outside of the page")),
        }
    }

    #[inline]
    fn data(&self, i: usize, pos: u32, len: usize) -> io::Result<&'a [u8]> {
        let start = HEADER + i * ELEMENT + pos as usize;
        match self.bytes.get(start..start + len) {
            Some(data) => Ok(data),
            None => Err(damaged(self.id, "a key or a value outside of the page")),
        }
    }

    /// Prefetches element `i`, but not its key, into the CPU cache.
    #[inline]
    pub fn prefetch_element(&self, i: usize) {
        let at = HEADER + i * ELEMENT;
        prefetch(self.bytes.get(at..at + ELEMENT).unwrap_or_default());
    }

    /// The key of element `i`.
    #[inline]
    pub fn key(&self, i: usize) -> io::Result<&'a [u8]> {
        let e = self.element(i)?;
        let (pos, len) =
            if self.leaf { (word(e, 4), word(e, 8)) } else { (word(e, 0), word(e, 4)) };
        self.data(i, pos, len as usize)
    }

    /// Element `i` of a leaf, without a check of its checksum: see [`Require::row`].
    #[inline]
    pub fn entry(&self, i: usize) -> io::Result<Entry<'a>> {
        let e = self.element(i)?;
        let flags = word(e, 0);
        let pos = word(e, 4);
        let key_len = word(e, 8);
        let value_len = word(e, 12);
        let bytes = self.data(i, pos, key_len as usize + value_len as usize)?;
        let (key, value) = bytes.split_at(key_len as usize);
        Ok(Entry { flags, key, value, bytes })
    }

    /// The page that element `i` of a branch leads to.
    #[inline]
    pub fn child(&self, i: usize) -> io::Result<u64> {
        let e = self.element(i)?;
        Ok(u64::from_le_bytes([e[8], e[9], e[10], e[11], e[12], e[13], e[14], e[15]]))
    }

    /// Returns the index of the first element at or after `from` whose key is at least `key`, and
    /// whether the match is exact.
    #[inline]
    pub fn search(&self, key: &[u8], from: usize) -> io::Result<(usize, bool)> {
        let mut low = from;
        let mut high = self.count;
        while low < high {
            let mid = low + (high - low) / 2;
            match compare(self.key(mid)?, key) {
                Ordering::Less => low = mid + 1,
                Ordering::Equal => return Ok((mid, true)),
                Ordering::Greater => high = mid,
            }
        }
        Ok((low, false))
    }

    /// The child of a branch under which `key` belongs.
    #[inline]
    pub fn child_index(&self, key: &[u8], from: usize) -> io::Result<usize> {
        let (at, exact) = self.search(key, from)?;
        Ok(if exact { at } else { at.saturating_sub(1).max(from) })
    }

    /// Validates what [`Page::key`] does not: that the keys are sorted, not empty, and outside the
    /// element table.
    pub fn check(&self) -> io::Result<()> {
        let mut last: &[u8] = &[];
        for i in 0..self.count {
            let key = if self.leaf { self.entry(i)?.key } else { self.key(i)? };
            let pos = word(self.element(i)?, if self.leaf { 4 } else { 0 }) as usize;
            if pos < (self.count - i) * ELEMENT {
                return Err(damaged(self.id, "a key inside the table of elements"));
            }
            if key <= last {
                return Err(damaged(self.id, "keys out of order"));
            }
            last = key;
        }
        Ok(())
    }
}

/// Compares two keys lexicographically, eight bytes at a time. Revision keys nearly always differ
/// in their first 16 bytes, so two integer comparisons replace a call to `memcmp`.
#[inline]
pub(super) fn compare(a: &[u8], b: &[u8]) -> Ordering {
    let mut a = a;
    let mut b = b;
    while let (Some((x, rest_a)), Some((y, rest_b))) =
        (a.split_first_chunk(), b.split_first_chunk())
    {
        match u64::from_be_bytes(*x).cmp(&u64::from_be_bytes(*y)) {
            Ordering::Equal => (a, b) = (rest_a, rest_b),
            unequal => return unequal,
        }
    }
    a.cmp(b)
}

#[inline]
fn word(element: &[u8; ELEMENT], at: usize) -> u32 {
    u32::from_le_bytes([element[at], element[at + 1], element[at + 2], element[at + 3]])
}

/// Appends a page to `out`: header, elements, data; `items` are (flags or child, key, value).
pub(super) fn write<'a, I>(out: &mut Vec<u8>, id: u64, leaf: bool, overflow: u32, items: I)
where
    I: ExactSizeIterator<Item = (u64, &'a [u8], &'a [u8])> + Clone,
{
    let count = items.len();
    let mut head = [0; HEADER];
    head[..8].copy_from_slice(&id.to_le_bytes());
    head[8..10].copy_from_slice(&(if leaf { LEAF } else { BRANCH }).to_le_bytes());
    head[10..12].copy_from_slice(&(count as u16).to_le_bytes());
    head[12..].copy_from_slice(&overflow.to_le_bytes());
    out.extend_from_slice(&head);
    let mut pos = (count * ELEMENT) as u32;
    for (word, key, value) in items.clone() {
        let mut e = [0; ELEMENT];
        if leaf {
            e[..4].copy_from_slice(&(word as u32).to_le_bytes());
            e[4..8].copy_from_slice(&pos.to_le_bytes());
            e[8..12].copy_from_slice(&(key.len() as u32).to_le_bytes());
            e[12..].copy_from_slice(&(value.len() as u32).to_le_bytes());
        } else {
            e[..4].copy_from_slice(&pos.to_le_bytes());
            e[4..8].copy_from_slice(&(key.len() as u32).to_le_bytes());
            e[8..].copy_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&e);
        // `pos` is relative to its own element. It fits into 32 bits, because the commit limits the
        // size of values, and a node holds only one huge value.
        pos = pos.wrapping_add((key.len() + value.len()) as u32).wrapping_sub(ELEMENT as u32);
    }
    for (_, key, value) in items {
        out.extend_from_slice(key);
        out.extend_from_slice(value);
    }
}

/// The location of a bucket's content.
#[derive(Clone, Copy)]
pub(super) enum BucketRoot<'a> {
    /// The bucket has its own tree, rooted at this page.
    Tree(u64),
    /// The bucket is a single leaf, embedded in its value in the parent bucket.
    Inline(Page<'a>),
}

/// Parses a bucket's value, which is stored in page `owner`. Returns the bucket's root and its
/// sequence number.
pub(super) fn bucket_place<'a>(value: &'a [u8], owner: u64) -> io::Result<(BucketRoot<'a>, u64)> {
    let (Some(root), Some(sequence)) = (u64_at(value, 0), u64_at(value, 8)) else {
        return Err(damaged(owner, "a bucket's value is cut short"));
    };
    if root != 0 {
        return Ok((BucketRoot::Tree(root), sequence));
    }
    Ok((BucketRoot::Inline(Page::inline(&value[BUCKET_HEAD..], owner)?), sequence))
}

#[cfg(test)]
mod tests {
    use super::compare;

    #[test]
    fn keys_are_ordered_as_slices_are() {
        let whole: Vec<u8> = (0..20).map(|n| n * 13).collect();
        for long in 0..=whole.len() {
            for short in 0..=whole.len() {
                for at in 0..short {
                    for to in [0, 7, 255] {
                        let mut other = whole[..short].to_vec();
                        other[at] = to;
                        let a = &whole[..long];
                        let b = &other[..];
                        assert_eq!(compare(a, b), a.cmp(b), "{a:?} {b:?}");
                    }
                }
            }
        }
    }
}
