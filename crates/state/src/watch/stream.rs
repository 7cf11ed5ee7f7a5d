//! One gRPC watch stream: its watchers, the client's requests, and the order of responses. Owned by
//! the network thread of its connection. Not here: progress notifications (`progress`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::WatchCreateRequest;
use etch_api::pb::etcdserverpb::watch_create_request::FilterType;
use etch_api::{Error, KeyRange, Status};
use etch_mutant::mutant;
use slab::Slab;
use smallvec::SmallVec;

use super::hub::Hub;
use super::progress::{Periodic, Progress};
use super::queue::{CHUNKS, Delivery, Doorbell, Gap, Queue, QueueBound};
use super::{HistorySource, OutMessage};
use crate::mvcc::{Budget, Event, EventFilter};

/// The id in responses that mean no single watcher.
pub(super) const NO_WATCHER: i64 = -1;
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// The bounds and intervals of a stream.
#[derive(Clone, Debug)]
pub struct StreamConfig {
    /// Events that the queue holds before the watchers of further events fall back to history.
    pub queue_events: usize,
    /// Bytes that the queue holds.
    pub queue_bytes: usize,
    /// The limits of one read of history.
    pub history: Budget,
    /// The size in bytes at which responses are split for watchers that asked for fragments: `--max-request-bytes` plus
    /// 512 KiB.
    pub fragment_limit: usize,
    /// The length of a response header, with its tag and length.
    pub header_len: usize,
    /// Milliseconds between periodic progress notifications, with the jitter that the server drew for this stream.
    pub progress_interval_ms: u64,
}

impl Default for StreamConfig {
    fn default() -> Self {
        Self {
            queue_events: 8192,
            queue_bytes: 2 << 20,
            history: Budget { events: 1000, bytes: 1 << 20, visited: 5000 },
            fragment_limit: (1536 << 10) + (512 << 10),
            header_len: 32,
            progress_interval_ms: 600_000,
        }
    }
}

/// A watcher's filters and its `prev_kv` and `fragment` options. Watchers with the same shape share encoded events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) filter: EventFilter,
    pub(super) previous: bool,
    pub(super) fragment: bool,
}

impl Shape {
    fn of(request: &WatchCreateRequest) -> Self {
        let filtered = |kind| request.filters.contains(&(kind as i32));
        Self {
            filter: EventFilter {
                no_put: filtered(FilterType::Noput),
                no_delete: filtered(FilterType::Nodelete),
            },
            previous: request.prev_kv,
            fragment: request.fragment,
        }
    }

    pub(super) fn wants(self, event: &Event) -> bool {
        self.filter.passes(event.kind)
    }
}

/// One watcher.
pub(super) struct Watcher {
    pub id: i64,
    pub range: KeyRange,
    pub shape: Shape,
    /// The start revision that the client requested; 0 if it gave none.
    pub start: i64,
    /// The first revision that the watcher still needs.
    pub next: i64,
    /// The earliest revision from which its client may resume after a lost connection: the one after its last event.
    pub resumes_at: i64,
    /// The revision of the watcher's last progress notification, or 0.
    pub notified: i64,
    /// If the watcher is synced: its subscription's number, and its position in that subscription's
    /// watcher list.
    pub synced: Option<(u32, u32)>,
    pub periodic: Periodic,
}

/// A key range that this stream has registered with the hub, and the watchers that get live events through it.
///
/// The range is that of its watchers. A subscription is without watchers only between `subscribe` and the following
/// `add_synced` or `release`.
pub(super) struct Subscription {
    /// The hub sends events from this revision on.
    pub since: i64,
    /// The watchers of this subscription, grouped by their filters and options.
    pub members: SmallVec<(Shape, SmallVec<u32, 4>), 1>,
    pub count: usize,
    /// Events taken from the queue and not yet made into messages.
    pub events: Vec<Arc<Event>>,
}

impl Subscription {
    /// The number of any of its watchers.
    pub(super) fn any_member(&self) -> Option<u32> {
        self.members.first().map(|(_, members)| members[0])
    }
}

