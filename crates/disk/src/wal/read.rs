//! Reads the records of a segment, and tells a torn tail from corruption.
//!
//! The full rule is in `docs/internals/format.md`. In short: a device writes sectors of 512 bytes
//! completely, in any order, and a sector that was not written reads as zeros, because a segment contains
//! zeros after its tail. So a torn write shows as zeros from the start of a sector; anything else is
//! corruption. Only the last segment can be torn, as only it has bytes that were never acknowledged.

use etch_mutant::mutant;

use super::RecordKind;
use super::record::{self, FRAME, RawRecord, SECTOR};

const PAST_THE_END: &str = "a record goes on past the end of the file";
const MISSING_SECTOR: &str = "a sector of a record is missing";

/// The location of a record in the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Sequence number of the segment.
    pub seq: u64,
    /// The byte offset of the record's frame in the segment.
    pub offset: u64,
}

/// The result of reading at one offset of a segment.
#[derive(Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// A valid record. The next record starts at the offset `next`.
    Record { kind: RecordKind, data: &'a [u8], crc: u32, next: usize },
    /// The end of what was written. Bytes that were never acknowledged may follow.
    End,
    /// A record that was being written when the machine stopped.
    Torn(&'static str),
    /// A record that was written completely and has been corrupted since.
    Corrupt(&'static str),
}

/// Reads the record at `at`, a multiple of eight. `crc` is the checksum so far; `None` before the first
/// record that is read, which must then be a crc record. `last` says that this is the last segment.
pub fn step(bytes: &[u8], at: usize, crc: Option<u32>, last: bool) -> Step<'_> {
    let rest = &bytes[at..];
    let Some((header, body)) = rest.split_first_chunk::<FRAME>() else {
        return if is_zero(rest) { Step::End } else { torn(last, "a frame header is cut off") };
    };
    if *header == [0; FRAME] {
        // A zero header before a valid body is a torn write only if a sector boundary separates
        // them. Within one sector, both are written atomically.
        let apart = at % SECTOR == SECTOR - FRAME;
        return match whole(body, crc) {
            Some(_) if !apart => Step::Corrupt("a frame header is gone"),
            _ => Step::End,
        };
    }
    let Some((len, pad)) = record::frame(u64::from_le_bytes(*header)) else {
        return match is_zero(body) {
            true => torn(last, "a frame header is cut off"),
            false => Step::Corrupt("not a frame header"),
        };
    };
    let next = at + FRAME + len + pad;
    let record = body.get(..len + pad).map(|padded| &padded[..len]);
    if let Some(found) = record.and_then(|record| good(record, crc)) {
        return found.into_step(next);
    }
    // A header never spans sectors, so it cannot be torn. If a valid record of a different length
    // follows, the header is corrupt.
    if whole(body, crc).is_some_and(|raw| raw.len != len) {
        return Step::Corrupt("a frame header states a wrong length");
    }
    let Some(record) = record else { return torn(last, PAST_THE_END) };
    if !misses_sector(record, at + FRAME) {
        return Step::Corrupt("a record's checksum is wrong");
    }
    mutant!(TornRecordIsFatal, return Step::Corrupt(MISSING_SECTOR));
    mutant!(
        TornRecordAccepted,
        if let Some(raw) = record::parse(record) {
            return CheckedRecord { crc: raw.crc, raw }.into_step(next);
        }
    );
    torn(last, MISSING_SECTOR)
}

fn torn(last: bool, what: &'static str) -> Step<'static> {
    if last { Step::Torn(what) } else { Step::Corrupt(what) }
}

/// A record with its checksum verified.
struct CheckedRecord<'a> {
    raw: RawRecord<'a>,
    crc: u32,
}

impl<'a> CheckedRecord<'a> {
    fn into_step(self, next: usize) -> Step<'a> {
        let kind = match self.raw.kind {
            record::METADATA => RecordKind::Metadata,
            record::ENTRY => RecordKind::Entry,
            record::STATE => RecordKind::State,
            record::CRC => RecordKind::Crc,
            _ => RecordKind::Snapshot,
        };
        Step::Record { kind, data: self.raw.data, crc: self.crc, next }
    }
}

/// Returns the record in `bytes` if its checksum is valid and it spans all of `bytes`.
fn good(bytes: &[u8], crc: Option<u32>) -> Option<CheckedRecord<'_>> {
    let raw = whole(bytes, crc)?;
    (raw.len == bytes.len()).then_some(CheckedRecord { crc: raw.crc, raw })
}

/// Returns the record at the start of `bytes` if its checksum is valid, ignoring the length in the
/// frame header.
fn whole(bytes: &[u8], crc: Option<u32>) -> Option<RawRecord<'_>> {
    let raw = record::parse(bytes)?;
    match crc {
        // A CRC record in the middle of the WAL must equal the running checksum.
        Some(crc) if raw.kind == record::CRC && raw.crc != crc => None,
        Some(crc) => record::verify(&raw, crc).map(|_| raw),
        None => (raw.kind == record::CRC).then_some(raw),
    }
}

