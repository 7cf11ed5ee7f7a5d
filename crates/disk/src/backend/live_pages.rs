//! Copies only the pages that a root uses. Free pages still contain deleted values, so a copy of
//! the file has zeros in their place.
//!
//! The allocator already knows the pages of each node, so the tree is not walked and no page is read
//! twice. That knowledge is checked: each node's header must agree with it, and the root and each
//! page to which a node points must be known nodes. A complete copy therefore has every page that
//! its root reaches.
//!
//! The unused end of a node is copied as it is. Both etch and bbolt write nodes from zeroed memory.

use std::io;
use std::ops::Range;

use super::meta::NO_FREELIST;
use super::page::{
    BucketRoot, HEADER, IS_BUCKET, Page, View, bucket_place, damaged, u16_at, u64_at,
};
use super::snapshot::Root;
use super::walk::freelist_pages;

/// Fills `buf` with the file's bytes at `offset`, with zeros for the pages that `root` does not use.
/// The bytes must lie between the meta pages and the high-water mark.
pub(super) fn copy(root: &Root, offset: u64, buf: &mut [u8]) -> io::Result<()> {
    let view = root.view().rows_only();
    let heads = &root.census.heads;
    let size = view.page_size as u64;
    let bytes = offset..offset + buf.len() as u64;
    let mut piece = Piece { buf, offset, filled: 0 };
    check_is_node(root, root.meta.root)?;
    let pages = bytes.start.div_ceil(size)..bytes.end.div_ceil(size);
    for id in heads.last_set(pages.start).into_iter().chain(heads.within(pages)) {
        let end = view.presumed_pages(id, 0).end;
        if end * size <= offset {
            continue;
        }
        let page = view.page(id)?;
        piece.append(id * size, page.bytes);
        // Verify after copying, so that corruption that occurs during the copy is detected too.
        if id + page.pages() != end {
            return Err(damaged(id, "its header has the wrong number of pages"));
        }
        if bytes.contains(&(id * size)) || bytes.contains(&(end * size - 1)) {
            view.require.errors(page).next().map_or(Ok(()), Err)?;
            check_children(root, &page)?;
        }
    }
    piece.buf[piece.filled..].fill(0);
    if root.meta.freelist != NO_FREELIST {
        piece.overlay(root.meta.freelist * size, free_list(view, root.meta.freelist)?);
    }
    Ok(())
}

/// A buffer for the file's bytes at `offset`.
struct Piece<'a> {
    buf: &'a mut [u8],
    offset: u64,
    /// The number of bytes at the start of `buf` that have their content.
    filled: usize,
}

impl Piece<'_> {
    /// Copies those `bytes` that belong into this piece. They begin at the file offset `at`.
    /// Returns their place in the buffer.
    fn overlay(&mut self, at: u64, bytes: &[u8]) -> Range<usize> {
        let place = |at: u64| at.saturating_sub(self.offset).min(self.buf.len() as u64) as usize;
        let range = place(at)..place(at + bytes.len() as u64);
        if !range.is_empty() {
            let skipped = self.offset.saturating_sub(at) as usize;
            self.buf[range.clone()].copy_from_slice(&bytes[skipped..][..range.len()]);
        }
        range
    }

    /// Copies the next node, and fills the gap before the node with zeros.
    fn append(&mut self, at: u64, node: &[u8]) {
        let range = self.overlay(at, node);
        self.buf[self.filled.min(range.start)..range.start].fill(0);
        self.filled = range.end;
    }
}

fn check_is_node(root: &Root, id: u64) -> io::Result<()> {
    match root.census.heads.get(id) {
        true => Ok(()),
        false => Err(damaged(id, "the tree points to it, but it is not a node in use")),
    }
}

/// Checks that the copy includes each child of a branch, and the root of each bucket in a leaf.
fn check_children(root: &Root, page: &Page<'_>) -> io::Result<()> {
    for i in 0..page.count {
        if !page.leaf {
            check_is_node(root, page.child(i)?)?;
            continue;
        }
        let entry = page.entry(i)?;
        if entry.flags & IS_BUCKET != 0
            && let (BucketRoot::Tree(id), _) = bucket_place(entry.value, page.id)?
        {
            check_is_node(root, id)?;
        }
    }
    Ok(())
}

/// Returns the pages of the free list that bbolt has stored at page `id`. They contain only page
/// numbers, and bbolt needs them to open the file.
fn free_list(view: View<'_>, id: u64) -> io::Result<&[u8]> {
    let len = freelist_pages(view, id)? as usize * view.page_size;
    let list = view.bytes.get(id as usize * view.page_size..).and_then(|rest| rest.get(..len));
    let list = list.ok_or_else(|| damaged(id, "beyond the end of the file"))?;
    // A count that does not fit into the header is stored before the page numbers.
    let words = match u16_at(list, 10) {
        Some(u16::MAX) => u64_at(list, HEADER).and_then(|count| count.checked_add(1)),
        count => count.map(u64::from),
    };
    if words.is_none_or(|words| words > (len - HEADER) as u64 / 8) {
        return Err(damaged(id, "the free list is longer than its pages"));
    }
    Ok(list)
}