/// All watchers of one gRPC stream, and the messages that wait to leave on it.
///
/// Requests go in through [`create`](Self::create), [`cancel`](Self::cancel) and
/// [`request_progress`](Self::request_progress), time through [`tick`](Self::tick); everything to send
/// comes out of [`poll`](Self::poll), in the order in which it has to leave. Dropping it takes all
/// watchers out of the hub.
pub struct StreamState {
    pub(super) hub: Arc<Hub>,
    pub(super) slot: u32,
    pub(super) queue: Arc<Queue>,
    pub(super) config: StreamConfig,
    pub(super) watchers: Slab<Watcher>,
    pub(super) ids: BTreeMap<i64, u32>,
    next_id: i64,
    /// Ids of watchers that a compaction ended, until the client cancels them too.
    pub(super) ended: BTreeSet<i64>,
    pub(super) subscriptions: Slab<Subscription>,
    /// Watchers that read history.
    pub(super) unsynced: VecDeque<u32>,
    /// The events taken from the queue, in reverse order so that `pop` returns the oldest.
    pub(super) inbox: Vec<Delivery>,
    /// The subscriptions whose events were not all queued. They fall back to history once the inbox
    /// is empty.
    pub(super) gaps: Vec<Gap>,
    /// The revision of the last event that was taken from `inbox` for delivery.
    pub(super) delivered: i64,
    /// Whether building responses failed in the last poll, so that subscriptions still have unsent
    /// events.
    pub(super) retry: bool,
    /// How many bytes of events a poll may encode immediately (see [`StreamState::defer_beyond`]),
    /// and how many remain in this poll.
    eager_bytes: Option<usize>,
    pub(super) eager_left: Option<usize>,
    /// See [`StreamState::set_has_unsent`].
    has_unsent: bool,
    control: Vec<OutMessage>,
    pub(super) progress: Progress,
}

impl StreamState {
    /// A new stream on a hub. `token` identifies it at the doorbell.
    pub fn new(
        hub: &Arc<Hub>,
        doorbell: &Arc<Doorbell>,
        token: u64,
        now_ms: u64,
        config: StreamConfig,
    ) -> Self {
        let bound =
            QueueBound { events: config.queue_events, bytes: config.queue_bytes, chunks: CHUNKS };
        let queue = Arc::new(Queue::new(bound, Arc::clone(doorbell), token));
        Self {
            slot: hub.add_stream(Arc::clone(&queue)),
            hub: Arc::clone(hub),
            queue,
            progress: Progress::new(now_ms + config.progress_interval_ms),
            config,
            watchers: Slab::new(),
            ids: BTreeMap::new(),
            next_id: 0,
            ended: BTreeSet::new(),
            subscriptions: Slab::new(),
            unsynced: VecDeque::new(),
            inbox: Vec::new(),
            gaps: Vec::new(),
            delivered: 0,
            retry: false,
            eager_bytes: None,
            eager_left: None,
            has_unsent: false,
            control: Vec::new(),
        }
    }

    /// From now on a poll encodes at most about `bytes` of events. Large responses beyond that have their events in
    /// [`OutMessage::deferred`], and no pieces.
    pub fn defer_beyond(&mut self, bytes: usize) {
        self.eager_bytes = Some(bytes);
    }

    /// Says, before a poll, whether messages of earlier polls still wait to be written to the socket.
    /// The arena chunks that these messages keep alive then count against the stream's limit.
    pub fn set_has_unsent(&mut self, has_unsent: bool) {
        self.has_unsent = has_unsent;
    }

