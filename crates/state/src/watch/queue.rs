//! Between the node's thread and a network thread: one bounded queue a stream, and one doorbell a network
//! thread. Not here: writing to the queue (`hub`), reading from it (`stream`).

use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::Wake;
use crate::mvcc::Event;

/// Chunks of the store's arena, of 256 KiB, that the events of a queue may keep alive. Rare events have one each, however
/// small they are. No fewer than the responses that etcd keeps for a stream.
pub(super) const CHUNKS: usize = 128;

/// An event for one subscription of the stream.
pub(super) struct Delivery {
    /// The subscription's number in its stream.
    pub subscription: u32,
    pub event: Arc<Event>,
}

/// Wakes one network thread, and lists its streams that have events.
///
/// However many streams an apply batch reaches, the thread is woken once.
pub struct Doorbell {
    wake: Arc<dyn Wake>,
    ready: Mutex<Vec<u64>>,
}

impl Doorbell {
    /// A bell that wakes this thread.
    pub fn new(wake: Arc<dyn Wake>) -> Arc<Self> {
        Arc::new(Self { wake, ready: Mutex::new(Vec::new()) })
    }

    /// Appends the tokens of the ready streams to `into`. A stream is listed once until it is polled, and may have been
    /// dropped since.
    pub fn take_ready(&self, into: &mut Vec<u64>) {
        into.append(&mut lock(&self.ready));
    }

    /// Marks a stream as ready. True if it is the first, so that the caller must call [`Self::ring`].
    pub(super) fn note(&self, token: u64) -> bool {
        let mut ready = lock(&self.ready);
        ready.push(token);
        ready.len() == 1
    }

    pub(super) fn ring(&self) {
        self.wake.wake();
    }
}

/// How much a stream's queue holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueBound {
    pub events: usize,
    pub bytes: usize,
}

#[derive(Default)]
struct Inner {
    entries: Vec<Delivery>,
    bytes: usize,
    /// The chunks that they keep alive.
    chunks: usize,
    /// The first revision that did not fit; nothing goes in after it.
    lost_from: Option<i64>,
    /// The network thread was notified, and has not polled yet.
    signalled: bool,
}

/// The queue of one stream.
pub(super) struct Queue {
    inner: Mutex<Inner>,
    pub bound: QueueBound,
    pub doorbell: Arc<Doorbell>,
    pub token: u64,
}

/// The result of appending a batch.
pub(super) struct Appended {
    /// How many events went in.
    pub events: usize,
    /// The stream must be marked as ready at its doorbell.
    pub signal: bool,
}

impl Queue {
    pub(super) fn new(bound: QueueBound, doorbell: Arc<Doorbell>, token: u64) -> Self {
        Self { inner: Mutex::new(Inner::default()), bound, doorbell, token }
    }

    /// Appends a batch of whole revisions, or records an overflow at its first revision.
    pub(super) fn append(&self, batch: &mut Vec<Delivery>) -> Appended {
        let bytes: usize = batch.iter().map(|delivery| delivery.event.weight()).sum();
        let mut inner = lock(&self.inner);
        let fits = inner.entries.len() + batch.len() <= self.bound.events
            && inner.bytes + bytes <= self.bound.bytes
            // Those of this batch do not count yet: the store still has them.
            && inner.chunks < CHUNKS;
        let mut events = 0;
        if inner.lost_from.is_some() {
            batch.clear();
        } else if fits {
            events = batch.len();
            let mut last = inner.entries.last().map_or(0, |delivery| delivery.event.chunk);
            let chunks = batch.iter().map(|delivery| delivery.event.chunk);
            inner.chunks += chunks.filter(|&chunk| mem::replace(&mut last, chunk) != chunk).count();
            inner.entries.append(batch);
            inner.bytes += bytes;
        } else {
            inner.lost_from = batch.first().map(|delivery| delivery.event.revision.main);
            batch.clear();
        }
        let signal = !mem::replace(&mut inner.signalled, true);
        Appended { events, signal }
    }

    /// Moves all events into the empty `into`. Returns the first dropped revision after an overflow.
    pub(super) fn take(&self, into: &mut Vec<Delivery>) -> Option<i64> {
        debug_assert!(into.is_empty(), "what was taken before is delivered first");
        let mut inner = lock(&self.inner);
        mem::swap(&mut inner.entries, into);
        (inner.bytes, inner.chunks) = (0, 0);
        inner.signalled = false;
        inner.lost_from
    }

    /// Marks the stream as lost from this revision on, as an overflow does.
    pub(super) fn lose(&self, from: i64) -> bool {
        let mut inner = lock(&self.inner);
        inner.lost_from.get_or_insert(from);
        !mem::replace(&mut inner.signalled, true)
    }

    /// Lets events in again, for subscriptions made from now on. The caller holds the hub's lock.
    pub(super) fn recover(&self) {
        let mut inner = lock(&self.inner);
        debug_assert!(inner.entries.is_empty(), "nothing goes in after an overflow");
        inner.lost_from = None;
    }
}

/// Ignores poisoning: writers only move complete values, so the data stays consistent.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
