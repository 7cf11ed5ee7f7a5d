//! Parses and encodes bbolt's two meta pages, and selects the current one.

use std::io;

use super::page::{HEADER, META, damaged, u16_at, u32_at, u64_at};
use crate::fs::File;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const LEN: usize = 64;
/// The marker of a *sealed* file, in which every node has checksums. It follows the meta fields,
/// and is followed by a copy of the meta checksum. bbolt writes zeros there.
const SEAL: &[u8; 8] = b"etchsum1";
const SEAL_AT: std::ops::Range<usize> = HEADER + LEN..HEADER + LEN + 16;
/// The [`Stamp`] follows the seal, with a checksum that also covers the meta checksum. bbolt writes zeros there.
const STAMP_AT: std::ops::Range<usize> = SEAL_AT.end..SEAL_AT.end + 24;
/// The page id that says "no free list in the file".
pub(super) const NO_FREELIST: u64 = u64::MAX;
const MIN_PAGE: usize = 1024;
/// The largest page size. A larger page could hold more elements than its header can count.
const MAX_PAGE: usize = 1 << 20;

/// Identifies the last request that a database has applied, and with it the log that the database has followed.
///
/// Other programs write each meta page from zeros. Their commits erase the stamp, so a stamp is never outdated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// The index of the request's log entry, or 0 if a member has started on the database and has applied no request.
    pub index: u64,
    /// The ID of the request.
    pub request: u64,
}

impl Stamp {
    fn encode(self, meta_sum: u64) -> Vec<u8> {
        let sum = fnv1a([meta_sum, self.index, self.request].map(u64::to_le_bytes).as_flattened());
        [self.index, self.request, sum].map(u64::to_le_bytes).concat()
    }

    fn decode(bytes: &[u8], meta_sum: u64) -> Option<Self> {
        let stamp = Self { index: u64_at(bytes, 0)?, request: u64_at(bytes, 8)? };
        (stamp.encode(meta_sum) == bytes).then_some(stamp)
    }
}

/// The fields of a bbolt meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub page_size: usize,
    pub flags: u32,
    pub root: u64,
    pub sequence: u64,
    pub freelist: u64,
    /// The high-water mark: pages with this ID or higher are not in use.
    pub high: u64,
    pub txid: u64,
    pub is_sealed: bool,
    pub stamp: Option<Stamp>,
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |h, b| (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3))
}

