//! The streams of clients: their watchers, their queues, and how both end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::task::{Poll, Waker};

use etch_api::pb::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use etch_api::{Code, Error, Status};
use etch_rpc::proxy_notice;

use super::progress::Progress;
use super::{Caller, Delivery, Engine, Id, NO_WATCHER, WatchId, linked};

/// The maximum number of a client's watch requests that may wait for the member's permission check.
/// At the limit, the proxy stops reading requests from that client.
const PROBES_MAX: usize = 64;
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// The state of one client's watch stream: its watchers and its queue of responses.
#[derive(Default)]
pub(super) struct Client {
    pub(super) account: Id,
    pub(super) watchers: BTreeMap<WatchId, Watcher>,
    /// The watchers that are behind their shared watch (feed). The value has the upstream stream
    /// and watch IDs if the watcher is catching up.
    pub(super) behind: BTreeMap<WatchId, Option<(Id, Id)>>,
    /// Whether a watcher in `behind` waits for room in the queue before it can catch up.
    pub(super) is_stalled: bool,
    /// The upstream stream on which new catch-up watches are created, if it is still open.
    pub(super) history: Id,
    /// The IDs of the watchers that a compaction has ended. Each ID stays in use until the client
    /// cancels the watcher.
    compacted: BTreeSet<WatchId>,
    next_id: WatchId,
    pub(super) probes: usize,
    pub(super) progress: Progress,
    /// Whether only the watchers that asked for progress notifications get one when the stream ends.
    pub(super) notifies_only_on_request: bool,
    queue: VecDeque<Delivery>,
    /// The number of responses dequeued so far. `unsettled` has the queue positions of `created`
    /// responses whose revision is not final yet, which block the queue.
    taken: usize,
    unsettled: BTreeMap<usize, ResponseHeader>,
    /// The size in bytes of the queued responses, including those that a progress round holds back.
    pub(super) queued: usize,
    /// The highest header revision that was queued for this client.
    pub(super) highest: i64,
    pub(super) ended: Option<Status>,
    writer: Option<Waker>,
    pub(super) reader: Option<Waker>,
    pub(super) history_readers: Vec<Waker>,
}

pub(super) struct Watcher {
    pub(super) feed: Id,
    pub(super) start: i64,
    /// The next revision that the watcher needs. It is not updated while the watcher gets its
    /// events from the shared watch.
    pub(super) next: i64,
    /// Whether the watcher starts at a past revision, and the member has yet to show that the
    /// revision is not compacted.
    pub(super) is_unproven: bool,
    pub(super) wants_progress: bool,
    /// For a watcher without a start revision: the queue position of its `created` response, until
    /// the member confirms the shared watch.
    confirmation: Option<usize>,
    /// The highest header revision among the responses sent only to this watcher.
    pub(super) highest: i64,
}

/// Why the member has ended a watch.
pub(super) enum Verdict {
    /// The watcher's revision is compacted. Only the watcher is canceled, with this response.
    Canceled(WatchResponse),
    /// The client's whole stream ends with this status.
    Failed(Status),
}

impl From<WatchResponse> for Verdict {
    /// Converts the member's cancellation of a watch. Only a compaction cancels a single watcher,
    /// because clients report no other reason. If a new login can help, the stream ends with
    /// `Unavailable`, so that the client resumes.
    fn from(response: WatchResponse) -> Self {
        if response.compact_revision > 0 {
            return Self::Canceled(WatchResponse { created: false, ..response });
        }
        Self::Failed(match Error::within(&response.cancel_reason) {
            Some(error @ (Error::InvalidAuthToken | Error::AuthOldRevision)) => {
                Status::new(Code::Unavailable, error.message())
            }
            Some(error @ (Error::PermissionDenied | Error::UserEmpty)) => {
                proxy_notice::permission_lost(error)
            }
            // A limit, for example, would refuse the resumed watcher again.
            _ => Status::new(Code::Aborted, response.cancel_reason),
        })
    }
}

impl Client {
    pub(super) fn push(&mut self, delivery: Delivery, wakers: &mut Vec<Waker>) {
        self.queued += delivery.cost();
        if let Some(round) = &mut self.progress.round {
            return round.held.push(delivery);
        }
        self.highest = self.highest.max(delivery.batch.revision);
        self.queue.push_back(delivery);
        wakers.extend(self.writer.take());
    }

