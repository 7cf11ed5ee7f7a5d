//! `etcdserverpb.Watch`: one stream with many watchers. The stream's task handles requests, sends
//! what the stream's state has ready, and sleeps until there is more.

mod requests;

use std::collections::{HashMap, HashSet};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use etch_api::decode::decode_streamed;
use etch_api::pb::etcdserverpb::WatchRequest;
use etch_api::pb::etcdserverpb::watch_create_request::FilterType;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::{Error, KeyRange};
use etch_member::metrics::Metrics;
use etch_raft_node::requests::{Claim, Subject};
use etch_rpc::stop::Stage;
use etch_rpc::{CallInfo, Code, MessageStream, Payload, Status, StreamSender, proxy_notice};
use etch_state::auth::{View, Who};
use etch_state::watch::{CachedOnly, OutMessage, StreamConfig, StreamState};
use futures_util::FutureExt as _;

use self::requests::Requests;
use crate::calls::lazy::LazyAnswer;
use crate::calls::metadata::Metadata;
use crate::calls::stream::StreamCall;
use crate::calls::wakers::StreamWaker;
use crate::calls::{NetThreadState, claim, internal};
use crate::traces::operation;
use crate::usage::budgets::{Permit, PermitKind};

/// Bytes of events encoded per poll. Requests are read between two polls.
pub(super) const POLL_BYTES_MAX: usize = 256 << 10;
/// If a single revision is larger than [`POLL_BYTES_MAX`], events beyond this many bytes are encoded only while they
/// are sent.
const EAGER_BYTES_MAX: usize = 4 << 20;
/// Events up to this total size are copied into the buffer of the message's header.
const COPY_BYTES_MAX: usize = 1024;
/// The limit of queued responses to requests. At the limit no more requests are read (back pressure).
const BACKLOG_MAX: usize = 64;
/// How often a dismissed stream checks for a new compaction. A follower or replica may learn only
/// after the dismissal of a compaction that the client's next server has already applied.
const DISMISSED_POLL_INTERVAL_MS: u64 = 60;
const NO_EVENTS: [i32; 2] = [FilterType::Noput as i32, FilterType::Nodelete as i32];

/// A watch stream's registration with its network thread, removed on drop.
pub(super) struct Registration {
    pub(super) net: Rc<NetThreadState>,
    pub(super) token: u64,
    pub(super) waker: Rc<StreamWaker>,
}

impl Registration {
    pub(super) fn new(net: Rc<NetThreadState>) -> Self {
        let (token, waker) = net.add_stream();
        Self { net, token, waker }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.net.remove_stream(self.token);
    }
}

/// Returns the settings for a watch stream. `token` identifies the stream within its network thread.
pub(super) fn stream_config(net: &NetThreadState, token: u64) -> StreamConfig {
    StreamConfig {
        fragment_limit: net.shared.limits.max_request_bytes + (512 << 10),
        header_len: net.shared.header.encoded_len(i64::MAX, net.member.view.term(), 1),
        progress_interval_ms: net.shared.progress_interval_ms(token),
        ..StreamConfig::default()
    }
}

/// Handles a `Watch` stream.
pub async fn watch(
    net: Rc<NetThreadState>,
    call: &StreamCall,
    messages: MessageStream,
    sender: StreamSender,
) -> Status {
    if net.shared.memory.is_near() {
        // Wait until there is memory for one poll's events.
        match net.shared.memory.reserve(POLL_BYTES_MAX as u64).await {
            Ok(reservation) => drop(reservation),
            Err(full) => return full,
        }
    }
    let registration = Registration::new(Rc::clone(&net));
    let config = stream_config(&net, registration.token);
    let now = net.member.clock.now_ms();
    let hub = &net.member.hub;
    let token = registration.token;
    // Box the state, since every future that it is moved through would otherwise reserve space for
    // it.
    let mut state = Box::new(StreamState::new(hub, net.doorbell(), token, now, config));
    state.defer_beyond(EAGER_BYTES_MAX);
    match run(&net, call, &registration, state, &mut Requests::new(messages), &sender).await {
        Ok(()) => Status::OK,
        Err(status) => status,
    }
}

