//! Checksums of B+tree nodes. They are stored in the otherwise unused end of the node, called the
//! *trailer*. See `docs/internals/format.md` for the layout.
//!
//! Each row has its own checksum, so a read verifies only the bytes that it returns. One more
//! checksum covers the node's structure and the user keys, so the key of a damaged value is still
//! known.
//!
//! One checksum for a page would cost a get 4 KiB of memory traffic, or a record of checked pages
//! that must expire with the page cache, which tells no process when it evicts. A lookup of a
//! revision needs no check of its path, since revisions never change.

use std::io;

use crc32c::{crc32c, crc32c_append};

use super::damage::{Damage, DamagedRow};
use super::page::{Entry, Page, damaged, u32_at};

/// The magic bytes that end a checksum trailer. The last byte is the format version.
const MARK: &[u8; 4] = b"\xE7ck1";
/// Length of a checksum.
pub(super) const SUM: usize = 4;
/// Length of a trailer without the checksums of rows.
pub(super) const TRAILER: usize = SUM + MARK.len();

/// Which checksums the nodes of a tree are required to have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Require {
    /// Checksums are ignored.
    Nothing,
    /// Checksums must be valid where present. Nodes that etcd wrote have none.
    ValidSums,
    /// Every node must have valid checksums. Applies to sealed files.
    AllSums,
}

/// The checksums stored at the end of a B+tree node.
#[derive(Clone, Copy)]
pub(super) struct Trailer<'a>(&'a [u8]);

impl<'a> Trailer<'a> {
    /// Returns the node's trailer, if it has one. Magic bytes that merely happen to end a value are
    /// recognized, because the supposed trailer then overlaps the node's data.
    pub fn of(page: &Page<'a>) -> Option<Self> {
        let marked = Self::marked(page)?;
        let is_in_a_value = |used| used + marked.0.len() > page.bytes.len();
        (!page.used().is_ok_and(is_in_a_value)).then_some(marked)
    }

    #[inline]
    fn marked(page: &Page<'a>) -> Option<Self> {
        let len = TRAILER + if page.leaf { page.count * SUM } else { 0 };
        let bytes = page.bytes.get(page.bytes.len().checked_sub(len)?..)?;
        (!page.is_inline && bytes.ends_with(MARK)).then_some(Self(bytes))
    }

    /// The checksum of row `i`.
    #[inline]
    pub fn row(self, i: usize) -> Option<u32> {
        u32_at(self.0, i * SUM)
    }

    fn structure(self) -> Option<u32> {
        u32_at(self.0, self.0.len() - TRAILER)
    }
}

impl Require {
    /// Returns the trailer to verify `page` against, if any. An inline page has none, because the
    /// checksum of its containing row covers it.
    #[inline]
    fn trailer<'a>(self, page: &Page<'a>) -> io::Result<Option<Trailer<'a>>> {
        match self {
            Self::AllSums if !page.is_inline => match Trailer::marked(page) {
                None => Err(damaged(page.id, "its checksums are missing")),
                found => Ok(found),
            },
            Self::ValidSums => Ok(Trailer::of(page)),
            _ => Ok(None),
        }
    }

    /// Verifies the node's structure checksum, which covers everything except the values.
    pub fn structure(self, page: &Page<'_>) -> io::Result<()> {
        match self.trailer(page)? {
            Some(trailer) if trailer.structure() != Some(structure_sum(page)?) => {
                Err(damaged(page.id, "its checksum is wrong"))
            }
            _ => Ok(()),
        }
    }

    /// Returns row `i` of a leaf, after verifying its checksum.
    #[inline]
    pub fn row<'a>(self, page: &Page<'a>, i: usize) -> io::Result<Entry<'a>> {
        let entry = page.entry(i)?;
        match self.trailer(page)? {
            Some(trailer) if trailer.row(i) != Some(crc32c(entry.bytes)) => {
                self.structure(page)?;
                Err(wrong_value(page.id, entry).into())
            }
            _ => Ok(entry),
        }
    }

    /// Returns row `i` of a leaf whose structure is damaged, if the row has a checksum that holds.
    pub fn proven_row<'a>(self, page: &Page<'a>, i: usize) -> Option<Entry<'a>> {
        let sum = Trailer::marked(page).filter(|_| self != Self::Nothing)?.row(i)?;
        // Zeroed bytes give an empty row, whose checksum is zero too.
        page.entry(i).ok().filter(|entry| !entry.key.is_empty() && crc32c(entry.bytes) == sum)
    }

    /// Verifies a whole node. Yields one error if the structure is damaged, and otherwise one error
    /// per damaged row.
    pub fn errors(self, page: Page<'_>) -> impl Iterator<Item = io::Error> {
        let structure = page.check().and_then(|()| self.structure(&page)).err();
        let rows = if page.leaf && structure.is_none() { page.count } else { 0 };
        structure.into_iter().chain((0..rows).filter_map(move |i| self.row(&page, i).err()))
    }
}

