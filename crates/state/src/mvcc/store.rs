//! The store that all threads share: the index, the newest changes, the B+tree below them, and the
//! published revisions.
//!
//! The index has one lock for all readers. The counters, the cached tokens and the root of the
//! B+tree have a copy for each thread (`per-thread`), so a get of a committed value writes to one
//! shared cache line: the read lock of the index. Rejected: a read lock for each thread. The apply
//! thread would have to take all of these locks for each batch, and wait for the lists of one
//! thread after another. That would slow down writes, which reach their limit long before gets do.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etch_disk::backend::{Backend, Batch, Bucket, Paging};
use etch_per_thread::Padded;

use super::damage::Unknown;
use super::hash::HashKv;
use super::holds::Holds;
use super::index::Index;
use super::tail::Tail;
use super::tree::Tree;
use super::{Event, Revision, Stats};
use crate::sync::{AtomicI64, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// How many keys a reader visits before it releases the index lock for the writer.
pub(crate) const WALK: usize = 1000;

/// The reading side of the multi-version store.
///
/// A value is in the tail (the recent changes in memory), in the newest committed version of the B+tree, or in both. A
/// change is removed from the tail only after a B+tree version that has it is published. So a reader looks in the tail
/// first, and takes its snapshot of the B+tree afterwards.
pub struct Store {
    /// Every read writes to this lock, so the padding keeps all other data off its cache line.
    pub(super) index: RwLock<Padded<Index>>,
    recent: Padded<RwLock<Tail>>,
    /// The changes up to this main revision are in the current root of the B+tree, so that a read of such a change need
    /// not lock the tail.
    pub(super) in_tree: AtomicI64,
    pub(super) backend: Arc<dyn Backend>,
    /// The last published revision. The index may have newer changes.
    pub(super) revision: AtomicI64,
    /// The compacted revision; -1 before the first compaction. It is raised before anything is removed.
    pub(super) compacted: AtomicI64,
    /// The compactions up to this revision run without pauses.
    pub(super) hurried: AtomicI64,
    pub(super) holds: Arc<Holds>,
    pub(super) hashes: Mutex<Vec<HashKv>>,
    pub(crate) unknown: Unknown,
    stats: Padded<Stats>,
}

/// Where a version's bytes were found.
pub(super) enum Found {
    Recent(Arc<Event>),
    /// The version must be read from this B+tree snapshot, which may not have it.
    Tree(Tree),
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("revision", &self.revision())
            .field("compact_revision", &self.compact_revision())
            .finish_non_exhaustive()
    }
}

impl Store {
    /// Creates a store over `backend`. `index` must describe exactly the versions that `backend` has.
    pub(super) fn new(
        backend: Arc<dyn Backend>,
        index: Index,
        revision: i64,
        compacted: i64,
    ) -> Self {
        Self {
            index: RwLock::new(Padded(index)),
            recent: Padded::default(),
            in_tree: AtomicI64::new(revision),
            backend,
            revision: AtomicI64::new(revision),
            compacted: AtomicI64::new(compacted),
            hurried: AtomicI64::new(i64::MIN),
            holds: Holds::new(compacted),
            hashes: Mutex::default(),
            unknown: Unknown::default(),
            stats: Padded::default(),
        }
    }

    /// The published revision: everything up to it can be read.
    pub fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// The revision to which the store is compacted, or -1 if it never was. Reads below it are refused.
    pub fn compact_revision(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    /// How many keys are alive.
    pub fn current_keys(&self) -> u64 {
        self.index().live()
    }

    /// The store's counters for metrics.
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// The B+tree behind this store.
    pub fn backend(&self) -> Arc<dyn Backend> {
        Arc::clone(&self.backend)
    }

    /// Records that the changes up to a main revision are in the published root of the B+tree.
    pub fn committed(&self, revision: i64) {
        self.in_tree.store(revision, Ordering::Release);
        let trimmed = self.recent_mut().trim(revision);
        // Free the removed changes only now, after the write lock is released.
        drop(trimmed);
    }

    /// The lease that a key's newest version names; 0 if it names none, or if the key does not exist.
    pub fn lease_of(&self, key: &[u8]) -> i64 {
        self.index().get(key, i64::MAX).map_or(0, |version| version.lease)
    }

    /// The size of a key's newest stored version; 0 if the key does not exist.
    pub(crate) fn stored_size(&self, key: &[u8]) -> u64 {
        self.index().get(key, i64::MAX).map_or(0, |version| version.size.into())
    }

    pub(super) fn index(&self) -> RwLockReadGuard<'_, Padded<Index>> {
        self.index.read().expect("a thread panicked with the index locked")
    }

    pub(super) fn recent(&self) -> RwLockReadGuard<'_, Tail> {
        self.recent.read().expect("a thread panicked with the tail locked")
    }

    pub(super) fn recent_mut(&self) -> RwLockWriteGuard<'_, Tail> {
        self.recent.write().expect("a thread panicked with the tail locked")
    }

    /// Looks for the change with this revision among the recent changes in memory. If it is not there, returns a
    /// snapshot of the B+tree to read it from.
    pub(super) fn find(&self, revision: Revision) -> Found {
        if revision.main > self.in_tree.load(Ordering::Acquire)
            && let Some(event) = self.recent().get(revision)
        {
            return Found::Recent(Arc::clone(event));
        }
        Found::Tree(Tree::new(self.backend.snapshot()))
    }

    /// The encoded `KeyValue` of a version, copied if it has to come from the B+tree.
    pub(super) fn value(&self, revision: Revision, paging: Paging) -> io::Result<Bytes> {
        match self.find(revision) {
            Found::Recent(event) => Ok(event.shared_kv()),
            Found::Tree(mut tree) => {
                tree.set_paging(paging);
                tree.get(revision).map(Bytes::copy_from_slice)
            }
        }
    }

    /// The encoded `KeyValue` of the version that an event replaced or deleted: what `prev_kv` shows. `None`
    /// where there was none, or where it is compacted.
    pub fn previous_kv(&self, event: &Event, paging: Paging) -> io::Result<Option<Bytes>> {
        let Some(previous) = event.previous else { return Ok(None) };
        let value = self.value(previous, paging);
        // Checked after the read, so that a concurrent compaction gives `None`, whether or not the value was found.
        if event.revision.main - 1 < self.compact_revision() {
            return Ok(None);
        }
        value.map(Some).inspect_err(|error| self.report(error))
    }
}

/// Commits a batch and tells the store, for callers that do both on one thread.
pub fn commit(store: &Store, pending: &mut super::Pending) -> io::Result<()> {
    store.backend().commit(&mut pending.batch)?;
    store.committed(pending.revision);
    Ok(())
}

/// Writes a main revision under `key` in the `meta` bucket.
pub(super) fn put_meta_revision(batch: &mut Batch, key: &'static [u8], main: i64) {
    batch.put(Bucket::Meta, key, Bytes::copy_from_slice(&Revision::new(main, 0).encode()));
}
