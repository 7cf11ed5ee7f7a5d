//! Passes events from the node's thread to the network threads: a bounded queue per stream, and a
//! doorbell that wakes each network thread.

use std::collections::VecDeque;
use std::mem;
use std::sync::{Arc, PoisonError};

use super::Wake;
use super::pins::{Copies, Pins};
use crate::mvcc::Event;
use crate::sync::{Mutex, MutexGuard};

/// From how many chunks of the store's arena the events in one queue may come. A stream that has not
/// been read during so many writes continues from history, so that apply copies no more events for
/// it. The limit is no less than the number of responses that etcd buffers for a stream.
pub(super) const CHUNKS: usize = 128;

/// The most entries for which an empty buffer of events keeps room. Each stream has several buffers.
pub(super) const KEPT_CAPACITY: usize = 256;

/// The most streams that a network thread wakes at a time. A lease renewal waits for these streams,
/// and not for all streams that an event reaches.
const STREAMS_PER_WAKE: usize = 128;

/// Empties a buffer, and frees its memory if a burst has made it large.
pub(super) fn recycle<T>(buffer: &mut Vec<T>) {
    if buffer.capacity() > KEPT_CAPACITY {
        *buffer = Vec::new();
    }
    buffer.clear();
}

/// Tells a stream that the queue has no events for a subscription from a revision on.
pub(super) struct Gap {
    /// The subscription's number in its stream.
    pub subscription: u32,
    /// The first revision that the subscription's watchers must read from history.
    pub from: i64,
}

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
    ready: Mutex<VecDeque<u64>>,
}

impl Doorbell {
    /// A bell that wakes this thread.
    pub fn new(wake: Arc<dyn Wake>) -> Arc<Self> {
        Arc::new(Self { wake, ready: Mutex::default() })
    }

    /// Appends the tokens of the first ready streams to `into`. A stream is listed once until it is
    /// polled, and may have been dropped since.
    ///
    /// Returns whether more streams are ready. The doorbell does not ring for those streams, so the
    /// caller must call again after it has given the thread's other work a turn.
    pub fn take_ready(&self, into: &mut Vec<u64>) -> bool {
        let mut ready = lock(&self.ready);
        let count = ready.len().min(STREAMS_PER_WAKE);
        into.extend(ready.drain(..count));
        !ready.is_empty()
    }

    /// Marks a stream as ready. True if it is the first, so that the caller must call [`Self::ring`].
    pub(super) fn note(&self, token: u64) -> bool {
        let mut ready = lock(&self.ready);
        ready.push_back(token);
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
    /// The maximum number of arena chunks from which the queued events may come; see [`CHUNKS`].
    pub chunks: usize,
}

impl QueueBound {
    /// Returns the bound for the events of quiet subscriptions, which may exceed this bound by a
    /// quarter.
    fn with_reserve(self) -> Self {
        let extend = |bound: usize| bound.saturating_add(bound / 4);
        Self { events: extend(self.events), bytes: extend(self.bytes), chunks: extend(self.chunks) }
    }

    /// Returns whether a subscription with this many queued events and bytes is *quiet*. Other
    /// subscriptions are *busy*.
    fn is_quiet(self, events: usize, bytes: usize) -> bool {
        events <= self.events.min(self.chunks) / 4 && bytes <= self.bytes / 16
    }
}

#[derive(Default)]
struct Inner {
    /// The queued events, in revision order.
    entries: Vec<Delivery>,
    bytes: usize,
    /// The number of arena chunks from which the queued events come.
    chunks: usize,
    /// The arena chunk from which the last queued event comes, or 0.
    last_chunk: u32,
    pins: Pins,
    /// The subscriptions whose events were dropped, each with its first dropped revision. A subscription is listed at
    /// most once.
    gaps: Vec<Gap>,
    /// The network thread was notified, and has not polled yet.
    signalled: bool,
}

impl Inner {
    /// Returns whether the events of `batch`, which have `bytes` in all, fit within `bound`.
    fn has_room(&self, batch: &Staged, bytes: usize, bound: QueueBound) -> bool {
        self.entries.len() + batch.deliveries.len() <= bound.events
            && self.bytes + bytes <= bound.bytes
            // The chunks of this batch do not count yet, so that one large batch does not make an
            // empty queue overflow.
            && self.chunks < bound.chunks
    }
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
    /// The number of events that were queued.
    pub events: usize,
    /// Whether the caller must mark the stream as ready, so that its network thread polls it.
    pub signal: bool,
}

impl Queue {
    pub(super) fn new(bound: QueueBound, doorbell: Arc<Doorbell>, token: u64) -> Self {
        Self { inner: Mutex::new(Inner::default()), bound, doorbell, token }
    }