    /// Queues a `created` or `canceled` response for a watcher.
    pub(super) fn reply(&mut self, id: WatchId, response: WatchResponse, wakers: &mut Vec<Waker>) {
        self.abort_round(wakers);
        self.push(Delivery::control(id, response), wakers);
    }

    /// Finalizes the `created` response of a watcher without a start revision, so that the watcher
    /// starts at `next` or later. An earlier start would need a catch-up, which a compaction could
    /// make fail.
    pub(super) fn settle(&mut self, id: WatchId, next: i64, wakers: &mut Vec<Waker>) {
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        let Some((place, mut header)) =
            watcher.confirmation.take().and_then(|place| self.unsettled.remove_entry(&place))
        else {
            return;
        };
        header.revision = header.revision.max(next - 1);
        watcher.next = header.revision + 1;
        watcher.highest = header.revision;
        self.highest = self.highest.max(header.revision);
        let created = Delivery::control(
            id,
            WatchResponse { header: Some(header), created: true, ..<_>::default() },
        );
        self.queued += created.cost();
        self.queued -= std::mem::replace(&mut self.queue[place - self.taken], created).cost();
        wakers.extend(self.writer.take());
    }

    fn can_take(&self) -> bool {
        !self.queue.is_empty() && !self.unsettled.contains_key(&self.taken)
    }

    /// Returns whether the queue has room for catch-up events. They may use only a quarter of it,
    /// so that they do not make other watchers fall behind.
    pub(super) fn has_room_for_history(&self, queue_bytes: usize) -> bool {
        self.queued <= queue_bytes / 4
    }

    pub(super) fn forget_catch_ups(&mut self) {
        self.behind.values_mut().for_each(|watch| *watch = None);
        self.history_readers.clear();
    }

    fn choose_id(&mut self, asked: WatchId) -> Option<WatchId> {
        let is_free =
            |id: &WatchId| !self.watchers.contains_key(id) && !self.compacted.contains(id);
        if asked != 0 {
            return Some(asked).filter(is_free);
        }
        (self.next_id..).find(is_free).inspect(|id| self.next_id = id + 1)
    }
}

impl Engine {
    /// Registers a client's new watch stream, and returns its ID.
    pub(crate) fn open(&mut self, caller: Caller) -> Id {
        let id = self.new_id();
        let account = self.join_account(caller, id);
        self.clients.insert(id, Client { account, ..Client::default() });
        id
    }

    /// Spares a client the progress notifications that its watchers did not ask for.
    pub(crate) fn notify_only_on_request(&mut self, id: Id) {
        linked(&mut self.clients, id).notifies_only_on_request = true;
    }

    /// Removes a client's watch stream and all its watchers, after the stream has closed.
    pub(crate) fn close(&mut self, id: Id) {
        self.end(id, &Status::OK);
        self.clients.remove(&id);
    }

    /// Ready when more requests of a client may be read.
    pub(crate) fn poll_accepts(&mut self, id: Id, waker: &Waker) -> Poll<()> {
        let client = linked(&mut self.clients, id);
        if client.probes < PROBES_MAX && client.queued < self.queue_bytes {
            return Poll::Ready(());
        }
        client.reader = Some(waker.clone());
        Poll::Pending
    }

    /// Takes the next queued responses for a client. Returns the final status once the stream has
    /// ended and the queue is empty.
    pub(crate) fn poll_take(
        &mut self,
        id: Id,
        waker: &Waker,
    ) -> Poll<Result<Vec<Delivery>, Status>> {
        let client = linked(&mut self.clients, id);
        if !client.can_take() {
            client.writer = Some(waker.clone());
            return client.ended.clone().map_or(Poll::Pending, |status| Poll::Ready(Err(status)));
        }
        let mut taken = Vec::new();
        let before = client.queued;
        while before - client.queued <= self.queue_bytes / 32
            && client.can_take()
            && let Some(delivery) = client.queue.pop_front()
        {
            client.queued -= delivery.cost();
            client.taken += 1;
            taken.push(delivery);
        }
        self.wakers.extend(client.reader.take());
        if client.has_room_for_history(self.queue_bytes) {
            self.wakers.append(&mut client.history_readers);
            if take(&mut client.is_stalled) {
                let behind: Vec<WatchId> = client.behind.keys().copied().collect();
                behind.into_iter().for_each(|watcher| self.place(id, watcher));
            }
        }
        Poll::Ready(Ok(taken))
    }

