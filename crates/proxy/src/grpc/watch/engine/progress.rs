//! Progress notifications. A notification must come after all events up to its revision, and before
//! all later events.
//!
//! A client's feeds can be on several streams, which are never at the same revision under load. So a *round* picks the
//! revision first, and holds the client's events back until each stream has reported it.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use std::task::Waker;

use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::pb::etcdserverpb::{ResponseHeader, WatchProgressRequest, WatchResponse};

use super::clients::Client;
use super::streams::Role;
use super::{
    Command, Continuity, Delivery, Engine, Id, KEEP_ALIVE_TICKS, NO_WATCHER, WatchId, linked,
};

/// The number of ticks between the progress requests that the proxy sends for idle shared watches.
/// The responses keep each watch's resume revision recent, so that it is not compacted.
const REFRESH_TICKS: u64 = 10;
/// The maximum number of upstream streams that get a periodic progress request at one time. With
/// authentication, each token can have a stream.
const REFRESH_STREAMS_MAX: usize = 32;
/// How many ticks a progress round may hold a client's events back before the round is restarted.
const ROUND_TICKS: u64 = 10;
/// The maximum number of pending progress requests per client. Further requests get no response of
/// their own.
const REQUESTS_MAX: usize = 1024;

/// A client's progress requests.
#[derive(Default)]
pub(super) struct Progress {
    /// The number of progress requests that wait for a round. `floor` is the member's revision at
    /// the latest request.
    requests: usize,
    floor: i64,
    /// The revision in the last response to one of this client's progress requests.
    announced: i64,
    pub(super) round: Option<Round>,
}

pub(super) struct Round {
    requests: usize,
    revision: i64,
    began: u64,
    /// The upstream streams that have not yet reported progress up to `revision`.
    streams: BTreeSet<Id>,
    pub(super) held: Vec<Delivery>,
}

impl Client {
    fn take_round(&mut self) -> Option<Round> {
        let round = self.progress.round.take()?;
        self.queued -= round.held.iter().map(Delivery::cost).sum::<usize>();
        Some(round)
    }

    /// Aborts the progress round and releases the held events, as when the client's watchers or
    /// their upstream watches change. The progress requests wait for the next round.
    pub(super) fn abort_round(&mut self, wakers: &mut Vec<Waker>) {
        let Some(round) = self.take_round() else { return };
        self.progress.requests += round.requests;
        round.held.into_iter().for_each(|delivery| self.push(delivery, wakers));
    }

    fn finish_round(&mut self, head: ResponseHeader, wakers: &mut Vec<Waker>) {
        let Some(round) = self.take_round() else { return };
        let events = |from, to| {
            round.held.iter().filter_map(move |Delivery { batch, ids }| {
                Some(Delivery { batch: batch.slice(from, to)?, ids: Arc::clone(ids) })
            })
        };
        let responses = (0..round.requests).map(|_| notification(NO_WATCHER, head, round.revision));
        for delivery in
            events(0, round.revision).chain(responses).chain(events(round.revision + 1, i64::MAX))
        {
            self.push(delivery, wakers);
        }
        self.progress.announced = round.revision;
    }
}

fn notification(id: WatchId, head: ResponseHeader, revision: i64) -> Delivery {
    let header = Some(ResponseHeader { revision, ..head });
    Delivery::control(id, WatchResponse { header, ..<_>::default() })
}

impl Engine {
    pub(super) fn request_progress(&mut self, id: Id, revision: i64) {
        let progress = &mut linked(&mut self.clients, id).progress;
        progress.requests = (progress.requests + 1).min(REQUESTS_MAX);
        progress.floor = progress.floor.max(revision);
        self.begin_round(id);
    }

