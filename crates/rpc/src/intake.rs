//! Collects the received messages of each request, and passes a complete call to the handler.

use std::rc::Rc;

use bytes::Bytes;
use http::{HeaderValue, StatusCode};

use crate::admission::admit;
use crate::call::{CallInfo, Handler, LocalFuture, Route};
use crate::codec::Event;
use crate::codec::frame::Reason;
use crate::codec::head::Head;
use crate::codec::streams::Key;
use crate::deframe::Deframer;
use crate::http2::{check_encoding, check_head, check_metadata, unknown_path};
use crate::payload::PREFIX;
use crate::plain::Plain;
use crate::responder::{Inner, Responder};
use crate::shared::{Held, Shared};
use crate::status::{Code, Status};
use crate::stop::StopSignal;
use crate::stream::{MessageStream, StreamTask};

/// Assembles the requests of one connection and dispatches them to the handler.
pub(crate) struct Intake<H> {
    handler: Rc<H>,
    shared: Rc<Shared>,
    /// Unary calls with an incomplete message, indexed by their stream's slot.
    waiting: Vec<Option<Call>>,
    /// Calls were dispatched since the last `batch_end`.
    handed_over: bool,
    /// The number of consumed request bytes that have not yet been returned to the connection's
    /// flow-control window.
    used: u32,
}

/// A unary call with an incomplete message.
struct Call {
    key: Key,
    method: u16,
    gzip: bool,
    info: CallInfo,
    reply: Responder,
    /// Allocated when a part of the message has arrived.
    parts: Option<Box<Parts>>,
}

struct Parts {
    deframer: Deframer,
    held: Held,
    /// Whether the message's length is known, and has been passed to [`admit`].
    is_sized: bool,
}

/// The maximum number of slots in `Intake::waiting` that stay allocated when all slots are empty.
const KEPT: usize = 256;

impl<H: Handler> Intake<H> {
    pub(crate) fn new(handler: Rc<H>, shared: Rc<Shared>) -> Intake<H> {
        Intake { handler, shared, waiting: Vec::new(), handed_over: false, used: 0 }
    }

    /// Handles the codec's events.
    pub(crate) fn take(&mut self, events: &mut Vec<Event>) {
        for event in events.drain(..) {
            match event {
                Event::Request { key, head, timeout, ended } => {
                    self.request(key, head, timeout, ended);
                }
                Event::Data { key, data, ended } => self.data(key, data, ended),
                Event::Gone { key } => self.gone(key),
            }
        }
        let used = std::mem::take(&mut self.used);
        if used > 0 {
            self.shared.mux(|mux| mux.release(used));
        }
    }

    /// Ends an iteration of the event loop. Calls `Handler::batch_end` if any unary call was
    /// dispatched.
    pub(crate) fn end_turn(&mut self) {
        if std::mem::take(&mut self.handed_over) {
            self.handler.batch_end();
        }
        if self.waiting.len() > KEPT && self.waiting.iter().all(Option::is_none) {
            self.waiting = Vec::new();
        }
    }

    fn request(&mut self, key: Key, head: Rc<Head>, timeout: Option<HeaderValue>, ended: bool) {
        let shared = self.shared.clone();
        // A later frame of the same read may already have reset the stream.
        if !shared.mux(|mux| mux.is_open(key)) {
            return;
        }
        if shared.calls() >= shared.limits.max_concurrent_streams {
            return shared.mux(|mux| mux.reset(key, Reason::REFUSED_STREAM));
        }
        if head.content.is_none() {
            self.attach(key, ended);
            let plain = Plain::new(shared, key);
            tokio::task::spawn_local(plain.run(self.handler.clone(), head, timeout));
            return;
        }
        shared.call_began();
        let inner = Inner { shared, key, head, deadline: None, sending: None, only_waits: false };
        self.begin(inner, timeout, ended);
    }

    /// Switches a stream to buffering its received data for a reader. `ended` says that the request
    /// has no body.
    fn attach(&mut self, key: Key, ended: bool) {
        self.shared.mux(|mux| {
            mux.attach(key);
            if ended {
                mux.put_unread(key, Bytes::new(), true);
            }
        });
    }

    fn begin(&mut self, mut inner: Inner, timeout: Option<HeaderValue>, ended: bool) {
        let head = inner.head.clone();
        match check_head(&head.method, timeout.as_ref()) {
            Ok(deadline) => inner.deadline = deadline,
            Err((http, status)) => return inner.refuse_with(http, &status),
        }
        // Cached headers are validated only once.
        if head.validated.get().is_none()
            && let Err(status) = check_metadata(&head.headers)
        {
            return inner.refuse_with(StatusCode::BAD_REQUEST, &status);
        }
        let (route, gzip) = match self.check(&head) {
            Ok(validated) => validated,
            Err(status) => return inner.refuse(&status),
        };
        let key = inner.key;
        let peer = self.shared.peer.clone();
        let info = CallInfo { head, peer, deadline: inner.deadline };
        match route {
            Route::Unary(_) if ended => inner.refuse(&no_message(0)),
            Route::Unary(method) => {
                let reply = Responder::new(inner);
                self.wait(Call { key, method, gzip, info, reply, parts: None });
            }
            Route::Stream(method) => {
                let only_waits = self.handler.only_waits(method);
                if only_waits {
                    inner.only_waits = true;
                    self.shared.call_waits();
                }
                self.attach(key, ended);
                self.shared.mux(|mux| mux.refill_as_read(key));
                let deframer = Deframer::new(self.shared.limits.max_recv_message, gzip);
                let messages = MessageStream::new(key, deframer, self.shared.clone());
                let (task, sender) = StreamTask::new(inner, info.deadline);
                let mut future = self.handler.clone().stream(method, info, messages, sender);
                if only_waits {
                    future = until_dismissed(future, &self.shared.peer.stop);
                }
                tokio::task::spawn_local(task.run(future));
            }
            Route::UnknownMethod | Route::UnknownService => {}
        }
    }