    /// Appends the events of a batch and its gaps. If the events do not fit, those of the busy
    /// subscriptions become gaps too. If the rest does not fit into the reserve, all events do.
    pub(super) fn append(&self, batch: &mut Staged, copies: &mut Copies) -> Appended {
        let mut inner = lock(&self.inner);
        let mut bytes = batch.bytes();
        let mut fits = inner.has_room(batch, bytes, self.bound);
        if !fits {
            batch.drop_busy(&inner.entries, self.bound);
            bytes = batch.bytes();
            fits = inner.has_room(batch, bytes, self.bound.with_reserve());
        }
        let deliveries = &mut batch.deliveries;
        let mut events = 0;
        if fits {
            debug_assert!(
                (inner.entries.last().into_iter().chain(&*deliveries))
                    .is_sorted_by_key(|delivery| delivery.event.revision),
                "invariant I9: events are queued out of order"
            );
            events = deliveries.len();
            for Delivery { event, .. } in deliveries.iter_mut() {
                if mem::replace(&mut inner.last_chunk, event.chunk) != event.chunk {
                    inner.chunks += 1;
                }
                if !inner.pins.try_add(event) {
                    *event = copies.of(event);
                }
            }
            if inner.entries.is_empty() {
                mem::swap(&mut inner.entries, deliveries);
            } else {
                inner.entries.append(deliveries);
            }
            inner.bytes += bytes;
            recycle(deliveries);
        } else {
            batch.overflow();
        }
        inner.gaps.extend(mem::take(&mut batch.gaps));
        let signal = !mem::replace(&mut inner.signalled, true);
        Appended { events, signal }
    }

    /// Moves all events into the empty `into`, and returns the gaps that follow these events.
    /// `has_unsent` says whether the stream still holds events that it took earlier.
    pub(super) fn take(&self, into: &mut Vec<Delivery>, has_unsent: bool) -> Vec<Gap> {
        debug_assert!(into.is_empty(), "what was taken before is delivered first");
        recycle(into);
        let mut inner = lock(&self.inner);
        mem::swap(&mut inner.entries, into);
        (inner.bytes, inner.chunks, inner.last_chunk) = (0, 0, 0);
        if !has_unsent {
            inner.pins = Pins::default();
        }
        inner.signalled = false;
        mem::take(&mut inner.gaps)
    }
}

/// What the hub collects for one stream during a batch, before it appends to the stream's queue.
#[derive(Default)]
pub(super) struct Staged {
    pub deliveries: Vec<Delivery>,
    gaps: Vec<Gap>,
    /// For each subscription number, whether the subscription still gets events: it exists, and none of its events was
    /// dropped.
    pub is_live: Vec<bool>,
}

impl Staged {
    pub(super) fn is_empty(&self) -> bool {
        self.deliveries.is_empty() && self.gaps.is_empty()
    }

    fn bytes(&self) -> usize {
        self.deliveries.iter().map(|delivery| delivery.event.weight()).sum()
    }

    /// Drops events if the batch alone has more events than the queue holds.
    pub(super) fn limit(&mut self, bound: QueueBound) {
        if self.deliveries.len() > bound.events {
            self.drop_busy(&[], bound);
        }
        if self.deliveries.len() > bound.events {
            self.overflow();
        }
    }

    /// Drops the events of the subscriptions that are busy, counting this batch and `queued`. Each
    /// of these subscriptions gets a gap at its first dropped revision.
    #[cold]
    fn drop_busy(&mut self, queued: &[Delivery], bound: QueueBound) {
        let mut usage = vec![(0, 0); self.is_live.len()];
        for delivery in queued.iter().chain(&self.deliveries) {
            let (events, bytes) = &mut usage[delivery.subscription as usize];
            *events += 1;
            *bytes += delivery.event.weight();
        }
        for delivery in mem::take(&mut self.deliveries) {
            let (events, bytes) = usage[delivery.subscription as usize];
            if bound.is_quiet(events, bytes) {
                self.deliveries.push(delivery);
            } else {
                self.add_gap(delivery.subscription, delivery.event.revision.main);
            }
        }
    }

    /// Drops all events. Each of their subscriptions gets a gap at its first dropped revision.
    fn overflow(&mut self) {
        for delivery in mem::take(&mut self.deliveries) {
            self.add_gap(delivery.subscription, delivery.event.revision.main);
        }
    }

    /// Stops queueing events for a subscription, and records that its watchers must read history from revision `from`.
    /// Does nothing if the subscription is already stopped.
    pub(super) fn add_gap(&mut self, subscription: u32, from: i64) {
        if mem::take(&mut self.is_live[subscription as usize]) {
            self.gaps.push(Gap { subscription, from });
        }
    }
}

/// Locks a mutex and ignores poisoning. Writers only move complete values, so the data stays consistent.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
