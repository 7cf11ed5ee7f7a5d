//! Reads the committed entries of a WAL that another thread is writing. The reader takes no lock
//! and keeps no file open between reads, so it never delays the writer or the deletion of old
//! segments.
//!
//! A later record can replace an entry, so an entry is returned only once it is known to be final.
//! That is the case if a later hard state commits it, or if the log from it leads to an entry that
//! the caller has applied, matched by index and term.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use etch_api::pb::raftpb::Entry;

use super::read::Step;
use super::segment::{SegmentName, segments};
use super::window::Window;
use super::{RecordKind, WalError, in_file, record};
use crate::fs::{Disk, File, Open};

/// The size of each read. It is small because reading past the last record fills the page cache
/// ahead of the writer.
const READ_BYTES: usize = 64 << 10;

/// A reader of committed entries.
pub struct Tail {
    dir: PathBuf,
    /// The index of the next entry to return. `pending[i]` has the index `next + i`.
    next: u64,
    pending: VecDeque<Entry>,
    /// The leading entries of `pending` that are known to be committed, so
    /// `settled.count <= pending.len()`.
    settled: Settled,
    cursor: Option<Cursor>,
}

/// A number of entries, and their total size.
#[derive(Default)]
struct Settled {
    count: usize,
    bytes: usize,
}

/// The position of the next record to read.
struct Cursor {
    segment: SegmentName,
    offset: usize,
    crc: Option<u32>,
}

/// The arguments of [`Tail::read`] that determine when enough entries have been read.
#[derive(Clone, Copy)]
struct ReadLimits {
    applied: (u64, u64),
    last: u64,
    bytes: usize,
}

/// Why a segment is not read any further.
#[derive(PartialEq, Eq)]
enum ScanEnd {
    Enough,
    NoRecord,
    Gap,
}

impl Tail {
    /// A reader that begins at the entry `next`.
    pub fn new(dir: &Path, next: u64) -> Self {
        Self {
            dir: dir.into(),
            next,
            pending: VecDeque::new(),
            settled: Settled::default(),
            cursor: None,
        }
    }

    /// Moves to the entry `next`. After a backward seek, the entry's segment is read again from its
    /// start.
    pub fn seek(&mut self, next: u64) {
        if next < self.next {
            *self = Self::new(&self.dir, next);
        }
        while self.next < next && self.pop().is_some() {}
        self.next = next;
    }

    /// Returns the next entries up to the index `last`, and stops after the entry that brings their
    /// size to `bytes`. `applied` is the index and term of a committed entry at or after `last`.
    /// Entries that are not written yet are left out.
    ///
    /// # Errors
    /// [`WalError::NotFound`] if the log lacks the next entry: its segment was deleted, or a snapshot has replaced it.
    pub fn read(
        &mut self,
        disk: &dyn Disk,
        applied: (u64, u64),
        last: u64,
        bytes: usize,
    ) -> Result<Vec<Entry>, WalError> {
        let scan_end = self.advance(disk, ReadLimits { applied, last, bytes })?;
        let mut entries = Vec::new();
        let mut size = 0;
        while self.settled.count > 0 && self.next <= last && size < bytes {
            let entry = self.pop().expect("settled entries are pending");
            size += size_of(&entry);
            entries.push(entry);
        }
        if scan_end == ScanEnd::Gap && entries.is_empty() {
            return Err(WalError::NotFound { dir: self.dir.clone(), index: self.next });
        }
        Ok(entries)
    }

    fn pop(&mut self) -> Option<Entry> {
        let entry = self.pending.pop_front()?;
        debug_assert_eq!(entry.index(), self.next, "the pending entries have a gap");
        self.next += 1;
        if self.settled.count > 0 {
            self.settled.count -= 1;
            self.settled.bytes -= size_of(&entry);
        }
        Some(entry)
    }