    /// Creates a watcher that the member has allowed.
    pub(super) fn create(
        &mut self,
        id: Id,
        request: &WatchCreateRequest,
        header: ResponseHeader,
    ) -> Option<WatchId> {
        let client = linked(&mut self.clients, id);
        let created = WatchResponse { header: Some(header), created: true, ..<_>::default() };
        let Some(watch_id) = client.choose_id(request.watch_id) else {
            let refusal =
                WatchResponse { canceled: true, cancel_reason: DUPLICATE_ID.to_owned(), ..created };
            client.reply(NO_WATCHER, refusal, &mut self.wakers);
            return None;
        };
        if client.watchers.is_empty() {
            // Forget the revisions that the client has seen: they may be from a cluster that has
            // been replaced.
            (client.highest, client.progress) = <_>::default();
        }
        client.reply(watch_id, created, &mut self.wakers);
        let start = request.start_revision;
        let next = if start == 0 { header.revision + 1 } else { start };
        let confirmation = (start == 0).then(|| client.taken + client.queue.len() - 1);
        client.unsettled.extend(confirmation.map(|place| (place, header)));
        let watcher = Watcher {
            confirmation,
            feed: self.subscribe(id, watch_id, request),
            start,
            next,
            is_unproven: next < header.revision,
            wants_progress: request.progress_notify,
            highest: header.revision,
        };
        let client = linked(&mut self.clients, id);
        client.watchers.insert(watch_id, watcher);
        client.behind.insert(watch_id, None);
        self.place(id, watch_id);
        Some(watch_id)
    }

    /// Removes a watcher at its client's request, and queues the `canceled` response. Ignores an
    /// unknown watcher.
    pub(super) fn cancel(&mut self, id: Id, watcher: WatchId, header: ResponseHeader) {
        let was_running = self.remove(id, watcher);
        let client = linked(&mut self.clients, id);
        if was_running || client.compacted.remove(&watcher) {
            let canceled = WatchResponse { header: Some(header), canceled: true, ..<_>::default() };
            client.reply(watcher, canceled, &mut self.wakers);
        }
    }

    /// Cancels a watcher, or ends its client's whole stream, because the member has refused or
    /// canceled the upstream watch. `verdict` says which.
    pub(super) fn reject(&mut self, id: Id, watcher: WatchId, verdict: &Verdict) {
        match verdict {
            Verdict::Failed(status) => self.end(id, status),
            Verdict::Canceled(response) => {
                self.remove(id, watcher);
                let client = linked(&mut self.clients, id);
                client.compacted.insert(watcher);
                client.reply(watcher, response.clone(), &mut self.wakers);
            }
        }
    }

    /// Removes a client's watchers, and ends its stream with `status` once the queued responses are
    /// sent.
    pub(crate) fn end(&mut self, id: Id, status: &Status) {
        let client = linked(&mut self.clients, id);
        if client.ended.is_some() {
            return;
        }
        client.ended = Some(status.clone());
        client.abort_round(&mut self.wakers);
        self.wakers.extend(client.writer.take());
        let account = client.account;
        for watcher in client.watchers.keys().copied().collect::<Vec<_>>() {
            if status.code == Code::Unavailable {
                self.notify_quiet(id, watcher);
            }
            self.remove(id, watcher);
        }
        self.leave_account(account, id);
    }

    fn remove(&mut self, id: Id, watch_id: WatchId) -> bool {
        let client = linked(&mut self.clients, id);
        client.settle(watch_id, 0, &mut self.wakers);
        let Some(watcher) = client.watchers.remove(&watch_id) else { return false };
        let account = client.account;
        if let Some(Some((stream, watch))) = client.behind.remove(&watch_id) {
            self.remove_watch(stream, watch);
        }
        let range = self.unsubscribe(watcher.feed, (account, id), watch_id);
        self.release_guard(account, &range, (id, watch_id));
        true
    }
}
