//! Feeds, the upstream watches that many watchers share, and how a watcher falls behind its feed
//! and catches up.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::task::Waker;

use etch_api::pb::etcdserverpb::watch_create_request::FilterType;
use etch_api::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};

use super::batch::Batch;
use super::clients::{Client, Verdict};
use super::streams::Role;
use super::{Delivery, Engine, Id, Range, WatchId, linked};

/// The range and options that the watchers of a feed share.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Topic {
    range: Range,
    filters: Vec<i32>,
    prev_kv: bool,
    fragment: bool,
    has_token: bool,
    /// The only account that may subscribe, if accounts do not share this feed.
    account: Option<Id>,
}

/// An upstream watch that many watchers share. Between calls into the engine, a feed always has
/// subscribers and a `source`.
#[derive(Default)]
pub(super) struct Feed {
    topic: Topic,
    /// The feed's subscribers, keyed by account ID and client ID.
    pub(super) subscribers: BTreeMap<(Id, Id), Subscriber>,
    /// The IDs of the upstream stream and watch. `sponsor` is the account whose token the stream
    /// uses.
    pub(super) source: Option<(Id, Id)>,
    sponsor: Id,
    pub(super) is_confirmed: bool,
    /// All events before this revision were published. It is 0 until the member confirms the watch.
    pub(super) next: i64,
    /// No event at or after this revision was published, so a watcher that has reached it can join
    /// the feed.
    pub(super) quiet_since: i64,
    /// The highest header revision that the feed has published.
    pub(super) highest: i64,
}

/// The watchers of one client that subscribe to one feed (a shared upstream watch).
#[derive(Default)]
pub(super) struct Subscriber {
    all: BTreeSet<WatchId>,
    /// The watchers that are in sync and get the feed's events. `ids` caches this set for
    /// deliveries.
    pub(super) live: BTreeSet<WatchId>,
    ids: Option<Arc<[WatchId]>>,
    /// An upper bound on the revisions at which the watchers in `live` start.
    latest: i64,
}

impl Topic {
    fn request(&self, start_revision: i64) -> WatchCreateRequest {
        let Self { range: (key, range_end), filters, prev_kv, fragment, .. } = self.clone();
        WatchCreateRequest {
            key,
            range_end,
            start_revision,
            filters,
            prev_kv,
            fragment,
            progress_notify: true,
            watch_id: 0,
        }
    }
}

impl Subscriber {
    fn deliver(&mut self, client: &mut Client, batch: &Arc<Batch>, wakers: &mut Vec<Waker>) {
        if self.latest <= batch.first {
            let ids =
                Arc::clone(self.ids.get_or_insert_with(|| self.live.iter().copied().collect()));
            return client.push(Delivery { batch: Arc::clone(batch), ids }, wakers);
        }
        let mut by_start: BTreeMap<i64, Vec<WatchId>> = BTreeMap::new();
        for id in &self.live {
            by_start.entry(client.watchers[id].next.max(batch.first)).or_default().push(*id);
        }
        for (from, ids) in by_start {
            if let Some(batch) = batch.slice(from, i64::MAX) {
                client.push(Delivery { batch, ids: ids.into() }, wakers);
            }
        }
    }

    /// Marks the live watchers as behind. They have all events before `next`, and get no more from
    /// the feed.
    fn fall_behind(&mut self, client: &mut Client, next: i64) {
        self.ids = None;
        self.latest = 0;
        for id in take(&mut self.live) {
            let watcher = linked(&mut client.watchers, id);
            watcher.next = watcher.next.max(next);
            client.behind.insert(id, None);
        }
    }
}

impl Engine {
    /// Subscribes a watcher to the feed (shared upstream watch) with the range and options of
    /// `request`, and returns the feed's ID. Creates the feed if necessary.
    pub(super) fn subscribe(
        &mut self,
        client: Id,
        watcher: WatchId,
        request: &WatchCreateRequest,
    ) -> Id {
        let account = self.clients[&client].account;
        let known = [FilterType::Noput as i32, FilterType::Nodelete as i32];
        let has_token = self.accounts[&account].caller.token.is_some();
        let topic = Topic {
            range: (request.key.clone(), request.range_end.clone()),
            filters: known.into_iter().filter(|filter| request.filters.contains(filter)).collect(),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            has_token,
            account: (has_token && self.has_several_members).then_some(account),
        };
        let new = self.new_id();
        let id = *self.by_topic.entry(topic.clone()).or_insert(new);
        let feed = self.feeds.entry(id).or_insert(Feed { topic, ..Feed::default() });
        feed.subscribers.entry((account, client)).or_default().all.insert(watcher);
        if id == new {
            self.attach(id);
        }
        id
    }

