//! Recovery: finds the segments after a snapshot and reads their records.
//!
//! Opening the WAL for writing removes a torn tail. The other functions only read, and serve tools
//! and the search for snapshot records.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use etch_api::pb::raftpb::{ConfState, Entry, HardState};
use etch_api::pb::walpb;

use super::end::{End, cut, sync_end};
use super::read::{Position, Step};
use super::segment::{self, SegmentName, segments};
use super::window::{Ending, Window};
use super::{OpenSegment, Options, RecordKind, Wal, WalError, in_file, record};
use crate::fs::{Disk, Open};

/// The number of segments that a reader opens in advance, so that a concurrent purge cannot remove
/// them.
const OPEN_AHEAD: usize = 256;

/// The raft state recovered from the WAL, starting at a snapshot.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The metadata that was passed to [`Wal::create`].
    pub metadata: Bytes,
    /// The last hard state.
    pub hard_state: HardState,
    /// The entries after the snapshot, excluding overwritten entries. Entries beyond the hard
    /// state's commit index may still be replaced.
    pub entries: Vec<Entry>,
    /// The raft configuration stored in the snapshot record.
    pub conf_state: Option<ConfState>,
    /// The index of the last entry, or of the snapshot if there are no entries.
    pub last_index: u64,
    /// The torn tail, if any, that [`Wal::open`] removed or [`read`] skipped.
    pub torn: Option<Torn>,
}

/// A torn tail: an incomplete, never acknowledged write at the end of the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Torn {
    /// The path of the last segment.
    pub path: PathBuf,
    /// The offset at which the valid records end.
    pub offset: u64,
    /// The number of bytes from `offset` through the last nonzero byte.
    pub bytes: u64,
    /// A description of how the write is incomplete.
    pub what: &'static str,
}

/// A sink for the entries that are replayed from the WAL.
pub trait Entries {
    /// Discards all but the first `count` entries received so far.
    fn truncate(&mut self, count: u64);

    /// Receives the next entry. Entries have consecutive indexes.
    fn push(&mut self, entry: Entry);

    /// Called for each hard state record, with its commit index.
    fn committed(&mut self, _index: u64) {}

    /// The applied index of the database. The log is durable up to this entry (invariant I4), so
    /// [`Wal::open_with`] does not write the earlier records again.
    fn applied(&self) -> u64 {
        0
    }
}

impl Entries for Vec<Entry> {
    fn truncate(&mut self, count: u64) {
        Vec::truncate(self, count as usize);
    }

    fn push(&mut self, entry: Entry) {
        Vec::push(self, entry);
    }
}

/// Discards the entries.
impl Entries for () {
    fn truncate(&mut self, _: u64) {}

    fn push(&mut self, _: Entry) {}
}

/// Builds a [`Recovered`] from the WAL's records.
struct Replay<'e> {
    at: walpb::Snapshot,
    entries: &'e mut dyn Entries,
    /// The number of entries currently in `entries`.
    count: u64,
    matched: bool,
    /// The term of the most recently read entry at the snapshot's index.
    term_at: Option<u64>,
    /// The index of the last entry, or of a later snapshot. It determines the name of the next
    /// segment.
    tail_index: u64,
    /// The position of the last entry that is known to be durable.
    durable: Option<Position>,
    metadata: Option<Bytes>,
    out: Recovered,
}

