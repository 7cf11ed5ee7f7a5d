//! Runs unary and streaming calls of the JSON gateway: converts the requests to protobuf, calls the
//! gRPC handler, and converts the responses to JSON.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::json::{Endpoint, Spaces, Values, to_json, to_wire};
use bytes::Bytes;
use etch_rpc::stop::{StopSignal, waits_in_queue};
use etch_rpc::{
    CallInfo, Code, CollectedResponse, Handler, LocalStream, PayloadSource, PlainBody, Responder,
    Route, Status, local_stream,
};
use http::{HeaderValue, Response, StatusCode};
use tokio::sync::{Semaphore, mpsc};

use crate::body::{Large, Lines, RequestBody, line};
use crate::{Common, GRPC_CONTENT, JsonHandler, http_status, json, refused, whole};

/// The maximum number of queued requests that a stream's handler has not read yet. These requests
/// count against no limit on memory.
const WAITING: usize = 1;
/// Responses larger than this many bytes are converted to JSON on a blocking thread, so that they
/// do not delay other calls on the connection's thread.
const LARGE: usize = 64 << 10;
/// The maximum number of concurrent JSON conversions of large responses in the whole process. A
/// conversion continues even if its client has disconnected.
const AT_A_TIME: usize = 4;
static CONVERTING: Semaphore = Semaphore::const_new(AT_A_TIME);
/// How often to poll a response's `PayloadSource` during conversion. A source that is not polled
/// for a second assumes that its client has stalled.
const SOURCE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The largest ratio of a message's length in compact JSON to that in protobuf.
pub(super) const INFLATION: usize = 2;

/// The requests of a stream, as its handler receives them.
type Messages = mpsc::Receiver<Result<Bytes, Status>>;

fn invalid_argument(why: impl std::fmt::Display) -> Status {
    Status::new(Code::InvalidArgument, why.to_string())
}

fn too_large(len: usize, max: usize) -> Status {
    let text = format!("grpc: received message larger than max ({len} vs. {max})");
    Status::new(Code::ResourceExhausted, text)
}

/// Reads the JSON values of a request body, and converts each value to protobuf.
struct Requests {
    body: RequestBody,
    values: Values,
    ended: bool,
    limit: usize,
    max: usize,
}

impl Requests {
    fn new(common: &Common, body: RequestBody) -> Self {
        let max = common.max_message;
        Self { body, values: Values::default(), ended: false, limit: max * INFLATION, max }
    }

    /// Like [`Requests::next`], for a call with one request. A WebSocket may stay open without sending
    /// its request, so a stop does not wait for that request.
    async fn first(
        &mut self,
        common: &Common,
        endpoint: &Endpoint,
        stop: &StopSignal,
    ) -> Result<Option<Bytes>, Status> {
        if !self.body.is_websocket() {
            return self.next(common, endpoint).await;
        }
        let _waiting = stop.waiting_request();
        tokio::select! {
            biased;
            first = self.next(common, endpoint) => first,
            status = stop.streams_end() => Err(status),
        }
    }

    /// Returns the next request as encoded protobuf, or `None` at the end of the body.
    async fn next(
        &mut self,
        common: &Common,
        endpoint: &Endpoint,
    ) -> Result<Option<Bytes>, Status> {
        loop {
            let value = if self.ended { self.values.end() } else { self.values.take_next() };
            if let Some(value) = value.map_err(invalid_argument)? {
                let wire = to_wire(&common.gateway.schema, endpoint.input, &value)
                    .map_err(invalid_argument)?;
                if wire.len() > self.max {
                    return Err(too_large(wire.len(), self.max));
                }
                self.body.keeps(self.values.held());
                return Ok(Some(wire.into()));
            }
            if self.ended {
                return Ok(None);
            }
            self.body.keeps(self.values.held());
            match self.body.next().await? {
                Some(bytes) => self.values.push(&bytes),
                None => self.ended = true,
            }
            if self.values.held() > self.limit {
                return Err(too_large(self.values.held(), self.max));
            }
        }
    }
}

