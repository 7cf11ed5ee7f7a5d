//! The hub: knows which stream watches which keys, and puts each batch of events into the streams' queues.
//! Not here: single watchers, filters and encoding, which belong to the stream.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etch_api::KeyRange;
use etch_mutant::mutant;
use slab::Slab;
use smallvec::SmallVec;

use super::catchup::Scans;
use super::pins::Copies;
use super::queue::{Delivery, Doorbell, Queue, Staged, lock};
use super::ranges::RangeMap;
use crate::mvcc::Event;
use crate::sync::{AtomicI64, AtomicU64, Mutex};

/// Counters for the metrics.
#[derive(Debug, Default)]
pub struct Counters {
    /// Open streams.
    pub streams: AtomicI64,
    /// The number of watchers on all streams.
    pub watchers: AtomicI64,
    /// The number of watchers that are catching up from history.
    pub slow_watchers: AtomicI64,
    /// Events in the streams' queues.
    pub pending_events: AtomicI64,
    /// Events sent, counted once for every watcher.
    pub events_total: AtomicU64,
}

/// A stream's subscription to a range.
#[derive(Clone, Copy)]
struct Subscriber {
    slot: u32,
    subscription: u32,
}

/// The subscriptions to one range, sorted by slot. A stream has at most one of them.
type Subscribers = SmallVec<Subscriber, 2>;

/// The result of [`Hub::subscribe`].
pub(super) enum Subscribed {
    /// The subscription is new. Events from this revision on go through the stream's queue.
    Since(i64),
    /// The stream already has a subscription to the range, with this number.
    Already(u32),
}

/// A stream's state in the hub.
struct Slot {
    queue: Arc<Queue>,
    staged: Staged,
}

#[derive(Default)]
struct Inner {
    /// The revision up to which events were passed to the streams' queues.
    notified: i64,
    slots: Slab<Slot>,
    keys: HashMap<Bytes, Subscribers>,
    ranges: RangeMap<Subscribers>,
    /// Streams with events in the current batch.
    touched: Vec<u32>,
}

/// Routes events to the streams that watch their keys. A member has one, shared by all threads.
#[derive(Default)]
pub struct Hub {
    inner: Mutex<Inner>,
    /// [`Inner::notified`], to be read without the lock, which is held while a whole batch is routed.
    notified: AtomicI64,
    counters: Counters,
    scans: Scans,
}

impl Hub {
    /// A hub over a store that has published `revision`.
    pub fn new(revision: i64) -> Arc<Self> {
        let inner = Inner { notified: revision, ..Inner::default() };
        Arc::new(Self {
            inner: Mutex::new(inner),
            notified: AtomicI64::new(revision),
            counters: Counters::default(),
            scans: Scans::default(),
        })
    }

    /// Hands over the events of an apply batch. Called by apply alone, after the store has
    /// published `revision`: the revision of the last event.
    ///
    /// Events come in order, and a revision is never split between calls. The cost is proportional to the matches, and
    /// it never waits for a reader.
    pub fn notify(&self, events: &[Arc<Event>], revision: i64) {
        let mut guard = lock(&self.inner);
        let inner = &mut *guard;
        if !(inner.keys.is_empty() && inner.ranges.is_empty()) {
            for event in events {
                inner.route(event);
            }
        }
        let (queued, bells) = inner.flush();
        inner.notified = revision;
        self.notified.store(revision, Ordering::Release);
        self.counters.pending_events.fetch_add(queued, Ordering::Relaxed);
        drop(guard);
        for bell in bells {
            bell.ring();
        }
    }

    /// The store was replaced by a snapshot with this revision. Events in between are in no queue,
    /// so all watchers continue from history.
    pub fn restored(&self, revision: i64) {
        let mut inner = lock(&self.inner);
        let lost = inner.notified + 1;
        self.scans.clear();
        let mut bells = Vec::new();
        for (_, slot) in &mut inner.slots {
            for subscription in 0..slot.staged.is_live.len() {
                slot.staged.add_gap(subscription as u32, lost);
            }
            if slot.queue.append(&mut slot.staged, &mut Copies::default()).signal {
                note(&slot.queue, &mut bells);
            }
        }
        inner.notified = revision;
        self.notified.store(revision, Ordering::Release);
        drop(inner);
        for bell in bells {
            bell.ring();
        }
    }

    /// Events up to this revision are in the queues, or were taken out of them.
    pub fn notified(&self) -> i64 {
        mutant!(RaceHubRevisionRelaxed, return self.notified.load(Ordering::Relaxed));
        self.notified.load(Ordering::Acquire)
    }

    /// The figures for the metrics.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    #[cfg(test)]
    pub(super) fn has_no_subscribers(&self) -> bool {
        let inner = lock(&self.inner);
        inner.keys.is_empty() && inner.ranges.is_empty()
    }