    /// Starts a progress round for a client with pending progress requests, unless one of its
    /// watchers is still catching up. The round picks a revision, and holds the client's events
    /// back until all its upstream streams have reported that revision.
    pub(super) fn begin_round(&mut self, id: Id) {
        let client = linked(&mut self.clients, id);
        let progress = &mut client.progress;
        let is_synced = client.behind.is_empty() || self.distrusts_progress;
        if progress.requests == 0 || progress.round.is_some() || !is_synced {
            return;
        }
        let revision = progress.floor.max(client.highest);
        // Like a member, ignore progress requests if there is no watcher, or one starts at a future
        // revision.
        if client
            .watchers
            .values()
            .map(|watcher| watcher.start)
            .max()
            .is_none_or(|start| start > revision)
        {
            progress.requests = 0;
            return;
        }
        let feeds = client.watchers.values().map(|watcher| &self.feeds[&watcher.feed]);
        let streams = feeds.map(|feed| Some(feed.source.filter(|_| feed.is_confirmed)?.0));
        let Some(streams) = streams.collect::<Option<BTreeSet<Id>>>() else { return };
        let requests = take(&mut progress.requests);
        let began = self.ticks;
        progress.round =
            Some(Round { requests, revision, began, streams: streams.clone(), held: Vec::new() });
        if self.distrusts_progress {
            // This member's progress responses can overtake events, so waiting for them would
            // guarantee nothing.
            return client.finish_round(self.head, &mut self.wakers);
        }
        for stream in streams {
            linked(&mut self.streams, stream).waiters.insert(id);
            self.ask(stream);
        }
    }

    fn ask(&mut self, id: Id) {
        let stream = linked(&mut self.streams, id);
        if !stream.is_asking {
            stream.is_asking = true;
            stream.asked_at = Some(self.ticks);
            self.commands
                .push(Command::Send(id, RequestUnion::ProgressRequest(WatchProgressRequest {})));
        }
    }

    /// Handles a progress response on upstream stream `id`. The response means that the member has
    /// sent all events up to `revision` for the stream's confirmed watches.
    pub(super) fn progressed(&mut self, id: Id, revision: i64) {
        if self.distrusts_progress {
            return;
        }
        let stream = linked(&mut self.streams, id);
        stream.is_asking = false;
        stream.through = revision;
        stream.answers += 1;
        if let Role::History(client) = stream.role {
            let confirmed = stream.watches.values().filter(|watch| watch.confirmed.is_some());
            let watchers: Vec<WatchId> = confirmed.map(|watch| watch.owner).collect();
            return watchers
                .into_iter()
                .for_each(|watcher| self.advance(client, watcher, revision));
        }
        for waiter in take(&mut stream.waiters) {
            let Some(client) = self.clients.get_mut(&waiter) else { continue };
            let Some(round) = &mut client.progress.round else { continue };
            if revision < round.revision {
                linked(&mut self.streams, id).waiters.insert(waiter);
                // A member that lags is asked again at the next tick.
                if round.revision <= self.head.revision && self.continuity == Continuity::Continues
                {
                    self.ask(id);
                }
            } else if round.streams.remove(&id) && round.streams.is_empty() {
                client.finish_round(self.head, &mut self.wakers);
                self.begin_round(waiter);
            }
        }
    }

    pub(super) fn tick_progress(&mut self) {
        self.ask_older_than(KEEP_ALIVE_TICKS);
        if self.ticks.is_multiple_of(REFRESH_TICKS) {
            self.refresh();
        }
        let mut waiting = Vec::new();
        for (id, client) in &mut self.clients {
            if client
                .progress
                .round
                .as_ref()
                .is_some_and(|round| self.ticks > round.began + ROUND_TICKS)
            {
                client.abort_round(&mut self.wakers);
            }
            waiting.extend((client.progress.requests > 0).then_some(*id));
        }
        waiting.into_iter().for_each(|client| self.begin_round(client));
    }

    /// Requests progress on all streams of shared watches, and returns those streams.
    pub(crate) fn refresh_all(&mut self) -> Vec<Id> {
        self.ask_older_than(0);
        let live = self.streams.iter().filter(|(_, stream)| stream.role == Role::Live);
        live.map(|(id, _)| *id).collect()
    }

    /// Requests progress on the streams of shared watches that serve the token of the control stream
    /// `id`, and returns those streams. With many tokens, the periodic requests are too rare.
    pub(crate) fn refresh_token(&mut self, id: Id) -> Vec<Id> {
        let Some(Role::Control(account)) = self.streams.get(&id).map(|stream| stream.role) else {
            return Vec::new();
        };
        let clients = self.accounts[&account].clients.iter().map(|id| &self.clients[id]);
        let watchers = clients.flat_map(|client| client.watchers.values());
        let sources = watchers.filter_map(|watcher| self.feeds[&watcher.feed].source);
        let streams: BTreeSet<Id> = sources.map(|(stream, _)| stream).collect();
        streams.iter().for_each(|stream| self.ask(*stream));
        streams.into_iter().collect()
    }

    /// Whether one of `streams` awaits a progress response that the engine would use.
    pub(crate) fn is_refreshing(&self, streams: &[Id]) -> bool {
        let is_asking = |id| self.streams.get(id).is_some_and(|stream| stream.is_asking);
        !self.distrusts_progress && streams.iter().any(is_asking)
    }