async fn run(
    net: &Rc<NetThreadState>,
    call: &StreamCall,
    registration: &Registration,
    mut state: Box<StreamState>,
    requests: &mut Requests,
    sender: &StreamSender,
) -> Result<(), Status> {
    let mut out = Vec::new();
    let mut authorization = Authorization {
        permits: HashMap::new(),
        claim: Claim::anonymous(),
        generation: None,
        has_guards: false,
    };
    // A client that has half-closed the stream still gets events, as in etcd.
    let mut open = true;
    let stop = &call.info.peer().stop;
    let mut dismissed = pin!(stop.reached(Stage::Dismissed));
    let mut turn = pin!(call.turn_in_drain().fuse());
    // The last poll stopped at a page that is not cached.
    let mut is_cold = false;
    let mut was_behind = false;
    loop {
        if was_behind && state.is_behind() {
            net.watch_woken(registration.token);
        } else if was_behind {
            // A request has canceled the watchers that were behind.
            net.watch_ended(registration.token, false);
        }
        state.tick(net.member.clock.now_ms());
        let is_dismissed = stop.has_reached(Stage::Dismissed);
        notify_quiet_watchers(net, call, &mut state, is_dismissed);
        registration.waker.wants_progress.set(state.next_tick().is_some());
        state.set_has_unsent(sender.has_unsent());
        let polled;
        if is_cold {
            (state, out, polled) = poll_cold(net, state).await?;
        } else {
            polled = net.catch_ups.poll(registration.token, |may_catch_up| {
                let source = CachedOnly(&net.member.store);
                state.poll_with(&source, POLL_BYTES_MAX, may_catch_up, &mut out)
            });
        }
        is_cold = polled.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        let more =
            is_cold || polled.map_err(|e| Status { code: Code::Unavailable, ..internal(&e) })?;
        if let Some(denial) = authorization.recheck(net, &call.info, &mut state, &mut out) {
            // Boxed, so that the rare case takes no memory in each stream.
            Box::pin(send_last_progress(net, call, &mut state, out, sender)).await?;
            return Err(proxy_notice::permission_lost(denial));
        }
        call.set_watchers(state.len());
        if was_behind && !state.is_behind() {
            net.watch_ended(registration.token, true);
        }
        if !out.is_empty() {
            authorization.release_canceled(&out);
            send(net, call, &state, &mut out, sender).await?;
        }
        was_behind = state.is_behind();
        if was_behind {
            net.watch_is_behind(registration.token, &call.info, &state);
        }
        let reads = open && state.backlog() < BACKLOG_MAX;
        if more {
            // Handle a request if one is ready, or else yield to the thread's other tasks.
            tokio::select! {
                biased;
                message = requests.next(), if reads => {
                    open = handle(net, call, &mut authorization, &mut state, message?)?;
                }
                () = tokio::task::yield_now() => {}
            }
            continue;
        }
        let tick_ms = state.next_tick().map(|at| at.saturating_sub(net.member.clock.now_ms()));
        let timeout_ms = if is_dismissed { Some(DISMISSED_POLL_INTERVAL_MS) } else { tick_ms };
        tokio::select! {
            message = requests.next(), if reads => {
                open = handle(net, call, &mut authorization, &mut state, message?)?;
            }
            () = registration.waker.woken() => {}
            () = &mut dismissed, if !is_dismissed => {}
            () = &mut turn, if authorization.has_guards => {
                out.push(OutMessage { watch_id: proxy_notice::TURN, ..OutMessage::default() });
            }
            () = sleep(timeout_ms) => {}
        }
    }
}

/// Makes a progress notification due for the watchers that could otherwise not resume on a new stream.
/// Until the stream `is_ending`, these are only the watchers that have asked for notifications.
fn notify_quiet_watchers(
    net: &NetThreadState,
    call: &StreamCall,
    state: &mut StreamState,
    is_ending: bool,
) {
    let compacted = net.member.store.compact_revision();
    state.notify_passed_watchers(compacted);
    if is_ending {
        // Some clients of the JSON API fail on a response that has no events.
        let by_gateway = Metadata::of(&call.info).by_gateway;
        state.notify_quiet_watchers(compacted, net.shared.limits.notifies_on_stop && !by_gateway);
    }
}

/// Tells the quiet watchers of a denied stream their revision. Drops all other responses in `out`, which
/// may have forbidden events. A watcher that loses a response in this way gets no notification.
async fn send_last_progress(
    net: &NetThreadState,
    call: &StreamCall,
    state: &mut StreamState,
    mut out: Vec<OutMessage>,
    sender: &StreamSender,
) -> Result<(), Status> {
    notify_quiet_watchers(net, call, state, true);
    // After an error, some watchers only lack their notification.
    let _ = state.poll_with(&CachedOnly(&net.member.store), POLL_BYTES_MAX, false, &mut out);
    let is_progress =
        |message: &&OutMessage| message.events.is_none() && !message.created && !message.canceled;
    let others = out.iter().filter(|message| !is_progress(message));
    let incomplete: HashSet<i64> = others.map(|message| message.watch_id).collect();
    // A notification for the whole stream has a negative ID.
    out.retain(|message| message.watch_id >= 0 && !incomplete.contains(&message.watch_id));
    send(net, call, state, &mut out, sender).await
}