/// Returns whether the record's bytes in any one sector are all zero, which indicates a torn write.
fn misses_sector(record: &[u8], offset: usize) -> bool {
    let first = (SECTOR - offset % SECTOR).min(record.len());
    let (head, tail) = record.split_at(first);
    // `head` is the part of the record in its first sector. An empty part is not a missing sector.
    (!head.is_empty() && is_zero(head)) || tail.chunks(SECTOR).any(is_zero)
}

/// True if there are only zeros.
pub fn is_zero(bytes: &[u8]) -> bool {
    // Compare whole blocks instead of single bytes for speed, because this runs over entire
    // segments.
    let (blocks, rest) = bytes.as_chunks::<SECTOR>();
    blocks.iter().all(|b| *b == [0; SECTOR]) && rest.iter().all(|b| *b == 0)
}

/// Returns the offset just past the last nonzero byte.
pub fn written_end(bytes: &[u8]) -> usize {
    let mut end = bytes.len();
    while end > 0 {
        let start = (end - 1) / SECTOR * SECTOR;
        let block = &bytes[start..end];
        if !is_zero(block) {
            return start + block.iter().rposition(|b| *b != 0).map_or(0, |i| i + 1);
        }
        end = start;
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use etch_api::pb::raftpb::Entry;

    /// Encodes a CRC record followed by entries with these payload sizes. Returns the bytes and the
    /// offset of each record.
    fn log(sizes: &[usize]) -> (Vec<u8>, Vec<usize>) {
        let mut buf = Vec::new();
        let mut crc = 0;
        let mut starts = vec![0];
        record::put_crc(&mut buf, crc);
        for (i, size) in sizes.iter().enumerate() {
            starts.push(buf.len());
            let data = Bytes::from(vec![i as u8 + 1; *size]);
            record::put_entry(&mut buf, &mut crc, &Entry::normal(1, i as u64 + 1, data));
        }
        (buf, starts)
    }

    /// Reads all valid records. Returns their number, the offset after them, and the reason for
    /// stopping.
    fn read(bytes: &[u8], last: bool) -> (usize, usize, Step<'_>) {
        let mut at = 0;
        let mut crc = None;
        let mut n = 0;
        loop {
            match step(bytes, at, crc, last) {
                Step::Record { next, crc: c, .. } => (at, crc, n) = (next, Some(c), n + 1),
                end => return (n, at, end),
            }
        }
    }

    #[test]
    fn a_missing_sector_is_a_tear_in_the_last_segment_alone() {
        let (mut bytes, starts) = log(&[100, 1500, 100]);
        bytes.resize(4096, 0);
        bytes[512..1024].fill(0);
        assert!(matches!(read(&bytes, true), (2, at, Step::Torn(_)) if at == starts[2]));
        assert!(matches!(read(&bytes, false), (2, at, Step::Corrupt(_)) if at == starts[2]));
        // If the sector with the frame header is lost, the log ends cleanly there, whatever
        // follows.
        let (mut bytes, starts) = log(&[600, 600]);
        bytes.resize(4096, 0);
        bytes[starts[2]..1024].fill(0);
        assert_eq!(read(&bytes, true), (2, starts[2], Step::End));
    }

    #[test]
    fn a_header_that_went_alone_is_corruption() {
        let (mut bytes, starts) = log(&[100, 100]);
        bytes.resize(1024, 0);
        let good = bytes.clone();
        bytes[starts[1]..starts[1] + 8].fill(0);
        assert_eq!(read(&bytes, true), (1, starts[1], Step::Corrupt("a frame header is gone")));
        bytes.copy_from_slice(&good);
        bytes[starts[1] + 3] = 1;
        let wrong = Step::Corrupt("a frame header states a wrong length");
        assert_eq!(read(&bytes, true), (1, starts[1], wrong));
    }

    #[test]
    fn a_header_in_its_sector_and_the_record_in_the_next() {
        // Choose the first entry's size so that the next frame header takes the last 8 bytes of a
        // sector.
        let size = (0..512).find(|n| log(&[*n, 50]).1[2] == 504).unwrap();
        let (mut bytes, starts) = log(&[size, 50]);
        bytes.resize(2048, 0);
        bytes[504..512].fill(0);
        assert_eq!(
            read(&bytes, true),
            (2, starts[2], Step::End),
            "only the later sector was written"
        );
        let (mut bytes, _) = log(&[size, 50]);
        bytes[512..].fill(0);
        assert!(matches!(read(&bytes, true), (2, 504, Step::Torn(_))), "only the earlier one was");
    }

    #[test]
    fn where_writing_ended() {
        for n in [0, 1, 511, 512, 513, 1300] {
            let mut bytes = vec![7; n];
            bytes.resize(2000, 0);
            assert_eq!(written_end(&bytes), n);
            assert_eq!(is_zero(&bytes), n == 0);
        }
    }
}