    /// Reads records into `pending` until `wanted` is satisfied, the WAL ends, or there is a gap.
    fn advance(&mut self, disk: &dyn Disk, wanted: ReadLimits) -> Result<ScanEnd, WalError> {
        if self.has_enough(wanted) {
            return Ok(ScanEnd::Enough);
        }
        // List the segments before reading, so that a segment with a listed successor is known to
        // be complete.
        let all = segments(disk, &self.dir)?;
        let first = all.iter().rfind(|segment| segment.index <= self.next);
        let mut cursor = match (self.cursor.take(), first) {
            (Some(cursor), Some(first)) if cursor.segment.seq >= first.seq => cursor,
            (_, Some(first)) => {
                (self.pending, self.settled) = Default::default();
                Cursor { segment: first.clone(), offset: 0, crc: None }
            }
            (_, None) => return Ok(ScanEnd::Gap),
        };
        let scan_end = loop {
            let path = cursor.segment.path.clone();
            let scan_end = match disk.open(&path, Open::Read) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ScanEnd::Gap),
                file => file.and_then(|file| self.scan(file.as_ref(), &mut cursor, wanted)),
            };
            let successor = all.iter().find(|segment| segment.seq == cursor.segment.seq + 1);
            match (scan_end.map_err(in_file(path))?, successor) {
                // A segment's first record repeats the running checksum. If it does not match, the
                // previous segment is truncated or damaged.
                (ScanEnd::NoRecord, _) if cursor.offset == 0 => break ScanEnd::Gap,
                (ScanEnd::NoRecord, Some(next)) => {
                    (cursor.segment, cursor.offset) = (next.clone(), 0)
                }
                (scan_end, _) => break scan_end,
            }
        };
        // After a gap, the cursor's checksum may not fit the segment in which the caller continues.
        self.cursor = (scan_end != ScanEnd::Gap).then_some(cursor);
        Ok(scan_end)
    }

    fn scan(
        &mut self,
        file: &dyn File,
        cursor: &mut Cursor,
        wanted: ReadLimits,
    ) -> io::Result<ScanEnd> {
        let mut window = Window::unloaded(file, READ_BYTES)?;
        while !self.has_enough(wanted) {
            if cursor.offset >= window.len {
                return Ok(ScanEnd::NoRecord);
            }
            let found = window.record(cursor.offset, cursor.crc)?;
            let Some(Step::Record { kind, data, crc, next }) = found else {
                return Ok(ScanEnd::NoRecord);
            };
            if self.take(kind, data).is_none() {
                return Ok(ScanEnd::Gap);
            }
            (cursor.offset, cursor.crc) = (next, Some(crc));
        }
        Ok(ScanEnd::Enough)
    }

    /// Processes one record. Returns `None` if the record does not continue the pending entries.
    fn take(&mut self, kind: RecordKind, data: &[u8]) -> Option<()> {
        let end = self.next + self.pending.len() as u64;
        match kind {
            RecordKind::Entry => {
                let entry = record::entry(data)?;
                let before = entry.index().saturating_sub(self.next) as usize;
                if entry.index() > end || before < self.settled.count {
                    return None;
                }
                self.pending.truncate(before);
                if entry.index() >= self.next {
                    self.pending.push_back(entry);
                }
            }
            RecordKind::State => {
                let commit = record::state(data)?.commit();
                // A commit index beyond the last entry means that a snapshot was installed, which
                // leaves a gap.
                if commit >= end {
                    return None;
                }
                self.settle(commit);
            }
            RecordKind::Snapshot => {
                let snapshot = record::snapshot(data)?;
                if self.term_of(snapshot.index()).is_some_and(|term| term != snapshot.term()) {
                    self.pending.truncate(self.settled.count);
                }
            }
            RecordKind::Crc | RecordKind::Metadata => {}
        }
        debug_assert!(self.settled.count <= self.pending.len(), "a committed entry was dropped");
        Some(())
    }

    fn has_enough(
        &mut self,
        ReadLimits { applied: (index, term), last, bytes }: ReadLimits,
    ) -> bool {
        // By raft's log matching property, if the applied entry is in the WAL, all entries before
        // it are final.
        if self.term_of(index) == Some(term) {
            self.settle(index);
        }
        self.next + self.settled.count as u64 > last || self.settled.bytes >= bytes
    }

    fn term_of(&self, index: u64) -> Option<u64> {
        self.pending.get(index.checked_sub(self.next)? as usize).map(Entry::term)
    }

    /// Marks the pending entries up to `index` as final.
    fn settle(&mut self, index: u64) {
        while let Some(entry) = self.pending.get(self.settled.count).filter(|e| e.index() <= index)
        {
            self.settled.count += 1;
            self.settled.bytes += size_of(entry);
        }
    }
}