/// Polls on a blocking thread, which may wait for the disk. Returns the state, the messages and the poll's result.
async fn poll_cold(
    net: &NetThreadState,
    mut state: Box<StreamState>,
) -> Result<(Box<StreamState>, Vec<OutMessage>, io::Result<bool>), Status> {
    let store = Arc::clone(&net.member.store);
    let poll = move || {
        let mut out = Vec::new();
        let more = state.poll(store.as_ref(), POLL_BYTES_MAX, &mut out);
        (state, out, more)
    };
    net.cold_read().await.run(poll).await
}

/// Sends and counts the messages of one poll.
async fn send(
    net: &NetThreadState,
    call: &StreamCall,
    state: &StreamState,
    out: &mut Vec<OutMessage>,
    sender: &StreamSender,
) -> Result<(), Status> {
    if let Some(mut trace) = call.trace() {
        for ended in out.iter().filter(|message| message.canceled) {
            trace.end_watcher(ended.watch_id);
        }
    }
    let sent = BatchCounts::of(out);
    let began = Instant::now();
    if sent.events > 0 {
        let bytes = out.iter().map(|message| message.encoded_len()).sum();
        call.count_events(
            began,
            (sent.events as usize, bytes),
            out.iter().map(|message| {
                (state.range(message.watch_id), message.event_count(), message.encoded_len())
            }),
        );
    }
    let payloads: Vec<Payload> = out.drain(..).map(|m| payload(net, &m)).collect();
    let len = payloads.iter().map(Payload::message_len).sum();
    sender.send_batch(payloads).await?;
    call.sent(sent.messages().into(), len);
    sent.count(&net.member.metrics, began.elapsed());
    Ok(())
}

/// The message and event counts of a batch, for the metrics.
struct BatchCounts {
    events: u32,
    with_events: u32,
    controls: u32,
    notices: u32,
}

impl BatchCounts {
    fn of(messages: &[OutMessage]) -> Self {
        let mut sent = Self { events: 0, with_events: 0, controls: 0, notices: 0 };
        for message in messages {
            match message.event_count() {
                0 if message.created || message.canceled => sent.controls += 1,
                0 => sent.notices += 1,
                events => {
                    sent.with_events += 1;
                    sent.events += u32::try_from(events).unwrap_or(u32::MAX);
                }
            }
        }
        sent
    }

    fn messages(&self) -> u32 {
        self.with_events + self.controls + self.notices
    }

    /// Records the batch's duration, divided evenly among its messages.
    fn count(&self, metrics: &Metrics, took: Duration) {
        let each = took / self.messages().max(1);
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let to = &metrics.mvcc;
        to.watch_send.record_many(nanos(each), self.with_events.into());
        to.watch_control.record_many(nanos(each), self.controls.into());
        to.watch_progress.record_many(nanos(each), self.notices.into());
        let per_event = each * self.with_events / self.events.max(1);
        to.watch_send_event.record_many(nanos(per_event), self.with_events.into());
    }
}

/// Sleeps for the given time, or forever if it is `None`.
pub(super) async fn sleep(timeout_ms: Option<u64>) {
    match timeout_ms {
        Some(ms) => tokio::time::sleep(Duration::from_millis(ms.max(1))).await,
        None => std::future::pending().await,
    }
}