impl<H: Handler> JsonHandler<H> {
    /// Calls the route's gRPC method with the JSON request body, and returns the HTTP response.
    pub(super) async fn serve(
        &self,
        endpoint: &Endpoint,
        info: CallInfo,
        body: RequestBody,
    ) -> Response<PlainBody> {
        let number = match self.handler.route(endpoint.method.path()) {
            Route::Unary(number) | Route::Stream(number) => number,
            Route::UnknownMethod | Route::UnknownService => {
                return refused(&Status::new(Code::Unimplemented, "Method Not Allowed"));
            }
        };
        let mut requests = Requests::new(&self.common, body);
        if endpoint.client_streams {
            let stream = self.open(number, info, self.feed(requests, endpoint.clone()));
            return self.lines(endpoint, stream).await;
        }
        let first = requests.first(&self.common, endpoint, &self.peer.stop).await;
        let message = match first {
            // An empty body counts as an empty request message.
            Ok(message) => message.unwrap_or_default(),
            Err(status) => return refused(&status),
        };
        self.handler.stats().count_received(message.len());
        // The body's final chunk may still be on its way. Read it first, because the connection is
        // closed if the response is sent before the request has ended.
        requests.body.drain().await;
        if endpoint.server_streams {
            let (sender, receiver) = mpsc::channel(1);
            // The send cannot fail, because the new channel has room for one message.
            let _ = sender.try_send(Ok(message));
            drop(sender);
            let stream = self.open(number, info, receiver);
            return self.lines(endpoint, stream).await;
        }
        // A client that has hung up may be gone. It must not get a lock that it would never release.
        let answer = tokio::select! {
            biased;
            () = self.peer.stop.hung_up(), if waits_in_queue(endpoint.method) => Err(hung_up()),
            answer = self.unary(number, info, message) => answer,
        };
        match answer {
            Ok(answer) => self.written(endpoint, answer).await,
            Err(status) => refused(&status),
        }
    }

    async fn unary(
        &self,
        number: u16,
        info: CallInfo,
        message: Bytes,
    ) -> Result<CollectedResponse, Status> {
        let (reply, answer) = Responder::local();
        let interrupted = self.interruption(number, &info);
        self.handler.unary(number, info, message, reply);
        self.handler.batch_end();
        tokio::select! {
            answer = answer.answer() => answer,
            status = interrupted => Err(status),
        }
    }

    async fn written(&self, endpoint: &Endpoint, answer: CollectedResponse) -> Response<PlainBody> {
        let CollectedResponse { message, mut source } = answer;
        self.handler.stats().count_sent(message.len());
        let text = if message.len() <= LARGE {
            converted(&self.common, endpoint.output, &message)
        } else {
            let common = Arc::clone(&self.common);
            let converting = converted_elsewhere(common, endpoint.output, message);
            while_asking(&mut source, converting).await
        };
        if let Some(source) = &mut source {
            source.converted();
        }
        match text {
            Ok(text) => {
                let mut response = said(json(StatusCode::OK, Vec::new()));
                *response.body_mut() = match source {
                    None => whole(text),
                    Some(source) => Box::pin(Large { text: text.into(), _source: source }),
                };
                response
            }
            Err(status) => refused(&status),
        }
    }

    fn open(&self, number: u16, info: CallInfo, messages: Messages) -> LocalStream {
        let handler = Rc::clone(&self.handler);
        let interrupted = self.interruption(number, &info);
        local_stream(messages, |messages, sender| {
            Box::pin(async move {
                tokio::select! {
                    biased;
                    status = handler.stream(number, info, messages, sender) => status,
                    status = interrupted => status,
                }
            })
        })
    }