    /// Handles a create request, and returns the watcher's id unless it is refused. `permission` is
    /// the result of the authorization check for the request's key range.
    pub fn create(
        &mut self,
        request: &WatchCreateRequest,
        permission: Result<(), Error>,
        source: &dyn HistorySource,
    ) -> Option<i64> {
        if request.start_revision < 0 {
            return self.refuse(Error::Compacted.message().to_owned(), source);
        }
        if let Err(error) = permission {
            return self.refuse(Status::from(error).to_string(), source);
        }
        let key = if request.key.is_empty() { b"\0" } else { &request.key[..] };
        // Copy the keys, which would otherwise keep the connection's read buffer alive.
        let range =
            KeyRange::new(Bytes::copy_from_slice(key), Bytes::copy_from_slice(&request.range_end));
        if range.is_empty() {
            return self.refuse(EMPTY_RANGE.to_owned(), source);
        }
        let id = match request.watch_id {
            0 => self.automatic_id(),
            id if self.knows(id) => return self.refuse(DUPLICATE_ID.to_owned(), source),
            id => id,
        };
        let watcher = Watcher {
            id,
            range,
            shape: Shape::of(request),
            start: request.start_revision,
            next: request.start_revision,
            resumes_at: request.start_revision,
            notified: 0,
            synced: None,
            periodic: if request.progress_notify { Periodic::Quiet } else { Periodic::Off },
        };
        let revision = self.place(watcher, source);
        self.control.push(OutMessage {
            revision,
            watch_id: id,
            created: true,
            ..OutMessage::default()
        });
        Some(id)
    }

    /// Returns the key range of the watcher with this id.
    pub fn range(&self, id: i64) -> Option<&KeyRange> {
        self.ids.get(&id).map(|&at| &self.watcher(at).range)
    }

    /// A client's request to end a watcher; nothing happens if there is none with this id.
    pub fn cancel(&mut self, id: i64, source: &dyn HistorySource) {
        let known = match self.ids.remove(&id) {
            Some(at) => {
                self.remove(at);
                true
            }
            None => self.ended.remove(&id),
        };
        if known {
            self.control.push(OutMessage {
                revision: source.revision(),
                watch_id: id,
                canceled: true,
                ..OutMessage::default()
            });
        }
    }

    /// The number of `created` and `canceled` responses that wait for [`poll`](Self::poll). The
    /// server stops reading requests while there are many.
    pub fn backlog(&self) -> usize {
        self.control.len()
    }