/// Handles one request. Returns false once the client has half-closed the stream.
fn handle(
    net: &NetThreadState,
    call: &StreamCall,
    authorization: &mut Authorization,
    state: &mut StreamState,
    message: Option<Bytes>,
) -> Result<bool, Status> {
    let Some(message) = message else { return Ok(false) };
    call.received(message.len());
    let request: WatchRequest = decode_streamed(&message)?;
    let store = net.member.store.as_ref();
    match request.request_union {
        Some(RequestUnion::CreateRequest(create)) => {
            let is_probe = create.filters == NO_EVENTS && Metadata::of(&call.info).by_proxy;
            authorization.has_guards |= is_probe;
            // The gRPC proxy watches an empty range to learn the revision. Like a progress request,
            // this is not charged to any budget.
            let is_free =
                is_probe && KeyRange::new(create.key.clone(), create.range_end.clone()).is_empty();
            let kind = if is_probe { PermitKind::Guards } else { PermitKind::Watchers };
            let began = call.begin_request().filter(|_| !is_free);
            let mut claim = call.claim();
            if Metadata::of(&call.info).by_proxy && !is_probe {
                // A probe has admitted the client. The proxy creates its watches again at other times,
                // for example with another token when the user of a shared watch loses access.
                claim = net.frontend().continued(&claim);
            }
            let check =
                |view: &View, who: Who<'_>| view.check_watch(who, &create.key, &create.range_end);
            let permission = net.frontend().require(&claim, check);
            let mut permits = Ok(Vec::new());
            if began.is_some() {
                let keys = KeyRange::new(create.key.clone(), create.range_end.clone());
                let subject = Subject { keys: Some(keys), ..Subject::default() };
                permits = permission
                    .map_err(Status::from)
                    .and_then(|()| call.admit(&claim, &subject, message.len(), Some(kind)));
                let result = permits.as_ref().map(|_| 0);
                call.end_request(began, &claim, &subject, message.len(), result);
            }
            if permission.is_ok() {
                authorization.claim = claim;
            }
            let id = match &permits {
                Err(status) if permission.is_ok() => state.refuse(status.to_string(), store),
                _ => state.create(&create, permission, store),
            };
            if let (Some(id), Some(mut trace)) = (id, call.trace()) {
                trace.begin_watcher(id, operation::watch(&create));
            }
            if let (Some(id), Ok(permits)) = (id, permits)
                && !permits.is_empty()
            {
                authorization.permits.insert(id, permits);
            }
        }
        Some(RequestUnion::CancelRequest(cancel)) => state.cancel(cancel.watch_id, store),
        Some(RequestUnion::ProgressRequest(_)) => state.request_progress(),
        // etcd ignores an empty request.
        None => {}
    }
    Ok(true)
}

/// The identity and the permits under which a stream's watchers run.
struct Authorization {
    /// The permits held against the client's limit of watchers, by watch id.
    permits: HashMap<i64, Vec<Permit>>,
    /// The caller. It is the same for all watchers, since a stream has one token.
    claim: Claim,
    /// The auth generation at the last check.
    generation: Option<u64>,
    /// Whether the gRPC proxy checks a token's permissions with this stream. The proxy has one such
    /// stream for each token.
    has_guards: bool,
}

impl Authorization {
    /// Releases the permits of canceled watchers.
    fn release_canceled(&mut self, out: &[OutMessage]) {
        if !self.permits.is_empty() {
            for ended in out.iter().filter(|message| message.canceled) {
                self.permits.remove(&ended.watch_id);
            }
        }
    }

    /// Returns an error if the stream must end, because its user has a new password or may no longer read the range of
    /// a watcher. On a stream of the gRPC proxy, only that watcher ends. etcd checks permissions only when a watcher is
    /// created. No event read after the change is sent, because `out` is collected before the auth generation is read.
    fn recheck(
        &mut self,
        net: &NetThreadState,
        call: &CallInfo,
        state: &mut StreamState,
        out: &mut Vec<OutMessage>,
    ) -> Option<Error> {
        let generation = net.member.auth.generation();
        let before = self.generation.replace(generation);
        if before == Some(generation) {
            return None;
        }
        let by_proxy = Metadata::of(call).by_proxy;
        if before.is_some() {
            claim::renew(net, call, &mut self.claim);
            let may = |range: &KeyRange| {
                let (key, range_end) = range.to_parts();
                net.frontend()
                    .require(&self.claim, |view, who| view.check_watch(who, &key, &range_end))
            };
            if !by_proxy {
                return state.denial(may);
            }
            state.recheck(may, net.member.store.as_ref(), out);
        }
        if by_proxy {
            let compact_revision = generation as i64;
            let notice =
                |watch_id| OutMessage { watch_id, compact_revision, ..OutMessage::default() };
            out.insert(0, notice(proxy_notice::CHANGED));
            out.push(notice(proxy_notice::CHECKED));
        }
        None
    }
}

/// Encodes the header and the message's own fields, followed by the events, whose bytes all watchers share.
fn payload(net: &NetThreadState, message: &OutMessage) -> Payload {
    let events: usize = message.pieces().iter().map(Bytes::len).sum();
    let mut head = BytesMut::with_capacity(96 + if events <= COPY_BYTES_MAX { events } else { 0 });
    net.shared.header.encode(message.revision, net.member.view.term(), &mut head, 1);
    message.encode_fields(&mut head);
    if let Some(deferred) = message.deferred() {
        let events = deferred.read(&net.member.store);
        return Payload::lazy(Box::new(LazyAnswer::events(net, head.freeze(), events)));
    }
    if events <= COPY_BYTES_MAX {
        message.pieces().iter().for_each(|piece| head.extend_from_slice(piece));
        return Payload::from(head.freeze());
    }
    let mut pieces = Vec::with_capacity(1 + message.pieces().len());
    pieces.push(head.freeze());
    pieces.extend(message.pieces().iter().cloned());
    Payload::pieces(pieces)
}
