//! Watches: the engine behind a lock, and the tasks of clients' streams, which encode responses on
//! their own threads. All watch logic belongs in `engine`.

mod engine;
mod session;

use std::future::poll_fn;
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use etch_api::decode::decode_streamed;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use etch_api::{Error, Method};
use etch_os::metrics::Counter;
use etch_rpc::client::check_length;
use etch_rpc::stop::Stage;
use etch_rpc::{CallInfo, MessageBuf, MessageStream, Payload, Status, StreamSender};
use futures_util::FutureExt as _;
use prost::encoding::int64;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::Proxy;
use super::metadata::Forwarded;
pub(super) use engine::{Caller, Counts};
use engine::{Delivery, Engine, Id};
pub(super) use session::run;

/// The maximum bytes of responses that are queued for one client. At the limit, the client's
/// watchers stop getting live events, and catch up later.
const QUEUE_BYTES: usize = 4 << 20;
/// The maximum size of a watch request. Every member accepts this size; a larger request could end
/// a stream that other clients share.
const REQUEST_BYTES_MAX: usize = 500 << 10;
/// The maximum number of a client's watch requests that are passed to the engine in one batch.
const REQUESTS_AT_ONCE: usize = 64;
/// The timeout for reading the cluster's revision. On a timeout, the revision of the member that
/// serves the watches is used.
const FLOOR_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a stopping proxy waits for the progress of its watches. Together with the grace period of
/// running calls, this is less than 1 s.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(300);
const REFRESH_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Watch responses of up to this many bytes are copied into a shared buffer. Larger responses are
/// sent without a copy.
const COPY_BYTES_MAX: usize = 4 << 10;
/// The maximum size in bytes of a buffer into which small watch responses are copied.
const BUFFER_BYTES: usize = 60 << 10;
/// The protobuf field number of `watch_id` in a watch response.
const ID_FIELD: u32 = 2;
/// The maximum length of the gRPC prefix and the `watch_id` field of a response, in bytes.
const HEAD_BYTES: usize = 16;

/// The watch engine behind a lock, shared by the client watch streams of all threads.
pub(super) struct Hub {
    engine: Mutex<Engine>,
    has_commands: Notify,
    /// Whether the watches are on a member that has a leader.
    is_current: AtomicBool,
    /// The number of watch events that were sent to clients.
    pub(super) events: Counter,
}

impl Default for Hub {
    fn default() -> Self {
        Self {
            engine: Mutex::new(Engine::new(QUEUE_BYTES)),
            has_commands: Notify::new(),
            is_current: AtomicBool::new(false),
            events: Counter::default(),
        }
    }
}

impl Hub {
    fn with<T>(&self, act: impl FnOnce(&mut Engine) -> T) -> T {
        let mut engine = self.engine.lock().expect("the watch engine has not panicked");
        let result = act(&mut engine);
        let wakers = take(&mut engine.wakers);
        let has_commands = !engine.commands.is_empty();
        drop(engine);
        wakers.into_iter().for_each(Waker::wake);
        if has_commands {
            self.has_commands.notify_one();
        }
        result
    }

    pub(super) fn counts(&self) -> Counts {
        self.with(|engine| engine.counts())
    }

    /// Whether watchers get the cluster's new events.
    pub(super) fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Relaxed)
    }

    /// Requests progress for all watches before shutdown, so that client streams can end with a
    /// recent progress notification. Waits for the responses for at most [`REFRESH_TIMEOUT`].
    pub(super) async fn prepare_stop(&self) {
        self.refresh(Engine::refresh_all, REFRESH_TIMEOUT).await;
    }

    /// Runs `request`, and waits at most `limit` for the progress of the streams that it returns.
    async fn refresh(&self, request: impl FnOnce(&mut Engine) -> Vec<Id>, limit: Duration) {
        let streams = self.with(request);
        let refreshed = async {
            while self.with(|engine| engine.is_refreshing(&streams)) {
                sleep(REFRESH_POLL_INTERVAL).await;
            }
        };
        // After a timeout, watchers resume from the last revision that the proxy knows.
        let _ = timeout(limit, refreshed).await;
    }
}

/// The handle of one client's watch stream in the engine. Dropping the handle removes the stream
/// and its watchers.
pub(super) struct Watches {
    hub: Arc<Hub>,
    id: Id,
}

impl Drop for Watches {
    fn drop(&mut self) {
        self.hub.with(|engine| engine.close(self.id));
    }
}

impl Watches {
    fn open(hub: &Arc<Hub>, caller: Caller) -> Self {
        Self { hub: Arc::clone(hub), id: hub.with(|engine| engine.open(caller)) }
    }

    /// Requests a watcher without a token, and waits until the member confirms or refuses it.
    pub(super) async fn probe(hub: &Arc<Hub>, create: WatchCreateRequest) -> Result<(), Status> {
        let watches = Self::open(hub, Caller::default());
        hub.with(|engine| engine.request(watches.id, RequestUnion::CreateRequest(create), 0));
        watches.take().await.map(drop)
    }

    async fn take(&self) -> Result<Vec<Delivery>, Status> {
        poll_fn(|cx| self.hub.with(|engine| engine.poll_take(self.id, cx.waker()))).await
    }

