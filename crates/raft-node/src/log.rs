//! The raft log in memory, from which raft-rs reads entries. It keeps what followers may still need, and its
//! size is bounded. Not here: the log on disk (`etch_disk::wal`).

use std::collections::VecDeque;
use std::mem::size_of;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

/// The log's buffer is not shrunk below this capacity.
const SPARE_ENTRIES: usize = 1 << 18;

/// Returns the memory that an entry uses, including the struct, which dominates for small entries.
fn size(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data.len()
}

/// The metadata of the snapshot that a follower gets if the entries that it needs are dropped.
#[derive(Clone, Debug, Default)]
pub struct SnapshotPoint {
    /// The last applied entry.
    pub index: u64,
    /// The term of the last applied entry.
    pub term: u64,
    /// Raft's configuration at the last applied entry.
    pub conf_state: ConfState,
}

/// The entries after the last compaction, with the hard state and the configuration that were
/// loaded at startup.
///
/// Entries are appended before they are durable. Raft tracks which entries are durable, and counts
/// this member towards a quorum only for those.
pub struct Log {
    /// The log entries. The entry at position `i` has the raft index `offset + 1 + i`.
    entries: VecDeque<Entry>,
    /// Index and term of the last dropped entry.
    offset: u64,
    offset_term: u64,
    /// The bytes of memory that `entries` use.
    bytes: usize,
    start: RaftState,
    snapshot_point: SnapshotPoint,
}

impl Log {
    /// A log with the WAL's entries after `offset`.
    pub fn new(
        offset: u64,
        offset_term: u64,
        entries: Vec<Entry>,
        hard_state: HardState,
        conf_state: ConfState,
    ) -> Self {
        let bytes = entries.iter().map(size).sum();
        let start = RaftState::new(hard_state, conf_state);
        let snapshot_point = SnapshotPoint::default();
        let entries = entries.into();
        Self { entries, offset, offset_term, bytes, start, snapshot_point }
    }

