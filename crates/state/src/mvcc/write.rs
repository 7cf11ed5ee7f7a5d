//! The only writer: batches of transactions that change keys, and the changes that wait for the B+tree. Not
//! here: the meaning of requests (`txn`), leases (a [`LeaseHook`] is told), when to commit.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etch_api::Error;
use etch_api::range::KeyRange;
use etch_disk::backend::{Batch, Bucket, Paging};
use etch_mutant::mutant;

use super::compact::Job;
use super::event::Encoded;
use super::index::{Index, Version, Walked};
use super::index_lock::IndexLock;
use super::pace::{Pace, Work};
use super::store::{Store, WALK};
use super::value::{Arena, KeyValue};
use super::{Event, EventKind, Revision};
use crate::work;

/// The store's interface to the leases. Called within apply, in log order.
pub trait LeaseHook {
    /// Whether the lease is granted.
    fn exists(&self, lease: i64) -> bool;
    /// Attaches a key, which may be attached to this lease already. `lease` is not 0.
    fn attach(&mut self, lease: i64, key: &[u8]);
    /// Detaches a key from the lease that its last version names. `lease` is not 0, but it may not exist or not have
    /// the key.
    fn detach(&mut self, lease: i64, key: &[u8]);
}

/// A batch of writes that is ready to be committed to the B+tree.
#[derive(Debug, Default)]
pub struct Pending {
    /// The writes.
    pub batch: Batch,
    /// The batch's newest main revision, for [`Store::committed`].
    pub revision: i64,
}

/// The only writer of a [`Store`].
#[derive(Debug)]
pub struct Writer {
    pub(super) store: Arc<Store>,
    pub(super) state: State,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The last assigned revision.
    pub revision: i64,
    /// The compacted revision; -1 before the first compaction.
    pub compacted: i64,
    /// The compaction under way, and at most one that follows it.
    pub jobs: VecDeque<Job>,
    pub pending: Batch,
    pub pace: Pace,
    pub arena: Arena,
    /// The compaction revisions in the meta bucket, including pending writes.
    pub scheduled: Option<i64>,
    pub finished: Option<i64>,
}

impl Writer {
    /// The revision, and the digest of the keys.
    pub(crate) fn digest(&self) -> (i64, u64) {
        (self.state.revision, self.store.index().digest())
    }

    /// Opens a batch of transactions. Readers see none of them until it is finished.
    pub fn begin(&mut self) -> WriteBatch<'_> {
        WriteBatch {
            index: IndexLock::new(&self.store),
            store: &self.store,
            state: &mut self.state,
            events: Vec::new(),
            start: 0,
            operations: 0,
            read_work: Cell::new(0),
            kept: BTreeMap::new(),
            unreadable: None,
            must_be_exact: false,
        }
    }

    /// Takes the pending writes. Batches must be committed in the order in which they were taken.
    pub fn take_pending(&mut self) -> Pending {
        self.state.pace.pending_deletes = 0;
        Pending { batch: std::mem::take(&mut self.state.pending), revision: self.state.revision }
    }

    /// The pending writes, to which the other tables add theirs.
    pub fn pending_mut(&mut self) -> &mut Batch {
        &mut self.state.pending
    }

    /// The number of pending writes.
    pub fn pending_len(&self) -> usize {
        self.state.pending.len()
    }

    /// Bytes of the pending writes.
    pub fn pending_bytes(&self) -> usize {
        self.state.pending.bytes()
    }
}

/// A batch of transactions, from [`Writer::begin`] to [`WriteBatch::finish`].
///
/// Each transaction runs between [`txn_begin`](WriteBatch::txn_begin) and [`txn_end`](WriteBatch::txn_end).
/// It cannot be undone: what may fail is checked before the first write.
#[derive(Debug)]
#[must_use = "nothing is published before finish"]
pub struct WriteBatch<'a> {
    pub(super) index: IndexLock<'a>,
    pub(super) store: &'a Arc<Store>,
    pub(super) state: &'a mut State,
    pub(super) events: Vec<Arc<Event>>,
    /// Where the open transaction's events start.
    start: usize,
    /// The open transaction's number of operations, for the counters.
    operations: u64,
    /// The cost of the keys and values that were read.
    read_work: Cell<u64>,
    /// The versions that this entry's puts need for `ignore_value` or `ignore_lease`, read before its first write.
    pub(crate) kept: BTreeMap<Revision, Bytes>,
    /// The read error that prevents applying the current entry. The entry has changed nothing.
    pub(crate) unreadable: Option<io::Error>,
    /// Whether an entry must stall if it needs the unknown metadata of a damaged version, which other voters have.
    pub(crate) must_be_exact: bool,
}