impl Meta {
    /// Parses and validates a meta page.
    pub fn parse(page: &[u8]) -> Result<Self, &'static str> {
        let body = page.get(HEADER..HEADER + LEN).ok_or("cut short")?;
        let u32_in = |at| u32_at(body, at).unwrap_or(0);
        let u64_in = |at| u64_at(body, at).unwrap_or(0);
        if u32_in(0) != MAGIC {
            return Err("not a bbolt database");
        }
        if u32_in(4) != VERSION {
            return Err("a version of the format that is not 2");
        }
        if u64_in(56) != fnv1a(&body[..56]) {
            return Err("checksum wrong");
        }
        if u16_at(page, 8) != Some(META) {
            return Err("not marked as a meta page");
        }
        let meta = Self {
            page_size: u32_in(8) as usize,
            flags: u32_in(12),
            root: u64_in(16),
            sequence: u64_in(24),
            freelist: u64_in(32),
            high: u64_in(40),
            txid: u64_in(48),
            is_sealed: page.get(SEAL_AT) == Some(&[SEAL, &body[56..]].concat()),
            stamp: page.get(STAMP_AT).and_then(|bytes| Stamp::decode(bytes, u64_in(56))),
        };
        meta.check().map(|()| meta)
    }

    /// Checks that the fields are in range. A crafted file can have a valid checksum and invalid
    /// fields.
    fn check(&self) -> Result<(), &'static str> {
        if !self.page_size.is_power_of_two() || !(MIN_PAGE..=MAX_PAGE).contains(&self.page_size) {
            return Err("a page size out of range");
        }
        if self.high < 3 || self.high > i64::MAX as u64 / self.page_size as u64 {
            return Err("a high-water page out of range");
        }
        if self.root < 2 || self.root >= self.high {
            return Err("the root page out of range");
        }
        if self.freelist != NO_FREELIST && !(2..self.high).contains(&self.freelist) {
            return Err("the free list's page out of range");
        }
        if self.txid > u64::MAX / 2 {
            return Err("a transaction number out of range");
        }
        Ok(())
    }

    /// Length in bytes of the file as this root sees it.
    pub fn len(&self) -> u64 {
        self.high * self.page_size as u64
    }

    /// Encodes the meta page for `slot`, which is 0 or 1.
    pub fn page(&self, slot: u64) -> Vec<u8> {
        let mut page = vec![0; self.page_size];
        page[..8].copy_from_slice(&slot.to_le_bytes());
        page[8..10].copy_from_slice(&META.to_le_bytes());
        let body = &mut page[HEADER..HEADER + LEN];
        body[..4].copy_from_slice(&MAGIC.to_le_bytes());
        body[4..8].copy_from_slice(&VERSION.to_le_bytes());
        body[8..12].copy_from_slice(&(self.page_size as u32).to_le_bytes());
        body[12..16].copy_from_slice(&self.flags.to_le_bytes());
        let words = [self.root, self.sequence, self.freelist, self.high, self.txid];
        body[16..56].copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
        let sum = fnv1a(&body[..56]);
        body[56..].copy_from_slice(&sum.to_le_bytes());
        if self.is_sealed {
            page[SEAL_AT].copy_from_slice(&[*SEAL, sum.to_le_bytes()].concat());
        }
        if let Some(stamp) = self.stamp {
            page[STAMP_AT].copy_from_slice(&stamp.encode(sum));
        }
        page
    }

    /// Reads the current meta page, which is the valid one with the higher transaction ID.
    pub fn read(file: &dyn File) -> io::Result<Self> {
        let first = Self::read_at(file, 0)?;
        // If the first meta page is invalid, the page size is unknown. Look for the second meta
        // page at every possible page size.
        let second = match first {
            Ok(meta) => Self::read_at(file, meta.page_size as u64)?,
            Err(_) => {
                let mut found = Err("no valid meta page at any page size");
                for size in (MIN_PAGE.ilog2()..=MAX_PAGE.ilog2()).map(|bits| 1u64 << bits) {
                    match Self::read_at(file, size)? {
                        Ok(meta) if meta.page_size as u64 == size => {
                            found = Ok(meta);
                            break;
                        }
                        _ => {}
                    }
                }
                found
            }
        };
        match (first, second) {
            (Ok(a), Ok(b)) if b.page_size == a.page_size && b.txid > a.txid => Ok(b),
            (Ok(a), _) => Ok(a),
            (Err(_), Ok(b)) => Ok(b),
            (Err(a), Err(b)) => {
                Err(damaged(0, &format!("no usable meta page: page 0: {a}; page 1: {b}")))
            }
        }
    }

    fn read_at(file: &dyn File, at: u64) -> io::Result<Result<Self, &'static str>> {
        let mut buf = [0; STAMP_AT.end];
        let mut done = 0;
        while done < buf.len() {
            match file.read_at(&mut buf[done..], at + done as u64)? {
                0 => return Ok(Err("beyond the end of the file")),
                n => done += n,
            }
        }
        Ok(Self::parse(&buf))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const META: Meta = Meta {
        page_size: 4096,
        flags: 0,
        root: 3,
        sequence: 7,
        freelist: NO_FREELIST,
        high: 9,
        txid: 5,
        is_sealed: true,
        stamp: Some(Stamp { index: 11, request: 13 }),
    };

    #[test]
    fn comes_back_as_it_went() {
        assert_eq!(Meta::parse(&META.page(1)), Ok(META));
    }

    #[test]
    fn every_flipped_bit_is_seen() {
        let page = META.page(0);
        for bit in 0..LEN * 8 {
            let mut bad = page.clone();
            bad[HEADER + bit / 8] ^= 1 << (bit % 8);
            assert!(Meta::parse(&bad).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_damaged_stamp_is_no_stamp() {
        for bit in STAMP_AT.start * 8..STAMP_AT.end * 8 {
            let mut page = META.page(0);
            page[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Meta::parse(&page), Ok(Meta { stamp: None, ..META }), "bit {bit}");
        }
    }

    #[test]
    fn numbers_out_of_range_are_refused_whatever_the_checksum() {
        for bad in [
            Meta { root: 9, ..META },
            Meta { root: 1, ..META },
            Meta { high: u64::MAX, ..META },
            Meta { high: 2, ..META },
            Meta { page_size: 4095, ..META },
            Meta { page_size: 0, ..META },
            Meta { freelist: 9, ..META },
            Meta { txid: u64::MAX, ..META },
        ] {
            let mut page = Meta { page_size: 4096, ..bad }.page(0);
            let body = &mut page[HEADER..HEADER + LEN];
            body[8..12].copy_from_slice(&(bad.page_size as u32).to_le_bytes());
            let sum = fnv1a(&body[..56]);
            body[56..].copy_from_slice(&sum.to_le_bytes());
            assert!(Meta::parse(&page).is_err(), "{bad:?}");
        }
    }
}