    /// Regroups the feeds (shared upstream watches) after `has_several_members` has changed. With
    /// several members, each account (token) gets feeds of its own; with one member, accounts share
    /// feeds again. Returns the new feeds, which the caller must attach.
    pub(super) fn regroup_feeds(&mut self) -> BTreeSet<Id> {
        let is_private = self.has_several_members;
        let is_outdated = |topic: &Topic| topic.has_token && topic.account.is_some() != is_private;
        let outdated = self.by_topic.extract_if(.., |topic, _| is_outdated(topic));
        let mut regrouped = BTreeSet::new();
        for id in outdated.map(|(_, id)| id).collect::<Vec<_>>() {
            self.detach(id);
            let Some(old) = self.feeds.remove(&id) else { continue };
            for ((account, client_id), mut subscriber) in old.subscribers {
                let topic = Topic { account: is_private.then_some(account), ..old.topic.clone() };
                let unused = self.new_id();
                let new = *self.by_topic.entry(topic.clone()).or_insert(unused);
                // The watchers join the new feed when it is confirmed, each at its own revision.
                let client = linked(&mut self.clients, client_id);
                subscriber.fall_behind(client, old.next);
                subscriber.all.iter().for_each(|id| linked(&mut client.watchers, *id).feed = new);
                let feed = self.feeds.entry(new).or_insert(Feed { topic, ..Feed::default() });
                if feed.next == 0 || (1..feed.next).contains(&old.next) {
                    feed.next = old.next;
                    feed.quiet_since = old.quiet_since;
                }
                feed.highest = feed.highest.max(old.highest);
                feed.subscribers.insert((account, client_id), subscriber);
                regrouped.insert(new);
            }
        }
        regrouped
    }

    /// Removes a watcher from its feed, and returns its range.
    pub(super) fn unsubscribe(&mut self, id: Id, key: (Id, Id), watcher: WatchId) -> Range {
        let feed = linked(&mut self.feeds, id);
        let range = feed.topic.range.clone();
        let subscriber = feed.subscribers.entry(key).or_default();
        subscriber.all.remove(&watcher);
        subscriber.live.remove(&watcher);
        subscriber.ids = None;
        if subscriber.all.is_empty() {
            feed.subscribers.remove(&key);
        }
        if feed.subscribers.is_empty() {
            self.by_topic.remove(&feed.topic);
            self.detach(id);
            self.feeds.remove(&id);
        }
        range
    }

    /// Creates the upstream watch of a feed. Uses the token of the newest subscribed account, which
    /// is the least likely to have expired.
    pub(super) fn attach(&mut self, id: Id) {
        let Some(feed) = self.feeds.get(&id) else { return };
        let Some(&(sponsor, _)) = feed.subscribers.keys().next_back() else { return };
        // Start one revision early: a member reports no progress on a stream that has a watch at a
        // future revision.
        let create = feed.topic.request((feed.next - 1).max(0));
        let source =
            self.add_watch((self.accounts[&sponsor].live, Role::Live), sponsor, id, create);
        linked(&mut self.accounts, sponsor).live = source.0;
        let feed = linked(&mut self.feeds, id);
        feed.source = Some(source);
        feed.sponsor = sponsor;
    }

    /// Cancels a feed's upstream watch, and records the revision at which to resume.
    pub(super) fn detach(&mut self, id: Id) {
        let next = self.position(id);
        let feed = linked(&mut self.feeds, id);
        feed.next = next;
        if take(&mut feed.is_confirmed) {
            for (_, client) in feed.subscribers.keys() {
                linked(&mut self.clients, *client).abort_round(&mut self.wakers);
            }
        }
        if let Some((stream, watch)) = feed.source.take() {
            self.remove_watch(stream, watch);
        }
    }

    /// Returns the next revision that a feed (shared upstream watch) needs: it has published all
    /// earlier events. Progress responses on the feed's stream also advance this revision.
    pub(super) fn position(&self, id: Id) -> i64 {
        let feed = &self.feeds[&id];
        let Some((stream, watch)) = feed.source else { return feed.next };
        let stream = &self.streams[&stream];
        let is_covered = stream.watches[&watch].confirmed.is_some_and(|then| stream.answers > then);
        if is_covered { feed.next.max(stream.through + 1) } else { feed.next }
    }

