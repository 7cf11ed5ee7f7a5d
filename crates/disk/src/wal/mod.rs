//! The write-ahead log (WAL), in etcd's file format. It stores the raft entries and hard state.
//!
//! [`Wal`] appends batches to the last segment file, and starts a new segment when that is full.
//! The caller decides when to sync: it appends all waiting batches, and then calls [`Wal::sync`]
//! once. [`Tail`] follows a WAL that is being written.
//!
//! See `docs/internals/format.md` for the format, and for how a torn write is told from
//! corruption.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use etch_api::pb::raftpb::{ConfState, Entry, HardState};
use etch_api::pb::walpb;
use etch_mutant::mutant;

use crate::fs::{Disk, File, sync_dir_above};

mod end;
mod error;
mod open;
mod read;
mod record;
mod segment;
mod tail;
#[cfg(test)]
mod tests;
mod window;
mod zero_fill;

pub use error::WalError;
pub use open::{
    Entries, Recovered, Torn, is_abandoned, last_hard_state, newest_snapshot, read, records,
    replay, replay_valid, valid_records, valid_snapshots, valid_snapshots_from,
};
pub use read::Position;
pub use segment::{SegmentName, segments};
pub use tail::Tail;
use zero_fill::{FILL_BYTES, ZeroFill};

/// The size at which a segment is closed and a new one is started.
pub const SEGMENT_BYTES: u64 = 64_000_000;

/// Large batches are written in pieces that end at multiples of this offset. A piece is still in
/// the processor's cache when the kernel copies it, and the kernel can cache it as one folio.
const PIECE: usize = 128 << 10;

/// The page size. Zero padding is written page by page, and the last partial page of a write is
/// written separately.
///
/// The kernel may cache one long write as one large folio. Every later append to that folio would
/// mark all of it as dirty, and count all of it as written.
const PAGE: usize = 4096;

/// Options for writing the WAL.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The size to which a segment is preallocated, and at which a new segment is started.
    pub segment_bytes: u64,
    /// A small write into never-written blocks is padded with zeros up to the next multiple of this
    /// size, which speeds up later syncs. 0 disables the padding.
    pub fill: u64,
    /// Whether large writes stay in the page cache after their sync, because a [`Tail`] will read
    /// them. Otherwise they are dropped, so that the next writes can reuse the memory.
    pub keep_cached: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { segment_bytes: SEGMENT_BYTES, fill: FILL_BYTES, keep_cached: false }
    }
}

/// Entries and a hard state that are appended to the WAL together.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The entries, in order. An entry with an existing index replaces that entry and all later
    /// entries.
    pub entries: Vec<Entry>,
    /// The hard state, if it has changed.
    pub hard_state: Option<HardState>,
}

/// The type of a WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    /// The member ID and cluster ID (`etcdserverpb.Metadata`).
    Metadata,
    /// `raftpb.Entry`.
    Entry,
    /// `raftpb.HardState`.
    State,
    /// The running checksum.
    Crc,
    /// `walpb.Snapshot`.
    Snapshot,
}

/// An open segment file. The WAL writer also holds its lock.
struct OpenSegment {
    name: SegmentName,
    file: Arc<dyn File>,
}

/// The log, open for writing.
///
/// After a failed write or sync, every later write returns [`WalError::Poisoned`]. The kernel may
/// have dropped the pages that it could not write, so a second sync could succeed although the data
/// is lost.
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    metadata: Bytes,
    /// The last hard state appended; each new segment repeats it.
    state: HardState,
    /// The last index appended, which names the next segment.
    last_index: u64,
    /// The index of the last snapshot recorded since the WAL was opened.
    noted: u64,
    /// The open segments, starting with the one that contains the newest snapshot. Appends
    /// go to the last segment. The list is never empty, and its sequence numbers are consecutive.
    held: VecDeque<OpenSegment>,
    /// The offset in the last segment at which `buf` will be written.
    offset: u64,
    zero_fill: ZeroFill,
    /// The offset of the first [piece](PIECE) that was written since the last sync.
    first_piece: Option<u64>,
    /// The checksum after the last record in the buffer.
    crc: u32,
    /// The records that are not written yet. The buffer is empty at each sync.
    buf: Vec<u8>,
    poisoned: bool,
}