    /// The route, and whether messages may be compressed. The result is cached with the headers.
    fn check(&self, head: &Head) -> Result<(Route, bool), Status> {
        if let Some(validated) = head.validated.get() {
            return Ok(validated);
        }
        let path = head.uri.path();
        let route = match self.handler.route(path) {
            Route::UnknownMethod => return Err(unknown_path(path, true)),
            Route::UnknownService => return Err(unknown_path(path, false)),
            route => route,
        };
        let validated = (route, check_encoding(&head.headers)?);
        head.validated.set(Some(validated));
        Ok(validated)
    }

    fn wait(&mut self, call: Call) {
        let slot = call.key.slot as usize;
        if self.waiting.len() <= slot {
            self.waiting.resize_with(slot + 1, || None);
        }
        self.waiting[slot] = Some(call);
    }

    fn waits(&mut self, key: Key) -> Option<Call> {
        let place = self.waiting.get_mut(key.slot as usize)?;
        place.take_if(|call| call.key == key)
    }

    fn data(&mut self, key: Key, data: Bytes, ended: bool) {
        let len = data.len() as u32;
        let Some(mut call) = self.waits(key) else {
            // No unary call is waiting for this data. Buffer it for the stream's reader, or discard
            // it if there is no reader.
            return self.shared.mux(|mux| mux.put_unread(key, data, ended));
        };
        self.used += len;
        match call.feed(&self.shared, data, ended) {
            Ok(Some(message)) => self.hand_over(call, message),
            Ok(None) => self.wait(call),
            Err(status) => call.reply.err(status),
        }
    }

    fn hand_over(&mut self, call: Call, message: Bytes) {
        let Call { method, info, reply, .. } = call;
        self.shared.stats().count_received(message.len());
        self.handed_over = true;
        reply.whole();
        self.handler.unary(method, info, message, reply);
    }

    /// Discards the incomplete unary request of a stream that was reset.
    pub(crate) fn gone(&mut self, key: Key) {
        if let Some(call) = self.waits(key) {
            call.reply.abandon();
        }
    }
}

impl Call {
    /// Adds body data. The first message is the request: like Go's server, this does not wait for the end of the
    /// stream.
    fn feed(
        &mut self,
        shared: &Rc<Shared>,
        mut data: Bytes,
        ended: bool,
    ) -> Result<Option<Bytes>, Status> {
        let max = shared.limits.max_recv_message;
        if self.parts.is_none() {
            if let Some(len) = whole(&data, max) {
                data.truncate(PREFIX + len);
                let _ = data.split_to(PREFIX);
                return Ok(Some(data));
            }
            let deframer = Deframer::new(max, self.gzip);
            let held = Held::new(shared.clone());
            self.parts = Some(Box::new(Parts { deframer, held, is_sized: false }));
        }
        let Some(parts) = &mut self.parts else { return Ok(None) };
        parts.deframer.push(data);
        let message = parts.deframer.next()?;
        if message.is_none() && ended {
            return Err(no_message(parts.deframer.held()));
        }
        parts.held.set(if message.is_none() { parts.deframer.held() } else { 0 })?;
        if message.is_none() && !parts.is_sized {
            match parts.deframer.expected() {
                Some(len) => {
                    parts.is_sized = true;
                    self.reply.ticket = admit(shared, self.key, len);
                }
                None => shared.mux(|mux| mux.allow(self.key, PREFIX)),
            }
        }
        Ok(message)
    }
}

/// Ends a stream that only waits for events, soon after its connection is dismissed.
///
/// Rejected: letting the close of the connection end the stream, as etcd does without TLS. A waiting
/// `Lock` call keeps its connection open, so the streams of all such clients would move in the same
/// instant, at the end of the stop.
fn until_dismissed(stream: LocalFuture<Status>, stop: &StopSignal) -> LocalFuture<Status> {
    let stop = stop.clone();
    Box::pin(async move {
        tokio::select! {
            biased;
            status = stream => status,
            status = stop.streams_end() => status,
        }
    })
}

/// The length of the first message, if it is complete and uncompressed.
fn whole(data: &[u8], max: usize) -> Option<usize> {
    let [0, a, b, c, d] = *data.first_chunk::<PREFIX>()? else { return None };
    let len = u32::from_be_bytes([a, b, c, d]) as usize;
    (len <= max && data.len() - PREFIX >= len).then_some(len)
}

/// Returns the error for a request that ended without a complete message. `held` is the number of
/// bytes received.
fn no_message(held: usize) -> Status {
    Status::new(Code::Unknown, if held > 0 { "unexpected EOF" } else { "EOF" })
}