    async fn read(
        &self,
        proxy: &Proxy,
        call: &CallInfo,
        mut messages: MessageStream,
    ) -> Result<(), Status> {
        let mut range = None;
        loop {
            poll_fn(|cx| self.hub.with(|engine| engine.poll_accepts(self.id, cx.waker()))).await;
            // A client that has half-closed the stream still gets events.
            let Some(first) = messages.next().await? else { return std::future::pending().await };
            let ready = std::iter::from_fn(|| messages.next().now_or_never()?.transpose());
            let mut requests = Vec::new();
            for message in std::iter::once(Ok(first)).chain(ready).take(REQUESTS_AT_ONCE) {
                requests.extend(decode(proxy, &message?)?);
                if let Some(RequestUnion::CreateRequest(create)) = requests.last() {
                    range = Some((create.key.clone(), create.range_end.clone()));
                }
            }
            // The member that serves the watches may be behind the member that took the client's
            // last write, or behind other healthy members. If so, read the cluster's current
            // revision first, as a lower bound (`floor`) for the revisions in the responses.
            let is_behind =
                proxy.shared.cache.written() > self.hub.with(|engine| engine.revision());
            let creates =
                requests.iter().any(|request| matches!(request, RequestUnion::CreateRequest(_)));
            let healthy = proxy.upstream.healthy();
            let may_miss_own_write = is_behind && healthy > 0;
            let may_start_on_lagging_member = creates && healthy > 1;
            let needs_floor = may_miss_own_write || may_start_on_lagging_member;
            let mut floor = 0;
            if let Some(range) = range.clone().filter(|_| needs_floor) {
                let asked = proxy.upstream.check_read(&Forwarded::of(call).metadata, range, false);
                floor = Box::pin(timeout(FLOOR_TIMEOUT, asked))
                    .await
                    .map_or(0, Result::unwrap_or_default);
            }
            self.hub.with(|engine| {
                requests.into_iter().for_each(|request| engine.request(self.id, request, floor))
            });
        }
    }

    async fn write(&self, proxy: &Proxy, sender: &StreamSender) -> Result<(), Status> {
        loop {
            sender.ready().await?;
            let deliveries = self.take().await?;
            let mut events = 0;
            let mut messages = 0;
            let mut bytes = 0;
            for Delivery { batch, ids } in &deliveries {
                events += batch.events * ids.len();
                for part in &batch.parts {
                    check_length(part.len(), proxy.shared.config.upstream_config.max_recv)?;
                    messages += ids.len();
                    if part.len() <= COPY_BYTES_MAX {
                        bytes += ids.len() * (HEAD_BYTES + part.len());
                    }
                }
            }
            self.hub.events.add(events as u64);
            proxy.shared.calls.sent(Method::Watch, messages as u64);
            sender.send_batch(payloads(&deliveries, bytes)).await?;
        }
    }
}

/// Serves one watch stream.
pub(super) async fn serve(
    proxy: &Proxy,
    call: CallInfo,
    messages: MessageStream,
    sender: StreamSender,
) -> Result<(), Status> {
    let watches = Watches::open(&proxy.shared.hub, Forwarded::of(&call).caller.clone());
    // Some clients of the JSON API fail on a response that has no events.
    if !proxy.shared.config.notifies_on_stop || call.metadata("grpcgateway-accept").is_some() {
        watches.hub.with(|engine| engine.notify_only_on_request(watches.id));
    }
    let stop = async {
        call.peer().stop.reached(Stage::Dismissed).await;
        watches.hub.with(|engine| engine.end(watches.id, &Error::Stopped.into()));
        std::future::pending().await
    };
    tokio::select! {
        biased;
        ended = watches.write(proxy, &sender) => ended,
        ended = watches.read(proxy, &call, messages) => ended,
        ended = stop => ended,
    }
}

/// Decodes a watch request, and adds the namespace prefix to its keys.
fn decode(proxy: &Proxy, message: &Bytes) -> Result<Option<RequestUnion>, Status> {
    proxy.shared.calls.received(Method::Watch, 1);
    check_length(message.len(), REQUEST_BYTES_MAX)?;
    // A copy, so that a watcher does not keep the buffer that its request was read into.
    let mut request: WatchRequest = decode_streamed(&Bytes::copy_from_slice(message))?;
    if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
        if create.key.is_empty() {
            create.key = Bytes::from_static(b"\0");
        }
        proxy.shared.keys.add_range(&mut create.key, &mut create.range_end)?;
    }
    Ok(request.request_union)
}

/// Encodes each response once for each of its watch IDs. `bytes` is the total size of the small
/// responses. Protobuf fields may come in any order, so the ID is prepended to the shared bytes.
fn payloads(deliveries: &[Delivery], bytes: usize) -> impl Iterator<Item = Payload> {
    let messages = deliveries.iter().flat_map(|Delivery { batch, ids }| {
        ids.iter().flat_map(|id| batch.parts.iter().map(move |part| (id, part)))
    });
    let mut buffer = MessageBuf::with_capacity(bytes.min(BUFFER_BYTES));
    messages.map(move |(id, part)| {
        if part.len() > COPY_BYTES_MAX {
            let mut head = Vec::new();
            int64::encode(ID_FIELD, id, &mut head);
            return Payload::pieces(vec![head.into(), part.clone()]);
        }
        let out = buffer.begin();
        int64::encode(ID_FIELD, id, out);
        out.put_slice(part);
        buffer.end()
    })
}