impl Wal {
    /// Atomically creates a WAL in `dir`, by renaming its first segment into place. `metadata` is
    /// repeated in each segment. Fails if `dir` already has a WAL. Other files in `dir` are kept.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        metadata: &[u8],
        options: Options,
    ) -> Result<Wal, WalError> {
        let at = |path: &Path| in_file(path.to_owned());
        if exists(disk.as_ref(), dir)? {
            return Err(WalError::Exists(dir.into()));
        }
        let tmp = dir.join(segment::NEXT);
        let create_file = || {
            disk.create_dir_all(dir).map_err(at(dir))?;
            segment::create(disk.as_ref(), &tmp, options.segment_bytes)
        };
        let file = match create_file() {
            // Like etcd, replace an empty directory that belongs to another user.
            Err(WalError::Io { error, .. })
                if error.kind() == io::ErrorKind::PermissionDenied
                    && disk.list(dir).is_ok_and(|names| names.is_empty())
                    && disk.remove_dir_all(dir).is_ok() =>
            {
                create_file()?
            }
            created => created?,
        };

        let mut buf = Vec::new();
        let mut crc = 0;
        record::put_crc(&mut buf, crc);
        record::put_metadata(&mut buf, &mut crc, metadata);
        record::put_snapshot(&mut buf, &mut crc, &walpb::Snapshot::of(0, 0, None));
        file.write_at(&buf, 0).and_then(|()| file.sync()).map_err(at(&tmp))?;
        let name = segment::name(0, 0);
        disk.rename(&tmp, &dir.join(&name)).and_then(|()| disk.sync_dir(dir)).map_err(at(dir))?;
        let parent = dir.parent().filter(|up| !up.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        sync_dir_above(disk.as_ref(), parent).map_err(at(parent))?;

        let held =
            OpenSegment { name: SegmentName { seq: 0, index: 0, path: dir.join(name) }, file };
        Ok(Wal {
            disk,
            dir: dir.into(),
            options,
            metadata: Bytes::copy_from_slice(metadata),
            state: HardState::default(),
            last_index: 0,
            noted: 0,
            held: VecDeque::from([held]),
            offset: buf.len() as u64,
            zero_fill: ZeroFill::default(),
            first_piece: None,
            crc,
            buf,
            poisoned: false,
        }
        .with_empty_buffer())
    }

    /// Opens the WAL for writing, and reads the entries after the snapshot `at`. `at` must be one
    /// of [`valid_snapshots`], or have index 0 and term 0.
    ///
    /// A torn tail is durably removed before this returns. Any other unreadable data is an error,
    /// and leaves the files unchanged.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        at: &walpb::Snapshot,
        options: Options,
    ) -> Result<(Wal, Recovered), WalError> {
        let mut entries = Vec::new();
        let (wal, recovered) = open::open(disk, dir, at, options, &mut entries)?;
        Ok((wal, Recovered { entries, ..recovered }))
    }

    /// Like [`Wal::open`], but streams the entries to `entries` instead of collecting them.
    pub fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        at: &walpb::Snapshot,
        options: Options,
        entries: &mut dyn Entries,
    ) -> Result<(Wal, Recovered), WalError> {
        open::open(disk, dir, at, options, entries)
    }

    /// Appends a batch to the write buffer. The batch is in the file after [`Wal::flush`], and
    /// durable after [`Wal::sync`]. If the segment is full, this call syncs it and starts the next
    /// segment.
    pub fn append(&mut self, batch: &Batch) -> Result<(), WalError> {
        self.guard(|wal| {
            // A snapshot from the leader is valid only once a hard state commits it, and the
            // entries after it are unusable without it. A crash could keep this batch's entries but
            // lose its final hard state, so first write a hard state that commits the snapshot.
            if let Some(state) = &batch.hard_state
                && !batch.entries.is_empty()
                && wal.state.commit() < wal.noted
                && wal.noted <= state.commit()
            {
                let state = HardState::of(state.term(), state.vote(), wal.noted);
                record::put_state(&mut wal.buf, &mut wal.crc, &state);
            }
            wal.zero_fill.add_entries(batch.entries.len());
            for entry in &batch.entries {
                record::put_entry(&mut wal.buf, &mut wal.crc, entry);
                wal.last_index = entry.index();
                wal.write_pieces()?;
            }
            if let Some(state) = &batch.hard_state
                && !is_empty(state)
            {
                let state = HardState::of(state.term(), state.vote(), state.commit());
                record::put_state(&mut wal.buf, &mut wal.crc, &state);
                wal.state = state;
            }
            if wal.tail_bytes() >= wal.options.segment_bytes { wal.roll() } else { Ok(()) }
        })
    }

    /// Writes the buffered records to the file, without syncing.
    pub fn flush(&mut self) -> Result<(), WalError> {
        self.guard(Self::write_out)
    }

    /// Writes the buffered records, and makes everything appended so far durable with one
    /// `fdatasync`.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.guard(|wal| {
            wal.write_out()?;
            wal.sync_tail()
        })
    }

    /// Appends and syncs a snapshot record. The snapshot itself must already be durable.
    pub fn save_snapshot(
        &mut self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<(), WalError> {
        if index == 0 {
            return Err(WalError::Invalid("a snapshot of nothing"));
        }
        self.guard(|wal| {
            let note = walpb::Snapshot::of(index, term, Some(conf_state.clone()));
            record::put_snapshot(&mut wal.buf, &mut wal.crc, &note);
            wal.last_index = wal.last_index.max(index);
            wal.noted = index;
            wal.write_out()?;
            wal.sync_tail()
        })
    }

    /// Releases the segments that end before `index`, the index of the newest snapshot.
    /// [`Wal::purge`] can then delete them. Returns their number.
    pub fn release_to(&mut self, index: u64) -> usize {
        let needed = self.held.iter().rposition(|h| h.name.index <= index).unwrap_or(0);
        self.held.drain(..needed).count()
    }

    /// Removes the oldest released segments until at most `max` segments are left, and returns
    /// their paths. A `max` of 0 keeps all segments. Each removal is synced before the next, so
    /// that a crash leaves no gap.
    pub fn purge(&mut self, max: usize) -> Result<Vec<PathBuf>, WalError> {
        let mut removed = Vec::new();
        if max == 0 {
            return Ok(removed);
        }
        let first_held = self.held.front().map_or(0, |h| h.name.seq);
        debug_assert_eq!(self.tail_seq() - first_held, self.held.len() as u64 - 1);
        let found = segments(self.disk.as_ref(), &self.dir)?;
        let surplus = found.len().saturating_sub(max);
        for old in found.into_iter().take(surplus).take_while(|s| s.seq < first_held) {
            self.disk.remove(&old.path).map_err(in_file(old.path.clone()))?;
            self.disk.sync_dir(&self.dir).map_err(in_file(self.dir.clone()))?;
            removed.push(old.path);
        }
        Ok(removed)
    }

    /// Index of the last entry appended, or of a snapshot beyond it.
    pub fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Bytes in the segment that is written to, the buffer included.
    pub fn tail_bytes(&self) -> u64 {
        self.offset + self.buf.len() as u64
    }

    /// Sequence number of the segment that is written to.
    pub fn tail_seq(&self) -> u64 {
        self.tail().name.seq
    }

    /// Returns whether the current segment's path still refers to the open file. It does not if the
    /// directory was removed or replaced. The check is cheap.
    pub fn is_in_place(&self) -> io::Result<bool> {
        let OpenSegment { name, file } = self.tail();
        file.is_at(&name.path)
    }

    /// Returns the path of the segment that is being written.
    pub fn tail_path(&self) -> &Path {
        &self.tail().name.path
    }

    /// Syncs and closes the WAL. Dropping a `Wal` instead may lose unsynced records.
    pub fn close(mut self) -> Result<(), WalError> {
        self.sync()
    }

    /// Runs a write operation, unless the WAL is poisoned. A failure poisons the WAL.
    fn guard(
        &mut self,
        step: impl FnOnce(&mut Self) -> Result<(), WalError>,
    ) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        // Poison the WAL in advance, so that it stays poisoned if `step` panics.
        self.poisoned = true;
        let result = step(self);
        self.poisoned = result.is_err();
        result
    }

    /// Writes the buffer up to the last multiple of [`PIECE`] in the file, once it has that many bytes.
    fn write_pieces(&mut self) -> Result<(), WalError> {
        if self.buf.len() < PIECE {
            return Ok(());
        }
        let len = (piece_start(self.tail_bytes()) - self.offset) as usize;
        let OpenSegment { name, file } = self.tail();
        file.write_at(&self.buf[..len], self.offset).map_err(in_file(name.path.clone()))?;
        self.first_piece.get_or_insert(piece_start(self.offset));
        self.offset += len as u64;
        self.buf.drain(..len);
        // Release the extra capacity left by an unusually large entry.
        self.buf.shrink_to(4 * PIECE);
        self.zero_fill.after_large_write();
        Ok(())
    }

    fn write_out(&mut self) -> Result<(), WalError> {
        if self.buf.is_empty() {
            return Ok(());
        }
        let end = self.tail_bytes();
        let zeros = self.zero_fill.after_write(
            self.buf.len(),
            end,
            self.options.fill,
            self.options.segment_bytes,
        );
        let OpenSegment { name, file } = self.tail();
        let write = || {
            let whole = self.buf.len().saturating_sub(end as usize % PAGE);
            let (pages, last) = self.buf.split_at(whole);
            for (bytes, at) in [(pages, self.offset), (last, self.offset + whole as u64)] {
                if !bytes.is_empty() {
                    file.write_at(bytes, at)?;
                }
            }
            zeros.map_or(Ok(()), |to| segment::zero(file.as_ref(), end, to))
        };
        write().map_err(in_file(name.path.clone()))?;
        self.offset = end;
        self.buf.clear();
        Ok(())
    }

    fn sync_tail(&mut self) -> Result<(), WalError> {
        debug_assert!(self.buf.is_empty(), "a sync leaves records unwritten");
        let first_piece = self.first_piece.take().filter(|_| !self.options.keep_cached);
        let OpenSegment { name, file } = self.tail();
        file.sync().map_err(in_file(name.path.clone()))?;
        if let Some(from) = first_piece {
            // The last piece stays cached, because the next write continues in it.
            file.evict(from..piece_start(self.offset));
        }
        Ok(())
    }

    /// Starts the next segment. For crash safety, both the old segment and the new segment's header
    /// records are synced before the new segment is renamed into place.
    fn roll(&mut self) -> Result<(), WalError> {
        self.write_out()?;
        let OpenSegment { name, file } = self.tail();
        let path = name.path.clone();
        let seq = name.seq + 1;
        // Truncate even if the records extend past the preallocated size. XFS then has
        // speculatively allocated more blocks, and keeps them until a truncation.
        file.set_len(self.offset).map_err(in_file(path))?;
        self.sync_tail()?;

        let tmp = self.dir.join(segment::NEXT);
        let file = segment::create(self.disk.as_ref(), &tmp, self.options.segment_bytes)?;
        record::put_crc(&mut self.buf, self.crc);
        record::put_metadata(&mut self.buf, &mut self.crc, &self.metadata);
        if !is_empty(&self.state) {
            record::put_state(&mut self.buf, &mut self.crc, &self.state);
        }
        file.write_at(&self.buf, 0).and_then(|()| file.sync()).map_err(in_file(tmp.clone()))?;
        let index = self.last_index + 1;
        let path = self.dir.join(segment::name(seq, index));
        self.disk.rename(&tmp, &path).map_err(in_file(path.clone()))?;
        self.sync_segment_names()?;

        self.offset = self.buf.len() as u64;
        self.zero_fill.filled_to = 0;
        self.buf.clear();
        self.held.push_back(OpenSegment { name: SegmentName { seq, index, path }, file });
        Ok(())
    }

    fn sync_segment_names(&self) -> Result<(), WalError> {
        mutant!(UnsyncedSegmentName, return Ok(()));
        self.disk.sync_dir(&self.dir).map_err(in_file(self.dir.clone()))
    }

    fn tail(&self) -> &OpenSegment {
        // `held` is never empty, because `release_to` always keeps the last segment.
        &self.held[self.held.len() - 1]
    }

    fn with_empty_buffer(mut self) -> Self {
        self.buf.clear();
        self
    }
}

/// Whether there is a log in this directory. A directory that cannot be read is an error.
pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    match segments(disk, dir) {
        Err(WalError::Io { error, .. }) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => Ok(!found?.is_empty()),
    }
}

/// Durably removes the log in this directory, if there is one. The directory and its other files stay.
pub fn remove(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    if !exists(disk, dir)? {
        return Ok(());
    }
    for segment in segments(disk, dir)? {
        disk.remove(&segment.path).map_err(in_file(segment.path))?;
    }
    disk.sync_dir(dir).map_err(in_file(dir.into()))
}

/// Returns the offset of the [piece](PIECE) that contains `offset`.
fn piece_start(offset: u64) -> u64 {
    offset - offset % PIECE as u64
}

/// Returns whether this is raft's empty hard state, with no term, vote or commit index.
fn is_empty(state: &HardState) -> bool {
    state.term() == 0 && state.vote() == 0 && state.commit() == 0
}

fn in_file(path: PathBuf) -> impl FnOnce(io::Error) -> WalError {
    move |error| WalError::Io { path, error }
}