    /// How many watchers there are.
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    /// Whether there is no watcher.
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Appends what can be sent now to `out`: about `budget` bytes of it, and at least something if there is anything.
    /// Returns whether there is more to do without waiting for the doorbell.
    ///
    /// # Errors
    ///
    /// If history or a previous value cannot be read. The messages already appended to `out` must
    /// still be sent; the next call continues after them.
    pub fn poll(
        &mut self,
        source: &dyn HistorySource,
        budget: usize,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<bool> {
        Ok(self.poll_with(source, budget, true, out)? || self.is_behind())
    }

    /// Whether a watcher has to read history.
    pub fn is_behind(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// The range and the next revision of the watcher that reads history next.
    pub fn next_behind(&self) -> Option<(&KeyRange, i64)> {
        let watcher = self.watcher(*self.unsynced.front()?);
        Some((&watcher.range, watcher.next))
    }

    /// Like [`poll`](Self::poll), for a caller that schedules the reads of history. History is read only
    /// if `may_catch_up` is true. The result leaves out the work that [`is_behind`](Self::is_behind) reports.
    pub fn poll_with(
        &mut self,
        source: &dyn HistorySource,
        budget: usize,
        may_catch_up: bool,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<bool> {
        out.append(&mut self.control);
        self.eager_left = self.eager_bytes;
        self.progress.begin_poll(source);
        let mut left = budget.max(1);
        let horizon = self.drain(source, &mut left, out)?;
        if may_catch_up && horizon.is_some() {
            self.catch_up(source, &mut left, out)?;
        }
        let waits = self.send_progress(horizon, out);
        Ok(horizon.is_none() || waits && !self.is_behind())
    }

    /// Sends the queued events. If none is left, returns the revision up to which all were sent.
    fn drain(
        &mut self,
        source: &dyn HistorySource,
        left: &mut usize,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<Option<i64>> {
        loop {
            self.deliver(source, left, out)?;
            if !self.inbox.is_empty() || *left == 0 {
                return Ok(None);
            }
            self.fall_back();
            // Read the hub's revision before taking the queue, so that all events up to that
            // revision are taken.
            let mut horizon = self.hub.notified();
            self.gaps = self.queue.take(&mut self.inbox, self.has_unsent);
            mutant!(RaceProgressReadAfterQueue, horizon = self.hub.notified());
            let taken = self.inbox.len() as i64;
            self.hub.counters().pending_events.fetch_sub(taken, Ordering::Relaxed);
            self.inbox.reverse();
            if self.inbox.is_empty() && self.gaps.is_empty() {
                // The hub queues a whole batch before it raises its revision, so `delivered` can be ahead of `horizon`.
                // All events up to `delivered` have been sent too.
                return Ok(Some(horizon.max(self.delivered)));
            }
        }
    }

    /// Answers a create request that fails: there is no watcher.
    pub fn refuse(&mut self, reason: String, source: &dyn HistorySource) -> Option<i64> {
        self.control.push(OutMessage {
            revision: source.revision(),
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason: reason.into(),
            ..OutMessage::default()
        });
        None
    }

    fn knows(&self, id: i64) -> bool {
        self.ids.contains_key(&id) || self.ended.contains(&id)
    }

    fn automatic_id(&mut self) -> i64 {
        while self.knows(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Registers a new watcher as synced or unsynced. Returns the store's revision at its creation.
    fn place(&mut self, mut watcher: Watcher, source: &dyn HistorySource) -> i64 {
        let start = watcher.start;
        let id = watcher.id;
        self.hub.counters().watchers.fetch_add(1, Ordering::Relaxed);
        self.progress.watcher_added(watcher.periodic);
        let mut live = start == 0 || start > source.revision();
        mutant!(WatchZeroReplays, live &= start != 0);
        let mut subscribes = live;
        mutant!(RaceSubscribedLate, subscribes = false);
        let mut subscription = subscribes.then(|| self.subscribe(&watcher.range));
        // Read after subscribing, so that all later events go through the queue.
        let revision = source.revision();
        mutant!(RaceSubscribedLate, subscription = live.then(|| self.subscribe(&watcher.range)));
        let mut starts_now = live && start == 0;
        mutant!(FutureWatchStartsNow, starts_now = live);
        if starts_now {
            // Go's client resumes at the revision of the creation, not after it.
            (watcher.next, watcher.resumes_at) = (revision + 1, revision);
        }
        let next = watcher.next;
        let at = self.watchers.insert(watcher) as u32;
        self.ids.insert(id, at);
        match subscription {
            Some(subscription) if next > revision => self.add_synced(at, subscription),
            other => {
                self.defer(at);
                if let Some(subscription) = other {
                    self.release(subscription, at);
                }
            }
        }
        revision
    }

    pub(super) fn watcher(&self, at: u32) -> &Watcher {
        &self.watchers[at as usize]
    }

    pub(super) fn watcher_mut(&mut self, at: u32) -> &mut Watcher {
        &mut self.watchers[at as usize]
    }

    /// Removes a watcher whose id is already unregistered.
    pub(super) fn remove(&mut self, at: u32) {
        match self.watcher(at).synced {
            Some((subscription, place)) => self.remove_synced(subscription, at, place),
            None => {
                if let Some(position) = self.unsynced.iter().position(|&other| other == at) {
                    self.unsynced.remove(position);
                }
                self.hub.left_history();
            }
        }
        self.progress.watcher_removed(self.watcher(at).periodic);
        self.watchers.remove(at as usize);
        self.hub.counters().watchers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Marks a watcher as unsynced, so that it reads history.
    pub(super) fn defer(&mut self, at: u32) {
        self.unsynced.push_back(at);
        self.hub.counters().slow_watchers.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for StreamState {
    fn drop(&mut self) {
        let all = self.subscriptions.iter();
        let all = all.filter_map(|(at, s)| Some((at as u32, &self.watcher(s.any_member()?).range)));
        self.hub.unsubscribe(self.slot, all);
        self.hub.remove_stream(self.slot);
        for _ in 0..self.unsynced.len() {
            self.hub.left_history();
        }
        self.inbox.clear();
        self.queue.take(&mut self.inbox, false);
        let counters = self.hub.counters();
        counters.watchers.fetch_sub(self.ids.len() as i64, Ordering::Relaxed);
        counters.pending_events.fetch_sub(self.inbox.len() as i64, Ordering::Relaxed);
    }
}