pub(super) fn open(
    disk: Arc<dyn Disk>,
    dir: &Path,
    at: &walpb::Snapshot,
    options: Options,
    entries: &mut dyn Entries,
) -> Result<(Wal, Recovered), WalError> {
    let names = select(disk.as_ref(), dir, at.index())?;
    let held = names.into_iter().map(|name| open_file(disk.as_ref(), name, Open::Write));
    let held = held.collect::<Result<Vec<OpenSegment>, WalError>>()?;
    for OpenSegment { name, file } in &held {
        if !file.try_lock_segment().map_err(in_file(name.path.clone()))? {
            return Err(WalError::Locked(name.path.clone()));
        }
    }
    let mut replay = Replay::new(at, entries);
    let end =
        scan(Extent::File, (held.len(), held.iter().map(OpenSegment::share)), |at, kind, data| {
            replay.take(at, kind, data)
        })?;
    let durable = replay.durable;
    let (recovered, tail_index) = replay.finish(end.torn.clone())?;

    // The whole WAL is valid, so files may be modified from here on.
    let tail = &held[held.len() - 1];
    cut(disk.as_ref(), dir, tail, &end)?;
    let durable = durable.filter(|at| at.seq == tail.name.seq).map_or(0, |at| at.offset);
    sync_end(disk.as_ref(), dir, tail, durable, &end)?;
    let mut filled_to = 0;
    if end.len < options.segment_bytes {
        // Preallocate a segment that another program has copied or truncated. A full disk is not an
        // error here, because the WAL can still be read.
        match tail.file.allocate(end.len, options.segment_bytes) {
            Ok(()) => {}
            Err(e) if crate::fs::is_full(&e) => filled_to = u64::MAX,
            Err(e) => return Err(in_file(tail.name.path.clone())(e)),
        }
    }
    for stale in segment::UNFINISHED.map(|name| dir.join(name)) {
        if disk.exists(&stale).map_err(in_file(stale.clone()))? {
            disk.remove(&stale).map_err(in_file(stale))?;
        }
    }
    let wal = Wal {
        disk,
        dir: dir.into(),
        options,
        metadata: recovered.metadata.clone(),
        state: recovered.hard_state,
        last_index: tail_index,
        noted: 0,
        held: VecDeque::from(held),
        offset: end.offset,
        zero_fill: super::ZeroFill::new(filled_to),
        first_piece: None,
        crc: end.crc,
        buf: Vec::new(),
        poisoned: false,
    };
    Ok((wal, recovered))
}

/// Returns what [`Wal::open`] would recover, without locking or changing any file. Tools can call
/// this while a server runs. A torn tail is skipped.
pub fn read(disk: &dyn Disk, dir: &Path, at: &walpb::Snapshot) -> Result<Recovered, WalError> {
    let mut entries = Vec::new();
    let recovered = replay(disk, dir, at, &mut entries)?;
    Ok(Recovered { entries, ..recovered })
}

/// Like [`read`], but streams the entries to `entries` instead of collecting them.
pub fn replay(
    disk: &dyn Disk,
    dir: &Path,
    at: &walpb::Snapshot,
    entries: &mut dyn Entries,
) -> Result<Recovered, WalError> {
    replay_to(Extent::File, disk, dir, at, entries)
}

/// Like [`replay`], but does not read the empty part of a segment to look for a torn tail.
pub fn replay_valid(
    disk: &dyn Disk,
    dir: &Path,
    at: &walpb::Snapshot,
    entries: &mut dyn Entries,
) -> Result<Recovered, WalError> {
    replay_to(Extent::Records, disk, dir, at, entries)
}

fn replay_to(
    extent: Extent,
    disk: &dyn Disk,
    dir: &Path,
    at: &walpb::Snapshot,
    entries: &mut dyn Entries,
) -> Result<Recovered, WalError> {
    let names = select(disk, dir, at.index())?;
    let mut replay = Replay::new(at, entries);
    let end = scan(extent, files(disk, names), |at, kind, data| replay.take(at, kind, data))?;
    Ok(replay.finish(end.torn)?.0)
}

/// Calls `visit` with the position, type and payload of every record, and returns the torn tail, if
/// any. Starts at the segment that contains `index`, or at the oldest remaining segment. Does not
/// lock or change any file.
pub fn records(
    disk: &dyn Disk,
    dir: &Path,
    index: u64,
    visit: impl FnMut(Position, RecordKind, &[u8]),
) -> Result<Option<Torn>, WalError> {
    Ok(scan_from(Extent::File, disk, dir, index, visit)?.torn)
}

/// Like [`records`], but does not read the empty part of a segment to look for a torn tail.
pub fn valid_records(
    disk: &dyn Disk,
    dir: &Path,
    index: u64,
    visit: impl FnMut(Position, RecordKind, &[u8]),
) -> Result<(), WalError> {
    scan_from(Extent::Records, disk, dir, index, visit).map(drop)
}

fn scan_from(
    extent: Extent,
    disk: &dyn Disk,
    dir: &Path,
    index: u64,
    mut visit: impl FnMut(Position, RecordKind, &[u8]),
) -> Result<End, WalError> {
    scan(extent, files(disk, select_or_all(disk, dir, index)?), |at, kind, data| {
        visit(Position { seq: at.name.seq, offset: at.offset }, kind, data);
        Ok(())
    })
}