    /// The cache of history reads.
    pub(super) fn scans(&self) -> &Scans {
        &self.scans
    }

    /// Registers a stream and returns its slot.
    pub(super) fn add_stream(&self, queue: Arc<Queue>) -> u32 {
        self.counters.streams.fetch_add(1, Ordering::Relaxed);
        lock(&self.inner).slots.insert(Slot { queue, staged: Staged::default() }) as u32
    }

    /// Removes a stream that has no subscriptions.
    pub(super) fn remove_stream(&self, slot: u32) {
        self.counters.streams.fetch_sub(1, Ordering::Relaxed);
        lock(&self.inner).slots.remove(slot as usize);
    }

    /// Subscribes a stream to a range under the number `subscription`, unless the stream has subscribed to it already.
    pub(super) fn subscribe(&self, slot: u32, subscription: u32, range: &KeyRange) -> Subscribed {
        let mut inner = lock(&self.inner);
        let list = match range {
            KeyRange::Single(key) => inner.keys.entry(key.clone()).or_default(),
            range => inner.ranges.entry(range),
        };
        match list.binary_search_by_key(&slot, |other| other.slot) {
            Ok(at) => Subscribed::Already(list[at].subscription),
            Err(at) => {
                let subscriber = Subscriber { slot, subscription };
                list.insert(at, subscriber);
                inner.set_live(subscriber, true);
                Subscribed::Since(inner.notified + 1)
            }
        }
    }

    /// Removes subscriptions of a stream.
    pub(super) fn unsubscribe<'a>(
        &self,
        slot: u32,
        subscriptions: impl Iterator<Item = (u32, &'a KeyRange)>,
    ) {
        let mut inner = lock(&self.inner);
        for (subscription, range) in subscriptions {
            inner.remove(Subscriber { slot, subscription }, range);
        }
    }
}

impl Inner {
    /// Adds the event to the staged events of each stream that watches its key. `flush` moves them into the streams'
    /// queues.
    fn route(&mut self, event: &Arc<Event>) {
        let mut stage = |to: &Subscriber| {
            let slot = &mut self.slots[to.slot as usize];
            let staged = &mut slot.staged;
            if !staged.is_live[to.subscription as usize] {
                return;
            }
            if staged.is_empty() {
                self.touched.push(to.slot);
            }
            let event = Arc::clone(event);
            staged.deliveries.push(Delivery { subscription: to.subscription, event });
            staged.limit(slot.queue.bound);
        };
        if let Some(list) = self.keys.get(&event.key) {
            list.iter().for_each(&mut stage);
        }
        self.ranges.stab(&event.key, &mut |list| list.iter().for_each(&mut stage));
    }

    /// Moves the staged events into the queues. Returns their number, and the doorbells to ring.
    fn flush(&mut self) -> (i64, Vec<Arc<Doorbell>>) {
        let mut queued = 0;
        let mut copies = Copies::default();
        let mut bells = Vec::new();
        for at in self.touched.drain(..) {
            let slot = &mut self.slots[at as usize];
            let appended = slot.queue.append(&mut slot.staged, &mut copies);
            queued += appended.events as i64;
            if appended.signal {
                note(&slot.queue, &mut bells);
            }
        }
        (queued, bells)
    }

    fn set_live(&mut self, subscriber: Subscriber, is_live: bool) {
        let flags = &mut self.slots[subscriber.slot as usize].staged.is_live;
        let number = subscriber.subscription as usize;
        flags.resize(flags.len().max(number + 1), false);
        flags[number] = is_live;
    }

    fn remove(&mut self, subscriber: Subscriber, range: &KeyRange) {
        self.set_live(subscriber, false);
        let strip = |list: &mut Subscribers| {
            if let Ok(at) = list.binary_search_by_key(&subscriber.slot, |other| other.slot) {
                list.remove(at);
            }
            list.is_empty()
        };
        match range {
            KeyRange::Single(key) => {
                if self.keys.get_mut(key).is_some_and(strip) {
                    self.keys.remove(key);
                }
            }
            range => {
                if self.ranges.get_mut(range).is_some_and(strip) {
                    self.ranges.remove(range);
                }
            }
        }
    }
}

/// Adds a stream to the ready list of its network thread. If that thread must be woken, adds its doorbell to `bells`.
fn note(queue: &Queue, bells: &mut Vec<Arc<Doorbell>>) {
    mutant!(RaceRungBeforeListed, {
        queue.doorbell.ring();
        queue.doorbell.note(queue.token);
        return;
    });
    if queue.doorbell.note(queue.token) {
        bells.push(Arc::clone(&queue.doorbell));
    }
}
