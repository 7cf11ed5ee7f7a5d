//! Reads the WAL of etcd 2 or 3, starting at a snapshot.
//!
//! Before etcd 3.0, records were not padded to a multiple of eight bytes, which `etch_disk::wal`
//! treats as corruption. This reader accepts both forms.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{anyhow, bail};
use crc32c::crc32c_append;
use etch_api::pb::raftpb::Entry;
use etch_api::pb::walpb;
use etch_gotext as go;
use prost::Message;

/// Bytes of a frame's header.
const HEADER: usize = 8;
/// The sector size: the unit that a device writes atomically.
const SECTOR: usize = 512;

/// The WAL record type of a raft entry.
const ENTRY: u64 = 2;
/// The WAL record type of a running checksum.
const CRC: u64 = 4;
/// The WAL record type that marks a raft snapshot.
const SNAPSHOT: u64 = 5;

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// The result of reading one record.
enum Step {
    Record(Record, usize),
    End,
    Torn,
    Damaged(&'static str),
}

/// Reads the entries after the snapshot `from`, given as `(index, term)`. `(0, 0)` reads all
/// entries.
///
/// # Errors
/// Fails if the WAL is damaged or has no record of the snapshot.
pub fn entries(dir: &Path, from: (u64, u64)) -> anyhow::Result<Vec<Entry>> {
    let mut found = EntryCollector { from, knows: false, entries: Vec::new() };
    let segments = segments(dir, from.0)?;
    let mut crc = None;
    for (at, path) in segments.iter().enumerate() {
        let bytes = fs::read(path).map_err(|e| anyhow!(go::io_error("open", path, &e)))?;
        read(&bytes, &mut crc, at + 1 == segments.len(), &mut |record| found.see(record))
            .map_err(|why| anyhow!("{}: {why}", path.display()))?;
    }
    if found.knows { Ok(found.entries) } else { Err(anyhow!("wal: snapshot not found")) }
}

/// Reads the entries of a log that consists of one segment in memory, for the fuzz target.
pub fn entries_in(segment: &[u8]) -> anyhow::Result<Vec<Entry>> {
    let mut found = EntryCollector { from: (0, 0), knows: false, entries: Vec::new() };
    read(segment, &mut None, true, &mut |record| found.see(record))?;
    Ok(found.entries)
}

/// Collects the entries after the snapshot `from`.
struct EntryCollector {
    from: (u64, u64),
    /// Whether the WAL has a record of the snapshot.
    knows: bool,
    entries: Vec<Entry>,
}

impl EntryCollector {
    fn see(&mut self, record: Record) -> anyhow::Result<()> {
        match record.kind {
            ENTRY => {
                let entry = Entry::decode(&record.data[..])?;
                let Some(at) = entry.index().checked_sub(self.from.0 + 1) else { return Ok(()) };
                // An entry replaces any earlier entry with the same index, and all entries after
                // that.
                match usize::try_from(at) {
                    Ok(at) if at <= self.entries.len() => self.entries.truncate(at),
                    _ => bail!("wal: entry {} comes too early", entry.index()),
                }
                self.entries.push(entry);
            }
            SNAPSHOT => {
                let note = walpb::Snapshot::decode(&record.data[..])?;
                if note.index() == self.from.0 {
                    if note.term() != self.from.1 {
                        bail!("wal: snapshot mismatch");
                    }
                    self.knows = true;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// The segments in order, from the last one that begins at or before an index.
fn segments(dir: &Path, index: u64) -> anyhow::Result<Vec<PathBuf>> {
    let names = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let names = names.map_err(|e| anyhow!(go::io_error("open", dir, &e)))?;
    let mut found: Vec<(u64, u64, PathBuf)> = names
        .iter()
        .filter_map(|name| {
            let path = name.path();
            let (seq, index) = path.file_name()?.to_str()?.strip_suffix(".wal")?.split_once('-')?;
            let number = |text| u64::from_str_radix(text, 16).ok();
            Some((number(seq)?, number(index)?, path))
        })
        .collect();
    found.sort();
    let first = found.iter().rposition(|(_, begins, _)| *begins <= index);
    let first = first.ok_or_else(|| anyhow!("wal: file not found"))?;
    let found = found.split_off(first);
    if found.windows(2).any(|pair| pair[0].0 + 1 != pair[1].0) {
        bail!("wal: file sequence numbers do not increase continuously");
    }
    Ok(found.into_iter().map(|(_, _, path)| path).collect())
}

/// Calls `see` with each record of a segment. `crc` is the running checksum, which the first
/// segment's CRC record initializes.
fn read(
    bytes: &[u8],
    crc: &mut Option<u32>,
    is_last: bool,
    see: &mut dyn FnMut(Record) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut at = 0;
    loop {
        match step(bytes, at, crc) {
            Step::Record(record, next) => {
                see(record)?;
                at = next;
            }
            Step::End => return Ok(()),
            // The machine stopped during this write, so it was never acknowledged.
            Step::Torn if is_last => return Ok(()),
            Step::Torn => bail!("byte {at}: a record is cut off"),
            Step::Damaged(why) => bail!("byte {at}: {why}"),
        }
    }
}

fn step(bytes: &[u8], at: usize, crc: &mut Option<u32>) -> Step {
    let rest = &bytes[at.min(bytes.len())..];
    let Some((header, body)) = rest.split_first_chunk::<HEADER>() else {
        return if rest.is_empty() { Step::End } else { Step::Torn };
    };
    let header = u64::from_le_bytes(*header);
    if header == 0 {
        return Step::End;
    }
    let pad = if header >> 63 == 1 { (header >> 56 & 7) as usize } else { 0 };
    let Ok(len) = usize::try_from(header & (u64::MAX >> 8)) else { return Step::Torn };
    if len.checked_add(pad).is_none_or(|frame| frame > body.len()) {
        return Step::Torn;
    }
    let content = &body[..len];
    let wrong = |why| match misses_sector(content, at + HEADER) {
        true => Step::Torn,
        false => Step::Damaged(why),
    };
    let Ok(record) = Record::decode(content) else { return wrong("this is no record") };
    if record.kind == CRC {
        if crc.is_some_and(|crc| crc != record.crc) {
            return wrong("wal: crc mismatch");
        }
        *crc = Some(record.crc);
    } else {
        let sum = crc32c_append(crc.unwrap_or_default(), &record.data);
        if sum != record.crc {
            return wrong("wal: crc mismatch");
        }
        *crc = Some(sum);
    }
    Step::Record(record, at + HEADER + len + pad)
}

/// Whether the part of `record` in some disk sector is all zeros, which indicates a torn write. `offset` is the
/// record's position in its file.
fn misses_sector(record: &[u8], offset: usize) -> bool {
    let (head, tail) = record.split_at((SECTOR - offset % SECTOR).min(record.len()));
    let is_zero = |part: &[u8]| !part.is_empty() && part.iter().all(|b| *b == 0);
    is_zero(head) || tail.chunks(SECTOR).any(is_zero)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u64, crc: &mut u32, data: Vec<u8>) -> Vec<u8> {
        *crc = crc32c_append(*crc, &data);
        Record { kind, crc: *crc, data }.encode_to_vec()
    }

    /// Encodes a WAL with one entry per item of `data`. `is_filled` pads the records to eight
    /// bytes.
    fn log(is_filled: bool, data: &[&str]) -> Vec<u8> {
        let mut crc = 0;
        let mut records = vec![record(CRC, &mut crc, Vec::new())];
        for (text, index) in data.iter().zip(1..) {
            let entry = Entry::normal(1, index, (*text).to_owned().into());
            records.push(record(ENTRY, &mut crc, entry.encode_to_vec()));
        }
        let mut bytes = Vec::new();
        for record in records {
            let pad = if is_filled { record.len().wrapping_neg() % 8 } else { 0 };
            let mark = if pad > 0 { (0x80 | pad as u64) << 56 } else { 0 };
            bytes.extend_from_slice(&(record.len() as u64 | mark).to_le_bytes());
            bytes.extend_from_slice(&record);
            bytes.extend_from_slice(&[0; 8][..pad]);
        }
        bytes
    }

    fn read_all(bytes: &[u8], is_last: bool) -> anyhow::Result<Vec<String>> {
        let mut found = EntryCollector { from: (0, 0), knows: true, entries: Vec::new() };
        read(bytes, &mut None, is_last, &mut |record| found.see(record))?;
        let text = |e: Entry| String::from_utf8(e.data.unwrap_or_default().to_vec());
        Ok(found.entries.into_iter().map(|e| text(e).expect("text")).collect())
    }

    #[test]
    fn both_forms_are_read_up_to_zeros_or_the_end() {
        for is_filled in [true, false] {
            let mut bytes = log(is_filled, &["a", "bcd"]);
            assert_eq!(read_all(&bytes, false).unwrap(), ["a", "bcd"]);
            bytes.extend_from_slice(&[0; 100]);
            assert_eq!(read_all(&bytes, false).unwrap().len(), 2);
        }
    }

    #[test]
    fn a_torn_end_is_left_out_and_damage_is_an_error() {
        let bytes = log(false, &["first", "second"]);
        let cut = &bytes[..bytes.len() - 3];
        assert_eq!(read_all(cut, true).unwrap(), ["first"]);
        assert!(read_all(cut, false).is_err());
        let mut flipped = bytes.clone();
        let at = flipped.len() - 2;
        flipped[at] ^= 1;
        let why = read_all(&flipped, true).expect_err("damaged").to_string();
        assert!(why.ends_with(": wal: crc mismatch"), "{why}");
    }
}