/// Returns the WAL's snapshot records up to the commit index, sorted by index. The WAL can be
/// opened at any of them whose segment still exists.
///
/// File order can differ from index order: a local snapshot can be recorded after a newer snapshot
/// from the leader.
pub fn valid_snapshots(disk: &dyn Disk, dir: &Path) -> Result<Vec<walpb::Snapshot>, WalError> {
    valid_snapshots_from(disk, dir, 0)
}

/// Returns the [`valid_snapshots`] at or after `index`, without reading the segments that end
/// before `index`.
pub fn valid_snapshots_from(
    disk: &dyn Disk,
    dir: &Path,
    index: u64,
) -> Result<Vec<walpb::Snapshot>, WalError> {
    let mut notes = Vec::new();
    let commit = scan_notes(disk, dir, index, |note| notes.push(note))?;
    notes.retain(|n| (index..=commit).contains(&n.index()));
    notes.sort_by_key(walpb::Snapshot::index);
    Ok(notes)
}

/// Returns the last hard state in the last segment, or an empty hard state if that segment has
/// none. Earlier segments are not read.
pub fn last_hard_state(disk: &dyn Disk, dir: &Path) -> Result<HardState, WalError> {
    let mut state = HardState::default();
    scan(Extent::Records, files(disk, select(disk, dir, u64::MAX)?), |at, kind, data| {
        if kind == RecordKind::State {
            state = at.good(record::state(data))?;
        }
        Ok(())
    })?;
    Ok(state)
}

/// Returns the last of [`valid_snapshots`]. Reads the WAL twice instead of keeping all snapshot
/// records in memory.
pub fn newest_snapshot(disk: &dyn Disk, dir: &Path) -> Result<Option<walpb::Snapshot>, WalError> {
    let commit = scan_notes(disk, dir, 0, drop)?;
    let mut newest: Option<walpb::Snapshot> = None;
    scan_notes(disk, dir, 0, |note| {
        let is_newer = newest.as_ref().is_none_or(|newest| newest.index() <= note.index());
        if is_newer && note.index() <= commit {
            newest = Some(note);
        }
    })?;
    Ok(newest)
}

/// Returns whether `snapshot` came from the leader and was recorded but never installed, and the
/// log later reached the snapshot's index through ordinary entries.
///
/// A local snapshot is recognized by being committed before it is recorded. An installed snapshot
/// is recognized by the log lacking the entry at its index.
pub fn is_abandoned(
    disk: &dyn Disk,
    dir: &Path,
    snapshot: &walpb::Snapshot,
) -> Result<bool, WalError> {
    let mut commit = 0;
    let mut is_from_leader = false;
    let mut has_entry = false;
    let index = snapshot.index();
    scan(Extent::Records, files(disk, all_segments(disk, dir)?), |at, kind, data| {
        match kind {
            RecordKind::State => commit = at.good(record::state(data))?.commit(),
            RecordKind::Snapshot if at.good(record::snapshot(data))?.index() == index => {
                is_from_leader = commit < index;
            }
            RecordKind::Entry => {
                let entry = at.good(record::entry(data))?;
                if entry.index() <= index {
                    has_entry = (entry.index(), entry.term()) == (index, snapshot.term());
                }
            }
            _ => {}
        }
        Ok(())
    })?;
    Ok(is_from_leader && has_entry)
}

/// Calls `f` with each snapshot record at which the WAL can be opened, whether committed or not.
/// Records below the index `from` may be left out. Returns the last commit index.
fn scan_notes(
    disk: &dyn Disk,
    dir: &Path,
    from: u64,
    mut f: impl FnMut(walpb::Snapshot),
) -> Result<u64, WalError> {
    let mut commit = 0;
    // In an earlier segment, a record at or above `from` would be skipped by `is_passed` below.
    let names = select_or_all(disk, dir, from)?;
    let begins: Vec<(u64, u64)> = names.iter().map(|name| (name.seq, name.index)).collect();
    // After a crash, only the record of a leader's snapshot may remain, and the old log continues
    // after it. Skip such a record if opening the WAL at its index would start in a later segment,
    // which lacks the record.
    let is_passed = |note: &walpb::Snapshot, seq: u64| {
        begins.iter().any(|(later, index)| *later > seq && *index <= note.index())
    };
    scan(Extent::Records, files(disk, names), |at, kind, data| {
        match kind {
            RecordKind::Snapshot => {
                let note = at.good(record::snapshot(data))?;
                if !is_passed(&note, at.name.seq) {
                    f(note);
                }
            }
            RecordKind::State => commit = at.good(record::state(data))?.commit(),
            _ => {}
        }
        Ok(())
    })?;
    Ok(commit)
}