    pub(super) fn feed_confirmed(&mut self, id: Id, revision: i64) {
        let feed = linked(&mut self.feeds, id);
        feed.is_confirmed = true;
        if feed.next == 0 {
            feed.next = revision + 1;
            feed.quiet_since = revision + 1;
        }
        let behind = feed.subscribers.iter().flat_map(|((_, client), subscriber)| {
            subscriber.all.difference(&subscriber.live).map(|watcher| (*client, *watcher))
        });
        behind
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|(client, watcher)| self.place(client, watcher));
    }

    /// Restarts a feed at the current revision after a compaction canceled its watch. Each watcher
    /// learns from its own catch-up watch whether it has lost events.
    pub(super) fn feed_compacted(&mut self, id: Id) {
        self.detach(id);
        let feed = linked(&mut self.feeds, id);
        let next = take(&mut feed.next);
        for ((_, client), subscriber) in &mut feed.subscribers {
            subscriber.fall_behind(linked(&mut self.clients, *client), next);
        }
        self.attach(id);
    }

    /// Handles the member's rejection of a shared watch. Ends the watchers whose token the watch
    /// used, and recreates the watch with another token.
    pub(super) fn feed_refused(&mut self, id: Id, verdict: &Verdict) {
        self.detach(id);
        let feed = &self.feeds[&id];
        let theirs = feed.subscribers.range((feed.sponsor, 0)..(feed.sponsor + 1, 0));
        let theirs = theirs.flat_map(|((_, client), subscriber)| {
            subscriber.all.iter().map(|watcher| (*client, *watcher))
        });
        for (client, watcher) in theirs.collect::<Vec<_>>() {
            self.reject(client, watcher, verdict);
        }
        self.attach(id);
    }

    /// Passes a feed's events to its subscribers. Subscribers whose queue is full fall behind.
    pub(super) fn publish(&mut self, id: Id, parts: Vec<WatchResponse>) {
        let feed = linked(&mut self.feeds, id);
        let Some(batch) = Batch::new(parts, feed.next, i64::MAX) else { return };
        feed.next = batch.last + 1;
        feed.quiet_since = batch.last + 1;
        feed.highest = feed.highest.max(batch.revision);
        for ((_, client), subscriber) in &mut feed.subscribers {
            if subscriber.live.is_empty() {
                continue;
            }
            let client = linked(&mut self.clients, *client);
            if client.queued < self.queue_bytes {
                subscriber.deliver(client, &batch, &mut self.wakers);
            } else {
                client.abort_round(&mut self.wakers);
                client.is_stalled = true;
                subscriber.fall_behind(client, batch.first);
            }
        }
    }

    /// Delivers the events from a lagging watcher's own upstream watch.
    pub(super) fn catch_up(&mut self, id: Id, watch_id: WatchId, parts: Vec<WatchResponse>) {
        let client = linked(&mut self.clients, id);
        let watcher = linked(&mut client.watchers, watch_id);
        let Some(batch) = Batch::new(parts, watcher.next, i64::MAX) else { return };
        watcher.highest = watcher.highest.max(batch.revision);
        let last = batch.last;
        client.push(Delivery { batch, ids: [watch_id].into() }, &mut self.wakers);
        self.advance(id, watch_id, last);
    }

    /// Records that a lagging watcher has received all events up to `revision`.
    pub(super) fn advance(&mut self, id: Id, watch_id: WatchId, revision: i64) {
        let watcher = linked(&mut linked(&mut self.clients, id).watchers, watch_id);
        watcher.next = watcher.next.max(revision + 1);
        watcher.is_unproven = false;
        self.place(id, watch_id);
    }

    /// Joins a lagging watcher to its shared watch (feed) if it has caught up, or else starts a
    /// catch-up watch. The watcher waits while the feed is unconfirmed or the client's queue is
    /// full.
    pub(super) fn place(&mut self, id: Id, watch_id: WatchId) {
        let client = linked(&mut self.clients, id);
        let feed = linked(&mut self.feeds, client.watchers[&watch_id].feed);
        if !feed.is_confirmed {
            return;
        }
        client.settle(watch_id, feed.quiet_since, &mut self.wakers);
        let watcher = &client.watchers[&watch_id];
        if watcher.next >= feed.quiet_since && !watcher.is_unproven {
            let subscriber = feed.subscribers.entry((client.account, id)).or_default();
            subscriber.live.insert(watch_id);
            subscriber.ids = None;
            subscriber.latest = subscriber.latest.max(watcher.next);
            if let Some(Some((stream, watch))) = client.behind.remove(&watch_id) {
                self.remove_watch(stream, watch);
            }
        } else if !client.has_room_for_history(self.queue_bytes) {
            client.is_stalled |= client.behind[&watch_id].is_none();
        } else if client.behind[&watch_id].is_none() {
            let stream = (client.history, Role::History(id));
            let account = client.account;
            let create = feed.topic.request(watcher.next);
            let source = self.add_watch(stream, account, watch_id, create);
            let client = linked(&mut self.clients, id);
            client.history = source.0;
            client.behind.insert(watch_id, Some(source));
        }
    }
}
