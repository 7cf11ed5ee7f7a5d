//! The checksums in the unused end of a node, its *trailer*; `docs/development/format.md` draws it. Each row has one, so
//! a read checks only the bytes that it returns. One more covers the node's structure and the users' keys, so the key of
//! a damaged value is still known. Not here: when they are checked.

use std::io;

use crc32c::{crc32c, crc32c_append};

use super::damage::{Damage, DamagedRow};
use super::page::{Entry, Page, damaged, u32_at};

/// The last bytes of a node that has a trailer, with the format's version.
const MARK: &[u8; 4] = b"\xE7ck1";
/// Length of a checksum.
pub(super) const SUM: usize = 4;
/// Length of a trailer without the checksums of rows.
pub(super) const TRAILER: usize = SUM + MARK.len();

/// What is required of the nodes of a root.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Require {
    /// Checksums are ignored.
    Nothing,
    /// Those that are there must hold. Other programs write nodes without.
    ValidSums,
    /// The root is sealed: each node has valid checksums.
    AllSums,
}

/// The trailer of a node.
#[derive(Clone, Copy)]
pub(super) struct Trailer<'a>(&'a [u8]);

impl<'a> Trailer<'a> {
    /// The node's trailer, if it has one. A value may end with the mark too, but lies within the used bytes.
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
    /// The trailer to check a node against. An inline page is covered by the row that holds it.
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

    /// Checks all of a node but its values.
    pub fn structure(self, page: &Page<'_>) -> io::Result<()> {
        match self.trailer(page)? {
            Some(trailer) if trailer.structure() != Some(structure_sum(page)?) => {
                Err(damaged(page.id, "its checksum is wrong"))
            }
            _ => Ok(()),
        }
    }

    /// Row `i` of a leaf, checked.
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

    /// The errors of a whole node: that of its structure, or else one for each damaged row.
    pub fn errors(self, page: Page<'_>) -> impl Iterator<Item = io::Error> {
        let structure = page.check().and_then(|()| self.structure(&page)).err();
        let rows = if page.leaf && structure.is_none() { page.count } else { 0 };
        structure.into_iter().chain((0..rows).filter_map(move |i| self.row(&page, i).err()))
    }
}

#[cold]
fn wrong_value(page: u64, entry: Entry<'_>) -> Damage {
    // A node does not tell its bucket, but only revisions have keys of this form.
    let Some((main @ [0, ..], [b'_', _, _, _, _, _, _, _, _, ..])) =
        entry.key.split_first_chunk::<8>()
    else {
        return Damage { page, why: "the checksum of a value is wrong".into(), row: None };
    };
    let why = format!("the checksum of a value of revision {} is wrong", u64::from_be_bytes(*main));
    let name = entry.value[name_in(entry.value)].to_vec();
    Damage { page, why, row: Some(DamagedRow { key: entry.key.to_vec(), name }) }
}

/// Where the user's key is in a stored `KeyValue`: in the first protobuf field. `0..0` for any other value.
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

/// Writes the trailer into the end of a new node. `sums` has an item for each row: the checksum that it had in its old
/// node, if any. So a copy never gives damage a valid checksum.
pub(super) fn write_trailer(
    node: &mut [u8],
    sums: impl ExactSizeIterator<Item = Option<u32>>,
) -> io::Result<()> {
    let (body, trailer) = node.split_at_mut(node.len() - TRAILER - sums.len() * SUM);
    let page = Page::parse(body, 0, 0)?;
    let (rows, end) = trailer.split_at_mut(sums.len() * SUM);
    for (i, (place, old)) in rows.chunks_exact_mut(SUM).zip(sums).enumerate() {
        let bytes = page.entry(i)?.bytes;
        place.copy_from_slice(&old.unwrap_or_else(|| crc32c(bytes)).to_le_bytes());
    }
    end[..SUM].copy_from_slice(&structure_sum(&page)?.to_le_bytes());
    end[SUM..].copy_from_slice(MARK);
    Ok(())
}
