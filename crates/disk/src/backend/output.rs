//! Serializes the pages of a commit, and writes adjacent pages with a single system call.

use std::io;

use super::checksum::{SUM, TRAILER, write_trailer};
use super::page::{self, ELEMENT, HEADER};
use super::space::Space;
use crate::fs::File;

/// The buffer is written out when it reaches this size, so that it stays in the CPU cache. The size
/// also limits the folios in which the kernel caches the file: a later write of one page marks its
/// whole folio as dirty.
const FLUSH: usize = 128 << 10;
/// The size of an empty node.
pub(super) const OVERHEAD: usize = HEADER + TRAILER;

/// An element of a node that is being written. `word` holds the flags in a leaf, and the child's
/// page ID in a branch.
#[derive(Clone, Copy)]
pub(super) struct Item<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub word: u64,
    /// The checksum of a row that is copied from another node.
    pub sum: Option<u32>,
}

impl<'a> Item<'a> {
    /// Creates a branch element that points to `page`.
    pub fn child(key: &'a [u8], page: u64) -> Self {
        Self { key, value: &[], word: page, sum: None }
    }

    #[inline]
    pub fn size(&self, leaf: bool) -> usize {
        ELEMENT + self.key.len() + self.value.len() + if leaf { SUM } else { 0 }
    }
}

/// The bytes that a node with these items uses.
pub(super) fn node_size(leaf: bool, items: &[Item<'_>]) -> usize {
    OVERHEAD + items.iter().map(|item| item.size(leaf)).sum::<usize>()
}

/// A buffered writer for the pages of one commit.
pub(super) struct Output<'w> {
    pub space: &'w mut Space,
    pub page_size: usize,
    file: &'w dyn File,
    /// The length of the database file in bytes. `grow` is the number of extra bytes allocated when the file must grow.
    pub file_len: u64,
    grow: u64,
    buf: &'w mut Vec<u8>,
    /// The file offset of the start of `buf`. `next` is the offset just past its end, so
    /// `start + buf.len() == next` unless `buf` is empty.
    start: u64,
    next: u64,
    pub pages: u64,
}

impl<'w> Output<'w> {
    pub fn new(
        file: &'w dyn File,
        space: &'w mut Space,
        buf: &'w mut Vec<u8>,
        page_size: usize,
        file_len: u64,
        grow: u64,
    ) -> Self {
        buf.clear();
        Self { space, page_size, file, file_len, grow, buf, start: 0, next: 0, pages: 0 }
    }

    /// Allocates pages for a node and buffers it for writing. Returns the ID of its first page.
    pub fn page(&mut self, leaf: bool, items: &[Item<'_>]) -> io::Result<u64> {
        let pages = node_size(leaf, items).div_ceil(self.page_size);
        let id = self.space.take(pages as u64);
        let at = id * self.page_size as u64;
        if at != self.next || self.buf.len() >= FLUSH {
            self.flush()?;
            self.start = at;
        }
        let begin = self.buf.len();
        self.buf.reserve(pages * self.page_size);
        let sums = if leaf { items } else { &[] }.iter().map(|item| item.sum);
        let items = items.iter().map(|i| (i.word, i.key, i.value));
        page::write(self.buf, id, leaf, (pages - 1) as u32, items);
        debug_assert!(self.buf.len() + TRAILER <= begin + pages * self.page_size, "a node is cut");
        self.buf.resize(begin + pages * self.page_size, 0);
        write_trailer(&mut self.buf[begin..], sums)?;
        self.next = at + (pages * self.page_size) as u64;
        self.pages += pages as u64;
        Ok(id)
    }

    /// Frees a node's pages. They become reusable once no snapshot can read them.
    pub fn give(&mut self, page: &page::Page<'_>) {
        self.space.give(page.id, page.pages());
    }

    /// Writes the buffered pages, growing the file first if necessary. Does not sync.
    pub fn flush(&mut self) -> io::Result<()> {
        if self.buf.is_empty() {
            return Ok(());
        }
        debug_assert_eq!(self.start + self.buf.len() as u64, self.next);
        self.make_room(self.next)?;
        self.file.write_at(self.buf, self.start)?;
        self.buf.clear();
        Ok(())
    }

    /// Grows the file to at least `len` bytes. Allocates `grow` extra bytes if the disk has room.
    pub fn make_room(&mut self, len: u64) -> io::Result<()> {
        if len <= self.file_len {
            return Ok(());
        }
        let with_step = len + self.grow;
        self.file_len = match self.file.allocate(self.file_len, with_step) {
            Err(error) if crate::fs::is_full(&error) => {
                // The extra bytes are only an optimization, so retry with the exact size.
                self.file.allocate(self.file_len, len)?;
                len
            }
            allocated => allocated.map(|()| with_step)?,
        };
        Ok(())
    }
}