    /// Spawns a task that forwards a stream's requests to the returned channel. As in etcd, an
    /// invalid request closes the request side of the stream, and a request that is too large ends the
    /// call with an error.
    fn feed(&self, mut requests: Requests, endpoint: Endpoint) -> Messages {
        let (sender, receiver) = mpsc::channel(WAITING);
        let common = Arc::clone(&self.common);
        let handler = Rc::clone(&self.handler);
        tokio::task::spawn_local(async move {
            let feeding = async {
                loop {
                    let message = match requests.next(&common, &endpoint).await {
                        Ok(Some(message)) => message,
                        Err(status) if status.code == Code::ResourceExhausted => {
                            return drop(sender.send(Err(status)).await);
                        }
                        Ok(None) | Err(_) => return,
                    };
                    handler.stats().count_received(message.len());
                    if sender.send(Ok(message)).await.is_err() {
                        return;
                    }
                }
            };
            tokio::select! {
                () = feeding => {}
                () = sender.closed() => {}
            }
        });
        receiver
    }

    /// Completes with an error when a call must end: at its deadline, or in a stop.
    fn interruption(&self, number: u16, info: &CallInfo) -> impl Future<Output = Status> + use<H> {
        let stop = self.peer.stop.clone();
        let waiting = self.handler.only_waits(number).then(|| stop.waiting_request());
        let stopped = async move {
            match waiting {
                Some(_waiting) => stop.streams_end().await,
                None => stop.calls_end().await,
            }
        };
        let deadline = info.deadline();
        async move {
            let Some(at) = deadline else { return stopped.await };
            tokio::time::timeout_at(at.into(), stopped).await.unwrap_or_else(|_| late())
        }
    }

    /// Builds the HTTP response for a stream. The stream's first message or error determines the
    /// HTTP status.
    async fn lines(&self, endpoint: &Endpoint, mut stream: LocalStream) -> Response<PlainBody> {
        let first = match stream.next().await {
            Ok(Some(message)) => {
                self.handler.stats().count_sent(message.len());
                line(&self.common, endpoint, &message)
            }
            Ok(None) => return Response::new(whole("")),
            Err(status) => Err(status),
        };
        match first {
            Ok(first) => {
                let lines = Lines {
                    common: Arc::clone(&self.common),
                    endpoint: endpoint.clone(),
                    handler: Rc::<H>::clone(&self.handler),
                    first: Some(first),
                    stream: Some(stream),
                };
                let mut response = said(json(StatusCode::OK, Vec::new()));
                *response.body_mut() = Box::pin(lines);
                response
            }
            Err(status) => {
                let body = crate::json::error_line(status.code as u32, &status.message);
                json(http_status(status.code), body)
            }
        }
    }
}

fn converted(common: &Common, output: usize, message: &[u8]) -> Result<Vec<u8>, Status> {
    to_json(&common.gateway.schema, output, message, Spaces::Behind)
        .map_err(|why| Status::internal(why.to_string()))
}

/// Converts a response to JSON on a blocking thread.
async fn converted_elsewhere(
    common: Arc<Common>,
    output: usize,
    message: Bytes,
) -> Result<Vec<u8>, Status> {
    let permit = CONVERTING.acquire().await;
    let converting = move || {
        let _permit = permit;
        converted(&common, output, &message)
    };
    let text = tokio::task::spawn_blocking(converting).await;
    text.unwrap_or_else(|error| Err(Status::internal(error.to_string())))
}

/// Awaits the conversion `making`, and meanwhile polls the response's exhausted `source`
/// periodically. Without the polls, the source would release its memory reservation while the
/// conversion still uses the memory.
async fn while_asking<T>(
    source: &mut Option<Box<dyn PayloadSource>>,
    making: impl Future<Output = T>,
) -> T {
    let mut making = pin!(making);
    loop {
        match tokio::time::timeout(SOURCE_POLL_INTERVAL, making.as_mut()).await {
            Ok(made) => return made,
            Err(_) => drop(source.as_mut().map(|source| source.next(1))),
        }
    }
}

/// A client that still reads is behind a stopping gateway, and should repeat its call.
fn hung_up() -> Status {
    Status::new(Code::Unavailable, "the connection was closed while the call waited")
}

fn late() -> Status {
    Status::new(Code::DeadlineExceeded, "context deadline exceeded")
}