fn all_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
    let names = segments(disk, dir)?;
    if names.is_empty() {
        return Err(WalError::NotFound { dir: dir.into(), index: 0 });
    }
    check_sequence(&names)?;
    Ok(names)
}

/// Returns the segments needed to read the entries after `index`.
fn select(disk: &dyn Disk, dir: &Path, index: u64) -> Result<Vec<SegmentName>, WalError> {
    let mut names = segments(disk, dir)?;
    let Some(first) = names.iter().rposition(|s| s.index <= index) else {
        return Err(WalError::NotFound { dir: dir.into(), index });
    };
    names.drain(..first);
    check_sequence(&names)?;
    Ok(names)
}

/// Like [`select`], but returns all segments if the oldest one begins after `index`.
fn select_or_all(disk: &dyn Disk, dir: &Path, index: u64) -> Result<Vec<SegmentName>, WalError> {
    match select(disk, dir, index) {
        Err(WalError::NotFound { .. }) => all_segments(disk, dir),
        names => names,
    }
}

fn check_sequence(names: &[SegmentName]) -> Result<(), WalError> {
    match names.windows(2).find(|pair| pair[0].seq + 1 != pair[1].seq) {
        Some(pair) => Err(WalError::MissingSegment(pair[1].path.clone())),
        None => Ok(()),
    }
}

fn open_file(disk: &dyn Disk, name: SegmentName, how: Open) -> Result<OpenSegment, WalError> {
    let file = disk.open(&name.path, how).map_err(in_file(name.path.clone()))?;
    Ok(OpenSegment { name, file })
}

/// Returns the number of segments, and an iterator over the opened files. The first `OPEN_AHEAD`
/// files are opened immediately, so that a running server's purge cannot remove them. The rest are
/// opened lazily, to stay within the file descriptor limit.
fn files(
    disk: &dyn Disk,
    names: Vec<SegmentName>,
) -> (usize, impl Iterator<Item = Result<OpenSegment, WalError>>) {
    let count = names.len();
    let mut names = names.into_iter();
    let open = |name| open_file(disk, name, Open::Read);
    let first: Vec<_> = names.by_ref().take(OPEN_AHEAD).map(open).collect();
    (count, first.into_iter().chain(names.map(open)))
}

impl OpenSegment {
    fn share(&self) -> Result<Self, WalError> {
        Ok(Self { name: self.name.clone(), file: Arc::clone(&self.file) })
    }
}

/// The location of the current record, for error messages.
struct Location<'a> {
    name: &'a SegmentName,
    offset: u64,
}

impl Location<'_> {
    fn corrupt(&self, what: &'static str) -> WalError {
        WalError::Corrupt { path: self.name.path.clone(), offset: self.offset, what }
    }

    fn good<T>(&self, decoded: Option<T>) -> Result<T, WalError> {
        decoded.ok_or_else(|| self.corrupt("a record's content does not fit its kind"))
    }
}

/// How far a scan reads a segment. Both choices find the same records and the same corruption.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    /// To the end of the records. The scan may miss the part of a torn write that lies after a hole.
    Records,
    /// To the end of the file, which has up to 64 MB of zeros.
    File,
}