    /// Appends entries. If they overlap the log, its conflicting suffix is truncated.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.offset && first.index <= self.last() + 1,
            "raft appends at {} to a log of {}..={}",
            first.index,
            self.offset + 1,
            self.last()
        );
        while self.last() >= first.index {
            let cut = self.entries.pop_back().expect("last() is above the offset");
            self.bytes -= size(&cut);
        }
        for entry in entries {
            debug_assert_eq!(entry.index, self.last() + 1, "the log would have a gap");
            self.bytes += size(entry);
            self.entries.push_back(entry.clone());
        }
    }

    /// Empties the log, which continues after a snapshot.
    pub fn restart(&mut self, index: u64, term: u64) {
        self.entries.clear();
        self.bytes = 0;
        (self.offset, self.offset_term) = (index, term);
    }

    /// Records the applied index, for snapshots.
    pub fn set_applied(&mut self, index: u64, term: u64, conf_state: &ConfState) {
        let snapshot_point = &mut self.snapshot_point;
        (snapshot_point.index, snapshot_point.term) = (index, term);
        if snapshot_point.conf_state != *conf_state {
            snapshot_point.conf_state.clone_from(conf_state);
        }
    }

    /// Drops the entries up to `index`, which must be applied.
    pub fn compact(&mut self, index: u64) {
        while self.offset < index {
            let Some(gone) = self.entries.pop_front() else { break };
            debug_assert_eq!(gone.index, self.offset + 1, "the log has a gap");
            self.bytes -= size(&gone);
            (self.offset, self.offset_term) = (gone.index, gone.term);
        }
        let count = self.entries.len();
        if self.entries.capacity() > SPARE_ENTRIES.max(4 * count) {
            self.entries.shrink_to(2 * count);
        }
    }

    /// Drops the oldest entries, at most up to `index`, until the log is no larger than `bytes`.
    pub fn shrink(&mut self, index: u64, bytes: usize) {
        while self.bytes > bytes && self.offset < index {
            self.compact(self.offset + 1);
        }
    }

    /// Iterates over the entries in memory up to and including `index`.
    pub fn until(&self, index: u64) -> impl DoubleEndedIterator<Item = &Entry> {
        let count = index.saturating_sub(self.offset) as usize;
        self.entries.range(..count.min(self.entries.len()))
    }

    /// The index of the last dropped entry.
    pub fn compacted(&self) -> u64 {
        self.offset
    }

    /// The hard state with which the member has started.
    pub fn first_hard_state(&self) -> &HardState {
        &self.start.hard_state
    }

    /// The last entry's index.
    pub fn last(&self) -> u64 {
        self.offset + self.entries.len() as u64
    }

    /// Bytes of memory that the entries take.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The term of an entry in the log, or of the last dropped one.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.offset {
            return Some(self.offset_term);
        }
        let at = index.checked_sub(self.offset + 1)?;
        self.entries.get(usize::try_from(at).ok()?).map(|e| e.term)
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(self.start.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low <= self.offset {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let from = (low - self.offset - 1) as usize;
        let to = (high - self.offset - 1) as usize;
        let limit = max_size.into().unwrap_or(u64::MAX);
        let mut out = Vec::new();
        let mut size = 0;
        for entry in self.entries.range(from..to) {
            // The other fields of an encoded entry take at most 24 bytes.
            size += entry.data.len() as u64 + 24;
            if size > limit && !out.is_empty() {
                break;
            }
            out.push(entry.clone());
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> Result<u64> {
        let missing =
            if index < self.offset { StorageError::Compacted } else { StorageError::Unavailable };
        self.term_of(index).ok_or(Error::Store(missing))
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.offset + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    /// Raft calls this when a follower needs dropped entries. It gets only the metadata: the database is sent
    /// separately after the next commit, and may be at a later index.
    fn snapshot(&self, request_index: u64, _to: u64) -> Result<Snapshot> {
        let SnapshotPoint { index, term, conf_state } = &self.snapshot_point;
        if *index == 0 || *index < request_index {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (*index, *term);
        metadata.set_conf_state(conf_state.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 10].into(), ..Entry::default() }
    }

    fn log() -> Log {
        let entries = vec![entry(6, 2), entry(7, 2), entry(8, 3)];
        Log::new(5, 1, entries, HardState::default(), ConfState::default())
    }

    fn read(log: &Log, low: u64, high: u64, max: u64) -> Vec<u64> {
        let context = GetEntriesContext::empty(false);
        log.entries(low, high, max, context).unwrap().iter().map(|e| e.index).collect()
    }

    #[test]
    fn entries_are_read_within_the_size_limit() {
        let log = log();
        assert_eq!((log.first_index().unwrap(), log.last_index().unwrap()), (6, 8));
        assert_eq!(read(&log, 6, 9, u64::MAX), [6, 7, 8]);
        assert_eq!(read(&log, 6, 9, 70), [6, 7]);
        assert_eq!(read(&log, 6, 9, 0), [6], "never less than one");
        assert_eq!((log.term(5).unwrap(), log.term(8).unwrap()), (1, 3));
        assert!(log.term(4).is_err() && log.term(9).is_err());
    }

    #[test]
    fn an_overlapping_append_cuts_the_old_tail() {
        let mut log = log();
        log.append(&[entry(7, 4)]);
        assert_eq!((log.last(), log.bytes()), (7, 2 * size(&entry(7, 4))));
        assert_eq!(log.term(7).unwrap(), 4);
    }

    #[test]
    fn compaction_keeps_the_term_of_the_last_entry_gone() {
        let mut log = log();
        log.compact(7);
        assert_eq!((log.offset, log.term(7).unwrap(), log.bytes()), (7, 2, size(&entry(8, 3))));
        let context = GetEntriesContext::empty(false);
        assert!(log.entries(7, 8, None, context).is_err());
    }

    /// Small entries take several times the memory of their data, and a member that catches up may want millions.
    #[test]
    fn many_small_entries_count_with_all_their_memory_and_give_it_back() {
        let mut log = log();
        for index in 9..9 + SPARE_ENTRIES as u64 {
            log.append(&[Entry { index, term: 3, ..Entry::default() }]);
        }
        assert!(log.bytes() > SPARE_ENTRIES * size_of::<Entry>());
        assert!(log.entries.capacity() > SPARE_ENTRIES);
        log.compact(log.last() - 5);
        assert!(log.entries.capacity() <= SPARE_ENTRIES, "room for {}", log.entries.capacity());
        assert_eq!((log.entries.len(), log.bytes()), (5, 5 * size_of::<Entry>()));
    }

    #[test]
    fn an_empty_log_gives_raft_neither_entries_nor_a_snapshot() {
        let log = Log::new(0, 0, Vec::new(), <_>::default(), <_>::default());
        let entries = log.entries(1, 2, None, GetEntriesContext::empty(false));
        assert_eq!(entries.err(), Some(StorageError::Unavailable.into()));
        assert_eq!(
            log.snapshot(0, 2).err(),
            Some(StorageError::SnapshotTemporarilyUnavailable.into())
        );
    }
}