/// Estimates the memory that an entry uses.
fn size_of(entry: &Entry) -> usize {
    entry.data().len() + 64
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use etch_api::pb::raftpb::{ConfState, EntryType, HardState};

    use super::super::{Batch, Options, Wal};
    use super::*;
    use crate::fs::MemDisk;

    struct Log {
        disk: Arc<dyn Disk>,
        wal: Wal,
        tail: Tail,
    }

    impl Log {
        fn new(segment_bytes: u64) -> Self {
            let (disk, dir): (Arc<dyn Disk>, _) = (Arc::new(MemDisk::new()), Path::new("/wal"));
            let wal = Wal::create(
                Arc::clone(&disk),
                dir,
                b"",
                Options { segment_bytes, fill: 0, keep_cached: false },
            );
            Self { disk, wal: wal.unwrap(), tail: Tail::new(dir, 1) }
        }

        fn append(&mut self, indexes: impl IntoIterator<Item = u64>, term: u64, commit: u64) {
            let entry = |i| Entry::typed(EntryType::EntryNormal, term, i, vec![7; 100].into());
            let entries = indexes.into_iter().map(entry).collect();
            let hard_state = Some(HardState::of(term, 0, commit));
            self.wal.append(&Batch { entries, hard_state }).unwrap();
            self.wal.sync().unwrap();
        }

        /// The terms of the next entries; `None` at a gap.
        fn terms(&mut self, applied: (u64, u64), bytes: usize) -> Option<Vec<u64>> {
            match self.tail.read(&*self.disk, applied, applied.0, bytes) {
                Err(WalError::NotFound { .. }) => None,
                entries => Some(entries.unwrap().iter().map(Entry::term).collect()),
            }
        }
    }

    #[test]
    fn an_entry_that_is_applied_waits_until_its_own_record_is_written() {
        let mut log = Log::new(1 << 20);
        log.append(1..=3, 1, 1);
        assert_eq!(log.terms((3, 2), usize::MAX), Some(vec![1]));
        log.append(2..=4, 2, 1);
        assert_eq!(log.terms((3, 2), usize::MAX), Some(vec![2, 2]));
        assert_eq!(log.terms((4, 2), usize::MAX), Some(vec![2]));
    }

    #[test]
    fn entries_that_a_snapshot_has_replaced_are_a_gap() {
        for index in [3, 9] {
            let mut log = Log::new(1 << 20);
            log.append(1..=4, 1, 1);
            log.wal.save_snapshot(index, 2, &ConfState::default()).unwrap();
            log.append([index + 1], 2, index + 1);
            assert_eq!(log.terms((index + 1, 2), usize::MAX), Some(vec![1]));
            assert_eq!(log.terms((index + 1, 2), usize::MAX), None);
            log.tail.seek(index + 1);
            assert_eq!(log.terms((index + 1, 2), usize::MAX), Some(vec![2]));
        }
    }

    #[test]
    fn a_damaged_segment_is_one_gap() {
        let mut log = Log::new(512);
        (1..=30).for_each(|index| log.append([index], 1, index - 1));
        let all = segments(&*log.disk, Path::new("/wal")).unwrap();
        log.disk.open(&all[1].path, Open::Write).unwrap().write_at(b"damage", 300).unwrap();
        while log.terms((30, 1), usize::MAX).is_some() {}
        log.tail.seek(all[2].index);
        let rest = log.terms((30, 1), usize::MAX).expect("the later segments are intact");
        assert_eq!(rest.len() as u64, 31 - all[2].index);
    }

    #[test]
    fn it_crosses_segments_in_bounded_steps_until_one_is_deleted() {
        let mut log = Log::new(512);
        (1..=30).for_each(|index| log.append([index], index, index - 1));
        for first in (1..=10).step_by(2) {
            assert_eq!(log.terms((30, 30), 200), Some(vec![first, first + 1]));
        }
        log.tail.seek(3);
        assert_eq!(log.terms((30, 30), 1), Some(vec![3]));
        log.wal.release_to(25);
        log.wal.purge(1).unwrap();
        assert_eq!(log.terms((30, 30), usize::MAX), None);
        log.tail.seek(29);
        assert_eq!(log.terms((30, 30), usize::MAX), Some(vec![29, 30]));
    }
}