/// Goes through all records of all segments, and finds the end.
fn scan(
    extent: Extent,
    (count, segments): (usize, impl Iterator<Item = Result<OpenSegment, WalError>>),
    mut visit: impl FnMut(&Location<'_>, RecordKind, &[u8]) -> Result<(), WalError>,
) -> Result<End, WalError> {
    let mut running = None;
    for (i, segment) in segments.enumerate() {
        let OpenSegment { name, file } = segment?;
        let last = i + 1 == count;
        let unreadable = |error| in_file(name.path.clone())(error);
        let mut window = Window::new(file.as_ref()).map_err(unreadable)?;
        let len = window.len as u64;
        let mut at = 0;
        let mut heads = [RecordKind::Crc, RecordKind::Metadata].iter();
        loop {
            let here = Location { name: &name, offset: at as u64 };
            let found = window.record(at, running).map_err(unreadable)?;
            // A segment is renamed into place only after its header records are synced, so a
            // missing header is corruption and not a torn write.
            if let Some(head) = heads.next()
                && !matches!(&found, Some(Step::Record { kind, .. }) if kind == head)
            {
                return Err(here.corrupt("the segment's head is damaged"));
            }
            let Some(Step::Record { kind, data, crc, next }) = found else { break };
            visit(&here, kind, data)?;
            (running, at) = (Some(crc), next);
        }
        let (ending, written) =
            if extent == Extent::Records && window.is_empty_at(at).map_err(unreadable)? {
                (Ending::Clean, at)
            } else {
                window.end(at, running, last).map_err(unreadable)?
            };
        let offset = at as u64;
        let bytes = (written - at) as u64;
        let what = match ending {
            Ending::Clean => (bytes > 0).then_some("a frame header is missing"),
            Ending::Torn(what) => Some(what),
            Ending::Corrupt(what) => return Err(Location { name: &name, offset }.corrupt(what)),
        };
        if last {
            let torn = what.map(|what| Torn { path: name.path.clone(), offset, bytes, what });
            return Ok(End { offset, crc: running.unwrap_or_default(), torn, len, written });
        }
    }
    // Not reached, because `select` and `all_segments` return at least one segment.
    Err(WalError::Invalid("no segment to read"))
}

impl<'e> Replay<'e> {
    fn new(at: &walpb::Snapshot, entries: &'e mut dyn Entries) -> Self {
        Self {
            at: at.clone(),
            entries,
            count: 0,
            matched: false,
            term_at: None,
            tail_index: at.index(),
            durable: None,
            metadata: None,
            out: Recovered::default(),
        }
    }

    fn take(&mut self, at: &Location<'_>, kind: RecordKind, data: &[u8]) -> Result<(), WalError> {
        match kind {
            RecordKind::Crc => Ok(()),
            RecordKind::Metadata => match &self.metadata {
                Some(known) if *known != data => Err(at.corrupt("the segments' metadata differ")),
                _ => {
                    self.metadata = Some(Bytes::copy_from_slice(data));
                    Ok(())
                }
            },
            RecordKind::State => {
                self.out.hard_state = at.good(record::state(data))?;
                let commit = self.out.hard_state.commit();
                // The snapshot is now committed. If a repair records it a second time, that record
                // must not discard the entries after it.
                if self.matched && commit >= self.at.index() {
                    self.term_at = Some(self.at.term());
                }
                self.entries.committed(commit);
                Ok(())
            }
            RecordKind::Entry => self.entry(at, at.good(record::entry(data))?),
            RecordKind::Snapshot => self.note(at.good(record::snapshot(data))?),
        }
    }

    fn entry(&mut self, at: &Location<'_>, entry: Entry) -> Result<(), WalError> {
        let index = entry.index();
        let start = self.at.index();
        self.tail_index = index;
        if index <= self.entries.applied() {
            self.durable = Some(Position { seq: at.name.seq, offset: at.offset });
        }
        // An entry replaces the one that had its index, and all after that.
        if index <= start {
            self.term_at = (index == start).then_some(entry.term());
            self.truncate(0);
            return Ok(());
        }
        let place = index - start - 1;
        if place > self.count {
            return Err(at.corrupt("entries are missing before this one"));
        }
        self.truncate(place);
        self.entries.push(entry);
        self.count += 1;
        Ok(())
    }

    fn note(&mut self, note: walpb::Snapshot) -> Result<(), WalError> {
        self.tail_index = self.tail_index.max(note.index());
        if note.index() != self.at.index() {
            return Ok(());
        }
        if note.term() != self.at.term() {
            return Err(WalError::SnapshotMismatch {
                index: self.at.index(),
                term: self.at.term(),
                found: note.term(),
            });
        }
        self.matched = true;
        self.out.conf_state = note.conf_state.clone();
        // A local snapshot matches an entry in the log. A snapshot from the leader does not, and
        // replaces the whole log, so discard the entries read so far.
        if note.index() > 0 && self.term_at != Some(note.term()) {
            self.truncate(0);
            self.tail_index = note.index();
        }
        Ok(())
    }

    fn truncate(&mut self, count: u64) {
        if count < self.count {
            self.entries.truncate(count);
            self.count = count;
        }
    }

    fn finish(mut self, torn: Option<Torn>) -> Result<(Recovered, u64), WalError> {
        if !self.matched {
            return Err(WalError::SnapshotNotFound {
                index: self.at.index(),
                term: self.at.term(),
            });
        }
        self.out.metadata = self.metadata.unwrap_or_default();
        self.out.last_index = self.at.index() + self.count;
        self.out.torn = torn;
        Ok((self.out, self.tail_index))
    }
}