/// Adds the `Grpc-Metadata-Content-Type` header, which marks a response that came from the gRPC
/// handler.
fn said(mut response: Response<PlainBody>) -> Response<PlainBody> {
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(GRPC_CONTENT, grpc);
    response
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::task::Poll;

    use crate::json::Gateway;
    use etch_rpc::stop::Stage;
    use etch_rpc::{LocalFuture, MessageStream, Stats, StreamSender};
    use http::Request;
    use http::request::Parts;
    use http_body_util::BodyExt as _;

    use super::*;
    use crate::body::Channel;

    const STREAM_DELAY: Duration = Duration::from_millis(100);

    /// Answers each unary call with this message. A stream sends the message after `STREAM_DELAY`,
    /// and then stays open.
    struct FixedHandler(Bytes, Stats);

    impl Handler for FixedHandler {
        fn route(&self, path: &str) -> Route {
            Route::in_api(path)
        }

        fn unary(&self, _: u16, _: CallInfo, _: Bytes, reply: Responder) {
            reply.ok(self.0.clone());
        }

        fn stream(
            self: Rc<Self>,
            _: u16,
            _: CallInfo,
            _: MessageStream,
            sender: StreamSender,
        ) -> LocalFuture<Status> {
            Box::pin(async move {
                tokio::time::sleep(STREAM_DELAY).await;
                sender.send(self.0.clone()).await.expect("the stream is open");
                std::future::pending().await
            })
        }

        fn only_waits(&self, _: u16) -> bool {
            true
        }

        fn stats(&self) -> &Stats {
            &self.1
        }
    }

    /// A gateway that answers a range with `kvs` keys, and the signal that stops it.
    fn gateway(kvs: usize) -> (JsonHandler<FixedHandler>, StopSignal) {
        // `kvs` of a `RangeResponse`, each an empty message.
        let message = [0x12u8, 0].repeat(kvs);
        let (gateway, uploads) = (Gateway::new(), crate::Uploads::new(1 << 20));
        let common = Common { gateway, version: "", max_message: 1 << 20, uploads };
        let says = Rc::new(FixedHandler(message.into(), Stats::default()));
        let json = JsonHandler::new(Arc::new(common), says, Rc::default());
        let stop = json.peer.stop.clone();
        (json, stop)
    }

    fn range() -> Parts {
        Request::post("/v3/kv/range").body(()).expect("good").into_parts().0
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_during_a_stop_gets_its_answer_or_an_error() {
        let error = r#"{"error":{"code":14,"message":"etcdserver: server stopped"}}"#;
        for (stage, status, lines) in [
            (Stage::Dismissed, StatusCode::OK, vec![r#"{"result":{}}"#, error]),
            (Stage::Expired, StatusCode::SERVICE_UNAVAILABLE, vec![error]),
        ] {
            let (json, stop) = gateway(0);
            stop.advance(stage);
            let mut head = Request::post("/v3/lease/keepalive").body(()).unwrap().into_parts().0;
            let renew = async {
                let response = json.respond(&mut head, whole("{}")).await;
                assert_eq!(response.status(), status);
                response.into_body().collect().await.expect("a body").to_bytes()
            };
            let body = tokio::task::LocalSet::new().run_until(renew).await;
            assert_eq!(String::from_utf8_lossy(&body).lines().collect::<Vec<_>>(), lines);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_websocket_that_neither_sends_nor_reads_does_not_delay_a_stop() {
        for path in ["/v3/kv/range", "/v3/watch"] {
            let (json, stop) = gateway(0);
            stop.advance(Stage::Dismissed);
            let (_client, io) = tokio::io::duplex(1);
            let head = Request::post(path).body(()).expect("good").into_parts().0;
            let talk = tokio::time::timeout(20 * STREAM_DELAY, json.talk(io, head));
            assert!(tokio::task::LocalSet::new().run_until(talk).await.is_ok(), "{path}");
        }
    }

    #[tokio::test]
    async fn a_call_begins_when_its_request_has_ended() {
        let (json, _stop) = gateway(1);
        let mut head = range();
        let (sender, receiver) = mpsc::channel(1);
        sender.try_send(Bytes::from_static(b"{}")).expect("room");
        let mut answer = pin!(json.respond(&mut head, Box::pin(Channel(receiver))));
        let first = poll_fn(|cx| Poll::Ready(answer.as_mut().poll(cx))).await;
        assert!(first.is_pending(), "the client may still send the last chunk");
        drop(sender);
        assert_eq!(answer.await.status(), StatusCode::OK);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_request_waits_for_one_that_has_stalled() {
        let (json, _stop) = gateway(1);
        let call = async |chunks: &[&str], ends: bool| {
            let (sender, receiver) = mpsc::channel(chunks.len());
            for chunk in chunks {
                sender.try_send(Bytes::copy_from_slice(chunk.as_bytes())).expect("room");
            }
            let _sender = (!ends).then_some(sender);
            let began = tokio::time::Instant::now();
            let status = json.respond(&mut range(), Box::pin(Channel(receiver))).await.status();
            (status.as_u16(), began.elapsed().as_secs())
        };
        let start = format!("{{{}", " ".repeat(100_000));
        let (stalled, large) = ([&*start], [&*start, "}"]);
        let all =
            tokio::join!(biased; call(&stalled, false), call(&large, true), call(&["{}"], true));
        assert_eq!(all, ((429, 2), (200, 2), (200, 0)));
    }

    #[tokio::test]
    async fn the_thread_goes_on_while_a_large_answer_is_converted() {
        for (kvs, is_at_once) in [(2, true), (LARGE, false)] {
            let (json, _stop) = gateway(kvs);
            let mut head = range();
            let mut answer = pin!(json.respond(&mut head, whole("{}")));
            // Take all conversion permits. Otherwise the blocking thread could finish before the
            // first poll returns.
            let others = CONVERTING.acquire_many(AT_A_TIME as u32).await.expect("open");
            let first = poll_fn(|cx| Poll::Ready(answer.as_mut().poll(cx))).await;
            drop(others);
            assert_eq!(first.is_ready(), is_at_once);
            let answer = match first {
                Poll::Ready(answer) => answer,
                Poll::Pending => answer.await,
            };
            let text = answer.into_body().collect().await.expect("a body").to_bytes();
            assert_eq!(text.len(), r#"{"kvs":[]}"#.len() + "{}, ".len() * kvs - ", ".len());
        }
    }

    #[test]
    fn few_large_answers_are_converted_at_a_time() {
        // With one blocking thread, a conversion that started before the empty marker task has
        // finished when the marker finishes.
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().max_blocking_threads(1).build();
        runtime.expect("a runtime").block_on(async {
            let others = CONVERTING.acquire_many(AT_A_TIME as u32).await.expect("open");
            let (json, _stop) = gateway(LARGE);
            let mut head = range();
            let mut answer = pin!(json.respond(&mut head, whole("{}")));
            for _ in 0..2 {
                let polled = poll_fn(|cx| Poll::Ready(answer.as_mut().poll(cx))).await;
                assert!(polled.is_pending(), "it is converted beside all others");
                tokio::task::spawn_blocking(|| ()).await.expect("a marker");
            }
            drop(others);
            assert_eq!(answer.await.status(), StatusCode::OK);
        });
    }

    /// An exhausted `PayloadSource` that counts how often it is polled.
    struct PollCounter(Rc<Cell<u32>>);

    impl PayloadSource for PollCounter {
        fn total_len(&self) -> usize {
            0
        }

        fn next(&mut self, _: usize) -> Option<Result<Bytes, Status>> {
            self.0.set(self.0.get() + 1);
            None
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_source_is_asked_for_more_while_its_message_is_converted() {
        let asked = Rc::new(Cell::new(0));
        let mut source: Option<Box<dyn PayloadSource>> =
            Some(Box::new(PollCounter(Rc::clone(&asked))));
        while_asking(&mut source, tokio::time::sleep(7 * SOURCE_POLL_INTERVAL / 2)).await;
        assert_eq!(asked.get(), 3);
    }
}