impl WriteBatch<'_> {
    /// Starts a transaction. One that is refused before it writes anything needs no end.
    pub fn txn_begin(&mut self) {
        debug_assert_eq!(self.start, self.events.len(), "a transaction is open");
        self.operations = 0;
    }

    /// Ends the transaction: the revision of the store after it, which is a new one only if it changed anything.
    pub fn txn_end(&mut self) -> i64 {
        self.state.revision = self.read_revision();
        self.start = self.events.len();
        self.store.stats().txn_done(self.operations);
        self.state.revision
    }

    /// Counts ranges that the open transaction has read.
    pub(crate) fn count_ranges(&mut self, n: u64) {
        self.operations += n;
        self.store.stats().ranges.add(n);
    }

    /// Returns the cost of applying the batch so far, in the units of [`work`] (bytes copied, or their equivalent).
    pub(crate) fn work(&self) -> u64 {
        self.read_work.get() + self.events.len() as u64 * work::CHANGE
    }

    /// Counts keys that a range or a check of permissions may have visited.
    pub(crate) fn count_visited(&self, keys: u64) {
        self.read_work.update(|sum| sum + keys * work::KEY);
    }

    /// The revision and the digest of the keys, between two transactions.
    pub(crate) fn digest(&self) -> (i64, u64) {
        (self.state.revision, self.index.read(Index::digest))
    }

    /// The revision before the open transaction.
    pub fn revision(&self) -> i64 {
        self.state.revision
    }

    /// The revision that the open transaction reads at: its own writes are visible to it.
    pub fn read_revision(&self) -> i64 {
        self.state.revision + i64::from(self.changed())
    }

    /// Whether the open transaction has changed anything.
    pub fn changed(&self) -> bool {
        self.start < self.events.len()
    }

    /// The writes that wait for the B+tree, for other tables to add theirs.
    pub fn pending_mut(&mut self) -> &mut Batch {
        &mut self.state.pending
    }

    /// The store's counters for metrics.
    pub fn stats(&self) -> &super::Stats {
        self.store.stats()
    }

    fn next(&self) -> Revision {
        Revision::new(self.state.revision + 1, (self.events.len() - self.start) as i64)
    }

    /// Writes a version and returns the transaction's revision.
    pub fn put(&mut self, leases: &mut dyn LeaseHook, key: &[u8], value: &[u8], lease: i64) -> i64 {
        let at = self.next();
        let mut kv = KeyValue { key, created: 0, modified: at.main, version: 0, value, lease };
        let mut len = 0;
        let put = self.index.write().put(key, at, lease, |new| {
            (kv.created, kv.version) = (new.created, new.version);
            len = kv.encoded_len();
            (u32::try_from(len).expect("a request is smaller than 4 GiB"), kv.row_hash())
        });
        self.admit_readers();
        let encoded = self.state.arena.encode(EventKind::Put, &kv, len);
        let old = put.previous.map_or(0, |previous| previous.lease);
        if old != 0 && old != lease {
            leases.detach(old, key);
        }
        // Even if the last version names the same lease, that lease may have been granted after the version was loaded.
        if lease != 0 {
            leases.attach(lease, key);
        }
        self.state.pending.put(Bucket::Key, at.encode(), encoded.kv());
        let stats = self.store.stats();
        stats.puts.add(1);
        stats.put_bytes.add((kv.key.len() + value.len()) as u64);
        self.operations += 1;
        // A key that is created has no previous version, even if it was deleted just before.
        let previous = put.previous.filter(|_| put.created != at.main);
        self.event(at, encoded, previous);
        at.main
    }

    /// Deletes the keys of a range and returns their number.
    pub fn delete_range(&mut self, leases: &mut dyn LeaseHook, range: &KeyRange) -> u64 {
        self.store.stats().deletes.add(1);
        self.operations += 1;
        if let KeyRange::Single(key) = range {
            return u64::from(self.delete(leases, key));
        }
        // Delete in steps, to avoid copying all keys at once.
        let mut keys = Vec::new();
        let mut after = None;
        let mut count = 0;
        loop {
            let at = self.read_revision();
            self.count_visited(WALK as u64);
            let walked = self.index.scan(|index| {
                index.walk(range, after.as_deref(), at, WALK, |key, _| {
                    keys.push(Box::<[u8]>::from(key));
                    ControlFlow::Continue(())
                })
            });
            for key in keys.drain(..) {
                count += u64::from(self.delete(leases, &key));
            }
            let Walked::More(key) = walked else { return count };
            after = Some(key);
        }
    }

    fn delete(&mut self, leases: &mut dyn LeaseHook, key: &[u8]) -> bool {
        let at = self.next();
        let Some(previous) = self.index.write().delete(key, at) else { return false };
        self.admit_readers();
        let (encoded, stored) = self.state.arena.encode_tombstone(key, at.main);
        if previous.lease != 0 {
            leases.detach(previous.lease, key);
        }
        self.state.pending.put(Bucket::Key, at.encode_tombstone(), stored);
        self.event(at, encoded, Some(previous));
        true
    }

    /// Releases the index lock after each change once the batch is large. The lock is not fair, so it must be free much
    /// of the time, or readers would not get it.
    fn admit_readers(&self) {
        const LOCKED_CHANGES_MAX: usize = 256;
        if self.events.len() >= LOCKED_CHANGES_MAX {
            self.index.release();
        }
    }

    fn event(&mut self, at: Revision, encoded: Encoded, previous: Option<Version>) {
        // `prev_kv` is the version before the transaction, not before this change.
        let previous = match previous {
            Some(same) if same.modified.main == at.main => {
                self.index.read(|index| index.get(&encoded.key, at.main - 1))
            }
            other => other,
        };
        self.events.push(Arc::new(Event::of(at, encoded).replacing(previous)));
    }

    /// Records that the current log entry cannot be applied, because its effect depends on data that cannot be read.
    /// Apply then stops before this entry. The returned error only aborts the request, and reaches no client.
    pub(crate) fn stall(&mut self, error: io::Error) -> Error {
        self.unreadable = Some(error);
        Error::Timeout
    }

    /// Stops apply at the current log entry if a damaged version hides which lease a key is attached to. Does nothing
    /// unless `must_be_exact` is set.
    pub(crate) fn require_leases(&mut self) -> Result<(), Error> {
        if !self.must_be_exact {
            return Ok(());
        }
        let newest = |key: &[u8]| self.index.read(|index| index.get(key, i64::MAX));
        self.store.unknown.check_leases(newest).map_err(|error| self.stall(error))
    }

    /// Reads a version's encoded `KeyValue` from this batch, the recent changes in memory, or the
    /// B+tree.
    pub(crate) fn value(&self, revision: Revision) -> io::Result<Bytes> {
        if let Some(value) = self.kept.get(&revision) {
            return Ok(value.clone());
        }
        self.store.unknown.check(revision)?;
        let at = self.events.partition_point(|event| event.revision < revision);
        let value = match self.events.get(at) {
            Some(event) if event.revision == revision => event.shared_kv(),
            _ => self
                .store
                .value(revision, Paging::Wait)
                .inspect_err(|error| self.store.report(error))?,
        };
        self.read_work.update(|sum| sum + work::VALUE + value.len() as u64);
        Ok(value)
    }

    /// Publishes the batch: its changes are visible to readers when this returns, and the events are for the
    /// watchers, in the order of revisions.
    pub fn finish(self) -> Vec<Arc<Event>> {
        assert_eq!(self.start, self.events.len(), "a transaction is open");
        self.index.release();
        let store = self.store;
        if !self.events.is_empty() {
            mutant!(
                RaceRevisionBeforeValues,
                store.revision.store(self.state.revision, Ordering::Release)
            );
            store.recent_mut().extend(&self.events);
            store.revision.store(self.state.revision, Ordering::Release);
            store.stats().events.add(self.events.len() as u64);
        }
        if let Some(job) = self.state.jobs.front_mut() {
            let bytes = self.events.iter().map(|event| event.kv().len()).sum();
            let written = Work { rows: self.events.len(), bytes };
            job.note_written(written);
            self.state.pace.wrote(written);
        }
        store.compacted.store(self.state.compacted, Ordering::Release);
        self.events
    }
}
