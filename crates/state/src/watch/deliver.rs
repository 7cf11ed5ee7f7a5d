//! Distributes the events in a stream's queue to its watchers, and builds the responses.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etch_api::KeyRange;
use smallvec::SmallVec;

use super::hub::Subscribed;
use super::message::{EventBatch, OutMessage, fragments};
use super::queue::recycle;
use super::stream::{Shape, StreamState, Subscription, Watcher};
use super::{Deferred, HistorySource, StreamConfig};
use crate::mvcc::{Event, History};

/// The minimum cost of an event in a poll's budget, so that filtered events count too.
const WEIGHT_MIN: usize = 16;
/// A response smaller than this is always encoded immediately, because deferring the encoding takes
/// memory too.
const DEFERRED_BYTES_MIN: usize = 4 << 10;
/// A response with more events than this is encoded only while it is sent, because each stream
/// would otherwise hold a long list of encoded events.
const EAGER_EVENTS_MAX: usize = 2048;

impl StreamState {
    /// Turns the inbox into messages, within the budget. It stops only between revisions.
    pub(super) fn deliver(
        &mut self,
        source: &dyn HistorySource,
        left: &mut usize,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<()> {
        // If reading a previous value failed in the last poll, first send the events that are still
        // staged.
        let mut touched: Vec<u32> = Vec::new();
        if self.retry {
            let staged = self.subscriptions.iter().filter(|(_, s)| !s.events.is_empty());
            touched.extend(staged.map(|(at, _)| at as u32));
            self.flush(&touched, source, out)?;
            touched.clear();
        }
        while *left > 0 && !self.inbox.is_empty() {
            let used = self.stage(*left, &mut touched);
            *left = left.saturating_sub(used);
            self.flush(&touched, source, out)?;
            touched.clear();
        }
        Ok(())
    }

    /// Moves the events of whole revisions from the inbox to their subscriptions, until the responses for them would
    /// take about `limit` bytes. Returns that estimated size.
    fn stage(&mut self, limit: usize, touched: &mut Vec<u32>) -> usize {
        let mut used = 0;
        while let Some(delivery) = self.inbox.last() {
            let revision = delivery.event.revision.main;
            if used >= limit && revision != self.delivered {
                break;
            }
            let delivery = self.inbox.pop().expect("the last was just looked at");
            debug_assert!(self.delivered <= revision, "invariant I9: the queue is out of order");
            self.delivered = revision;
            used += WEIGHT_MIN;
            // The subscription may be gone, or another one may have its number by now.
            let at = delivery.subscription;
            let Some(subscription) = self.subscriptions.get_mut(at as usize) else { continue };
            if revision < subscription.since {
                continue;
            }
            if subscription.events.is_empty() {
                touched.push(at);
            }
            used += delivery.event.weight() * subscription.count;
            if subscription.members.iter().any(|(shape, _)| shape.previous) {
                used += delivery.event.previous_len as usize;
            }
            subscription.events.push(delivery.event);
        }
        used
    }

    /// Turns the staged events into messages.
    fn flush(
        &mut self,
        touched: &[u32],
        source: &dyn HistorySource,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<()> {
        let mut sent = 0;
        let result = self.send_staged(touched, source, &mut sent, out);
        self.hub.counters().events_total.fetch_add(sent as u64, Ordering::Relaxed);
        self.retry = result.is_err();
        result
    }

    /// Sends the events of these subscriptions to their watchers, and counts them in `sent`.
    fn send_staged(
        &mut self,
        touched: &[u32],
        source: &dyn HistorySource,
        sent: &mut usize,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<()> {
        for &at in touched {
            let subscription = &mut self.subscriptions[at as usize];
            let mut batches = Vec::with_capacity(subscription.members.len());
            for (shape, members) in &subscription.members {
                let events = Events::Live(&subscription.events);
                batches.push(batch(events, *shape, members.len(), &mut self.eager_left, source)?);
            }
            let first = subscription.events[0].revision.main;
            for ((shape, members), batch_of_all) in subscription.members.iter().zip(&batches) {
                for &member in members {
                    let watcher = &mut self.watchers[member as usize];
                    let own;
                    let batch = if watcher.next <= first {
                        batch_of_all
                    } else {
                        let is_early = |event: &Arc<Event>| event.revision.main < watcher.next;
                        let start = subscription.events.partition_point(is_early);
                        let events = Events::Live(&subscription.events[start..]);
                        own = batch(events, *shape, 1, &mut self.eager_left, source)?;
                        &own
                    };
                    if let Some(batch) = batch {
                        *sent += batch.count();
                        // If a read for a later watcher fails, the retry must skip this one.
                        watcher.next = batch.last + 1;
                        send(watcher, Arc::clone(batch), batch.last, &self.config, out);
                    }
                }
            }
            recycle(&mut subscription.events);
        }
        Ok(())
    }

    /// Returns the number of this stream's subscription to `range`. If there is none, creates one and registers it with
    /// the hub.
    pub(super) fn subscribe(&mut self, range: &KeyRange) -> u32 {
        let vacant = self.subscriptions.vacant_key() as u32;
        match self.hub.subscribe(self.slot, vacant, range) {
            Subscribed::Already(at) => at,
            Subscribed::Since(since) => {
                let (members, events) = (SmallVec::new(), Vec::new());
                self.subscriptions.insert(Subscription { since, members, count: 0, events });
                vacant
            }
        }
    }

    /// Drops a subscription if it is unused. `watcher` is any watcher of the subscription's range.
    pub(super) fn release(&mut self, at: u32, watcher: u32) {
        if self.subscriptions.get(at as usize).is_none_or(|s| s.count > 0) {
            return;
        }
        let subscription = self.subscriptions.remove(at as usize);
        debug_assert!(subscription.members.is_empty(), "a watcher would lose its subscription");
        self.hub.unsubscribe(self.slot, std::iter::once((at, &self.watcher(watcher).range)));
    }

    /// Adds a watcher to a subscription, which makes it synced.
    pub(super) fn add_synced(&mut self, at: u32, subscription: u32) {
        let &Watcher { shape, next, .. } = self.watcher(at);
        let joined = &mut self.subscriptions[subscription as usize];
        debug_assert!(joined.since <= next, "invariant I9: a watcher would miss events");
        joined.count += 1;
        let group = match joined.members.iter().position(|(other, _)| *other == shape) {
            Some(group) => group,
            None => {
                joined.members.push((shape, SmallVec::new()));
                joined.members.len() - 1
            }
        };
        let members = &mut joined.members[group].1;
        members.push(at);
        let place = (members.len() - 1) as u32;
        self.watcher_mut(at).synced = Some((subscription, place));
    }

    /// Removes a watcher from its subscription.
    pub(super) fn remove_synced(&mut self, subscription: u32, at: u32, place: u32) {
        let shape = self.watcher(at).shape;
        let left = &mut self.subscriptions[subscription as usize];
        left.count -= 1;
        let group = left.members.iter().position(|(other, _)| *other == shape);
        let group = group.expect("a member's shape has a group");
        let members = &mut left.members[group].1;
        members.swap_remove(place as usize);
        let moved = members.get(place as usize).copied();
        if members.is_empty() {
            left.members.swap_remove(group);
        }
        if let Some(moved) = moved {
            self.watcher_mut(moved).synced = Some((subscription, place));
        }
        self.release(subscription, at);
    }

    /// Ends the subscriptions whose events were not all queued, and makes their watchers read
    /// history from the first missing revision.
    pub(super) fn fall_back(&mut self) {
        debug_assert!(self.inbox.is_empty(), "invariant I9: events before a gap would be lost");
        for gap in std::mem::take(&mut self.gaps) {
            // The subscription may be gone, or a newer subscription may have its number by now.
            let subscription = self.subscriptions.get_mut(gap.subscription as usize);
            let Some(subscription) = subscription.filter(|s| s.since <= gap.from) else { continue };
            let watcher = subscription.any_member().expect("an unused subscription is dropped");
            let members = std::mem::take(&mut subscription.members);
            subscription.count = 0;
            self.release(gap.subscription, watcher);
            for at in members.into_iter().flat_map(|(_, members)| members) {
                let watcher = self.watcher_mut(at);
                watcher.synced = None;
                watcher.next = watcher.next.max(gap.from);
                self.defer(at);
            }
        }
    }
}

/// Events for a response, and where they are from.
pub(super) enum Events<'e> {
    Live(&'e [Arc<Event>]),
    Past(&'e Arc<History>, Range<usize>),
}

impl Events<'_> {
    fn as_slice(&self) -> &[Arc<Event>] {
        match self {
            Self::Live(events) => events,
            Self::Past(history, span) => &history.events[span.clone()],
        }
    }

    fn defer(self, shape: Shape) -> EventBatch {
        let (history, span) = match self {
            Self::Live(events) => {
                let next = events.last().map_or(0, |last| last.revision.main + 1);
                (Arc::new(History { events: events.to_vec(), next, visited: 0 }), 0..events.len())
            }
            Self::Past(history, span) => (Arc::clone(history), span),
        };
        let deferred = Deferred { history, span, shape, count: 0 };
        let mut count = 0;
        let mut len = 0;
        let mut last = 0;
        for (_, event) in deferred.events() {
            count += 1;
            len += event.field_len(shape.previous);
            last = event.revision.main;
        }
        EventBatch { pieces: Vec::new(), deferred: Some(Deferred { count, ..deferred }), len, last }
    }
}

/// Builds the events of a response for watchers with the same filters and options (`shape`). Returns `None` if no event
/// passes the filters. The events are encoded now if their memory fits into `eager_left`, which is reduced by that
/// memory. Otherwise a large response is encoded only while it is sent. If `eager_left` is `None`, the events are
/// always encoded now.
pub(super) fn batch(
    events: Events<'_>,
    shape: Shape,
    watchers: usize,
    eager_left: &mut Option<usize>,
    source: &dyn HistorySource,
) -> io::Result<Option<Arc<EventBatch>>> {
    let wanted = || events.as_slice().iter().filter(|event| shape.wants(event));
    // Each watcher's response has its own list of encoded events. Only events with a previous value
    // are copied.
    let list = events.as_slice().len() * size_of::<Bytes>();
    let copy = |event: &Arc<Event>| event.previous.map_or(0, |_| event.field_len(true));
    let copies: usize = if shape.previous { wanted().map(copy).sum() } else { 0 };
    let memory = list * (1 + watchers) + copies;
    let mut batch = EventBatch::default();
    let is_long = events.as_slice().len() > EAGER_EVENTS_MAX;
    let is_too_large = eager_left.is_some_and(|left| is_long || memory > left);
    if is_too_large && list + copies >= DEFERRED_BYTES_MIN {
        batch = events.defer(shape);
    } else {
        *eager_left = eager_left.map(|left| left.saturating_sub(memory));
        for event in wanted() {
            let piece = if shape.previous {
                event.field_with_previous(source)?
            } else {
                event.field.clone()
            };
            batch.len += piece.len();
            batch.last = event.revision.main;
            batch.pieces.push(piece);
        }
    }
    Ok((batch.count() > 0).then(|| Arc::new(batch)))
}

/// Sends events to one watcher.
pub(super) fn send(
    watcher: &mut Watcher,
    batch: Arc<EventBatch>,
    revision: i64,
    config: &StreamConfig,
    out: &mut Vec<OutMessage>,
) {
    debug_assert!(
        batch.last >= watcher.resumes_at && batch.last > watcher.notified,
        "invariant I9: a watcher gets revision {} too late, or twice",
        batch.last
    );
    watcher.periodic.note_event();
    watcher.resumes_at = batch.last + 1;
    let watch_id = watcher.id;
    let fragment = watcher.shape.fragment;
    let message = OutMessage { revision, watch_id, events: Some(batch), ..OutMessage::default() };
    if fragment {
        fragments(message, config.header_len, config.fragment_limit, out);
    } else {
        out.push(message);
    }
}