#[cold]
fn wrong_value(page: u64, entry: Entry<'_>) -> Damage {
    // A node does not record its bucket, so recognize the `key` bucket by the format of revision
    // keys.
    let Some((main @ [0, ..], [b'_', _, _, _, _, _, _, _, _, ..])) =
        entry.key.split_first_chunk::<8>()
    else {
        return Damage {
            page,
            why: "the checksum of a value is wrong".into(),
            row: None,
            is_unreadable: false,
        };
    };
    let why = format!("the checksum of a value of revision {} is wrong", u64::from_be_bytes(*main));
    let name = entry.value[name_in(entry.value)].to_vec();
    Damage {
        page,
        why,
        row: Some(DamagedRow { key: entry.key.to_vec(), name }),
        is_unreadable: false,
    }
}

/// Returns the byte range of the user key, the first protobuf field of an encoded `KeyValue`.
/// Returns `0..0` for any other value.
#[inline]
pub(super) fn name_in(value: &[u8]) -> std::ops::Range<usize> {
    let Some((0x0a, mut rest)) = value.split_first() else { return 0..0 };
    match prost::encoding::decode_varint(&mut rest) {
        Ok(len) if len <= rest.len() as u64 => {
            let start = value.len() - rest.len();
            start..start + len as usize
        }
        _ => 0..0,
    }
}

fn structure_sum(page: &Page<'_>) -> io::Result<u32> {
    if !page.leaf {
        return Ok(crc32c(&page.bytes[..page.used()?]));
    }
    (0..page.count).try_fold(crc32c(page.table()), |sum, i| {
        let Entry { bytes, key, value, .. } = page.entry(i)?;
        Ok(crc32c_append(sum, &bytes[..key.len() + name_in(value).end]))
    })
}

/// Writes the checksum trailer at the end of a new node. For each row, `sums` yields the checksum
/// from the row's old node, if any. Reusing it ensures that copying a damaged row never gives it a
/// valid checksum.
pub(super) fn write_trailer(
    node: &mut [u8],
    sums: impl ExactSizeIterator<Item = Option<u32>>,
) -> io::Result<()> {
    let (body, trailer) = node.split_at_mut(node.len() - TRAILER - sums.len() * SUM);
    let page = Page::parse(body, 0, 0)?;
    let (rows, end) = trailer.split_at_mut(sums.len() * SUM);
    for (i, (place, old)) in rows.as_chunks_mut::<SUM>().0.iter_mut().zip(sums).enumerate() {
        let bytes = page.entry(i)?.bytes;
        *place = old.unwrap_or_else(|| crc32c(bytes)).to_le_bytes();
    }
    end[..SUM].copy_from_slice(&structure_sum(&page)?.to_le_bytes());
    end[SUM..].copy_from_slice(MARK);
    Ok(())
}
