//! Opens the store: builds the index with one scan of the bucket `key`, and continues an
//! interrupted compaction.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etch_disk::backend::{Backend, Batch, Bucket, Snapshot};
use etch_mutant::mutant;

use super::Revision;
use super::compact::Job;
use super::index::{Builder, Index, Restored};
use super::store::{Store, put_meta_revision};
use super::tail::Tail;
use super::tree::{Tree, revision_of};
use super::value::KeyValue;
use super::write::{State, Writer};

/// Meta key: the revision of the last requested compaction.
pub(super) const SCHEDULED: &[u8] = b"scheduledCompactRev";
/// Meta key: the revision of the last compaction that is complete.
pub(super) const FINISHED: &[u8] = b"finishedCompactRev";

/// The compaction revisions in the bucket `meta`.
#[derive(Clone, Copy, Debug)]
pub(super) struct CompactionMarks {
    /// The revision of the last requested compaction.
    pub scheduled: Option<i64>,
    /// The revision of the last completed compaction.
    pub finished: Option<i64>,
}

impl CompactionMarks {
    pub fn read(tree: &Tree) -> io::Result<Self> {
        let scheduled = tree.meta_revision(SCHEDULED)?;
        Ok(Self { scheduled, finished: tree.meta_revision(FINISHED)? })
    }

    /// The compacted revision, and whether a compaction to it is still to be done.
    pub fn compacted(self) -> (i64, bool) {
        let finished = self.finished.unwrap_or(-1);
        mutant!(CompactionNotResumed, return (finished, false));
        match self.scheduled {
            Some(scheduled) if scheduled > finished => (scheduled, true),
            _ => (finished, false),
        }
    }

    /// The store's revision, given that of its last row. An interrupted compaction may have removed the newest rows,
    /// but the revision must not fall (upstream 17780).
    pub fn newest(self, last: i64) -> i64 {
        last.max(self.finished.unwrap_or(0)).max(self.scheduled.unwrap_or(0))
    }
}

/// The keys of a committed file: what a store needs in memory to serve them.
pub(crate) struct Content {
    index: Index,
    revision: i64,
    marks: CompactionMarks,
    unknown: BTreeMap<Revision, Bytes>,
}

/// Collects the rows of the bucket `key`.
#[derive(Default)]
pub(crate) struct Rows {
    builder: Builder,
    /// The main revision of the last row.
    last: i64,
    /// The puts whose values are damaged: the file gives only their keys.
    unknown: BTreeMap<Revision, Bytes>,
    /// The error of the first invalid row. Later rows are ignored.
    damage: Option<io::Error>,
}

impl Rows {
    /// Collects the rows from a snapshot of an open database.
    pub fn scan(snapshot: &Snapshot) -> io::Result<Self> {
        let mut rows = Self::default();
        let mut cursor = snapshot.cursor(Bucket::Key)?;
        while let Some((key, value)) = cursor.next()? {
            rows.push(key, value);
        }
        Ok(rows)
    }

    /// Adds the next row. Like etcd, it skips those below the first revision.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let is_below = self.last == 0 && key < &Revision::new(1, 0).encode()[..];
        if self.damage.is_none() && !is_below {
            self.damage = self.add(key, value).err();
        }
    }

    fn add(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let (revision, tombstone) = revision_of(key)?;
        let kv = KeyValue::decode_row(revision, value)?;
        self.last = revision.main;
        let is_unknown =
            kv.modified == 0 && !tombstone && !kv.key.is_empty() && kv.value.is_empty();
        if is_unknown {
            self.unknown.insert(revision, Bytes::copy_from_slice(kv.key));
        }
        let created = kv.created;
        let version = kv.version;
        let size = value.len() as u32;
        let hash = if tombstone { 0 } else { kv.row_hash() };
        let change =
            Restored { revision, tombstone, created, version, size, hash, lease: kv.lease };
        self.builder.push(kv.key, change);
        Ok(())
    }
}

impl Content {
    /// Builds the in-memory content from a database snapshot and its collected rows.
    pub fn new(snapshot: Snapshot, rows: Rows) -> io::Result<Self> {
        let marks = CompactionMarks::read(&Tree::new(snapshot))?;
        if let Some(error) = rows.damage {
            return Err(error);
        }
        let revision = marks.newest(rows.last.max(1));
        Ok(Self { index: rows.builder.finish(), revision, unknown: rows.unknown, marks })
    }

    /// The last revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Visits each live key that names a lease, in key order. The lease may not exist.
    pub fn for_each_leased(&self, visit: impl FnMut(&[u8], i64)) {
        self.index.for_each_leased(visit);
    }

    fn state(&self) -> State {
        let (compacted, unfinished) = self.marks.compacted();
        State {
            revision: self.revision,
            compacted,
            scheduled: self.marks.scheduled,
            finished: self.marks.finished,
            jobs: unfinished.then(|| Job::resumed(compacted)).into_iter().collect(),
            ..State::default()
        }
    }
}

/// Records in the file of a stopped server that it is to be compacted to this revision at the next
/// start.
pub(crate) fn schedule_compaction(batch: &mut Batch, at: i64) {
    put_meta_revision(batch, SCHEDULED, at);
}

/// The revision of the store in a file whose newest row has the revision `last`.
pub(crate) fn stored_revision(snapshot: &Snapshot, last: i64) -> io::Result<i64> {
    Ok(CompactionMarks::read(&Tree::new(snapshot.clone()))?.newest(last))
}

impl Store {
    /// Opens the store over a backend.
    pub fn open(backend: Arc<dyn Backend>) -> io::Result<(Arc<Self>, Writer)> {
        let content = Content::new(backend.snapshot(), Rows::scan(&backend.snapshot())?)?;
        Ok(Self::over(backend, content))
    }

    /// The store over a backend whose content was read.
    pub(crate) fn over(backend: Arc<dyn Backend>, content: Content) -> (Arc<Self>, Writer) {
        let state = content.state();
        let store = Arc::new(Self::new(backend, content.index, content.revision, state.compacted));
        store.unknown.replace(content.unknown);
        let writer = Writer { store: store.clone(), state };
        (store, writer)
    }
}

/// The replaced content of a store. Dropping it can be slow.
pub(crate) struct Replaced {
    _index: Index,
    _tail: Tail,
    _state: State,
}

impl Writer {
    /// Replaces the content with that of a newer file of the same history, and drops pending writes. `at_once` runs
    /// while readers are excluded: it must switch the file, and anything else that changes with the keys.
    ///
    /// A running read finds the same data at its revision in both files, or finds that the revision is compacted.
    pub(crate) fn replace(&mut self, content: Content, at_once: impl FnOnce()) -> Replaced {
        let old_state = std::mem::replace(&mut self.state, content.state());
        let store = &self.store;
        let mut index = store.index.write().expect("a thread panicked with the index locked");
        let mut recent = store.recent_mut();
        // Raise the compacted revision first, so that a reader that misses a version finds it
        // compacted.
        store.compacted.store(self.state.compacted, Ordering::Release);
        store.holds.set_floor(self.state.compacted);
        store.revision.store(content.revision, Ordering::Release);
        at_once();
        store.unknown.replace(content.unknown);
        let old_index = std::mem::replace(&mut index.0, content.index);
        let old_tail = std::mem::take(&mut *recent);
        store.in_tree.store(content.revision, Ordering::Release);
        store.hashes.lock().expect("a thread panicked with the hashes locked").clear();
        drop((recent, index));
        Replaced { _index: old_index, _tail: old_tail, _state: old_state }
    }
}