    /// Requests progress on the streams of shared watches that were asked longest ago. The first
    /// stream is always asked, to learn whether the revision has moved. The others are asked only if
    /// they are behind.
    fn refresh(&mut self) {
        let live = self.streams.iter().filter(|(_, stream)| stream.role == Role::Live);
        let mut by_age: Vec<_> = live.map(|(id, stream)| (stream.asked_at, *id)).collect();
        by_age.sort_unstable();
        let mut by_age = by_age.into_iter().map(|(_, id)| id);
        let first = by_age.next();
        let behind = by_age.filter(|id| self.streams[id].through < self.head.revision);
        for id in first.into_iter().chain(behind).take(REFRESH_STREAMS_MAX).collect::<Vec<_>>() {
            linked(&mut self.streams, id).is_asking = false;
            self.ask(id);
        }
    }

    /// Repeats the progress requests that clients wait for, because etcd may drop them. Also
    /// requests progress on streams of shared watches that were last asked at least `age` ticks
    /// ago.
    fn ask_older_than(&mut self, age: u64) {
        let mut due = Vec::new();
        for (id, stream) in &mut self.streams {
            let is_old = stream.asked_at.is_none_or(|at| self.ticks >= at + age);
            let is_due = match stream.role {
                Role::Control(_) => false,
                Role::Live => is_old || !stream.waiters.is_empty(),
                Role::History(client) => {
                    !self.distrusts_progress
                        && self.clients[&client].has_room_for_history(self.queue_bytes)
                }
            };
            stream.is_asking &= !is_due;
            due.extend(is_due.then_some(*id));
        }
        due.into_iter().for_each(|stream| self.ask(stream));
    }

    /// Forwards the member's periodic progress notification for a shared watch to the watchers that
    /// have set `progress_notify`.
    pub(super) fn feed_notified(&mut self, id: Id, revision: i64) {
        let feed = linked(&mut self.feeds, id);
        feed.next = feed.next.max(revision + 1);
        feed.highest = feed.highest.max(revision);
        let live = feed.subscribers.iter().flat_map(|((_, client), subscriber)| {
            subscriber.live.iter().map(|watcher| (*client, *watcher))
        });
        for (id, watcher) in live.collect::<Vec<_>>() {
            let client = &self.clients[&id];
            if client.watchers[&watcher].wants_progress && client.queued < self.queue_bytes {
                self.notify(id, watcher, revision);
            }
        }
    }

    /// Sends an idle watcher a progress notification before its stream ends. Otherwise the client
    /// would resume from its last event, which may be compacted.
    pub(super) fn notify_quiet(&mut self, id: Id, watch_id: WatchId) {
        let client = &self.clients[&id];
        let watcher = &client.watchers[&watch_id];
        let revision = self.position(watcher.feed) - 1;
        let is_from_history = (1..watcher.highest).contains(&watcher.start);
        let is_quiet = revision >= self.feeds[&watcher.feed].quiet_since || is_from_history;
        let is_wanted = watcher.wants_progress || !client.notifies_only_on_request;
        if is_quiet && is_wanted && !client.behind.contains_key(&watch_id) {
            self.notify(id, watch_id, revision);
        }
    }

    fn notify(&mut self, id: Id, watch_id: WatchId, revision: i64) {
        let client = linked(&mut self.clients, id);
        let watcher = &client.watchers[&watch_id];
        let seen = [
            watcher.start,
            watcher.highest,
            self.feeds[&watcher.feed].highest,
            client.progress.announced,
        ];
        if client.progress.round.is_none() && seen.iter().all(|seen| revision >= *seen) {
            client.push(notification(watch_id, self.head, revision), &mut self.wakers);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::watch::Caller;

    #[test]
    fn a_refresh_lasts_until_each_stream_has_reported_its_progress() {
        let mut engine = Engine::default();
        let streams = [(); 2].map(|()| engine.open_stream(Role::Live, Caller::default()));
        assert_eq!(engine.refresh_all(), streams);
        for stream in streams {
            assert!(engine.is_refreshing(&streams));
            engine.receive(stream, WatchResponse { watch_id: NO_WATCHER, ..<_>::default() });
        }
        assert!(!engine.is_refreshing(&streams));

        engine.distrusts_progress = true;
        engine.refresh_all();
        assert!(!engine.is_refreshing(&streams));
    }
}
