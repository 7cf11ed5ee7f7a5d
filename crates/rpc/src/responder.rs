//! The response to a unary call, completed once, from anywhere on the thread. Small responses are appended to
//! the connection's output, which wakes the connection once for a batch; large ones are sent as flow control
//! allows. Calls from within the process use the same type.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::Bytes;
use http::StatusCode;
use tokio::sync::oneshot;

use crate::admission::Ticket;
use crate::call::Peer;
use crate::codec::frame::Reason;
use crate::codec::head::Head;
use crate::codec::item::Item;
use crate::codec::streams::Key;
use crate::http2::ContentType;
use crate::payload::{Chunk, CollectedResponse, Kind, Payload};
use crate::shared::Shared;
use crate::status::{Code, Status};

/// Sends the response of one unary call.
pub struct Responder {
    state: CallState,
    asked: Option<Asked>,
    /// The permits of a large request, which are held until it is answered.
    pub(crate) ticket: Option<Ticket>,
}

/// A request with its client and time, for the log of slow calls.
pub struct Asked {
    /// When the request arrived.
    pub began: Instant,
    /// The client that sent the request.
    pub peer: Rc<Peer>,
    /// The encoded request message.
    pub message: Bytes,
}

/// The state of a call until it is answered.
enum CallState {
    Here(Inner),
    /// A call with a deadline. It is stored in this slot of the connection's `Deadlines`, which
    /// ends the call if it expires.
    Kept(Rc<Shared>, usize),
    /// An in-process caller.
    Local(oneshot::Sender<Result<Payload, Status>>),
    Done,
}

impl From<CallState> for Responder {
    fn from(state: CallState) -> Responder {
        Responder { state, asked: None, ticket: None }
    }
}

/// A call that arrived over HTTP/2. The call counts as open until this value is dropped.
pub(crate) struct Inner {
    pub(crate) shared: Rc<Shared>,
    pub(crate) key: Key,
    pub(crate) head: Rc<Head>,
    pub(crate) deadline: Option<Instant>,
    /// The call's place in the list of deadlines while its response is being sent.
    pub(crate) sending: Option<usize>,
    /// Whether the call is a stream that only waits for events, such as a watch.
    pub(crate) only_waits: bool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.call_ended(self.only_waits);
        if let Some(slot) = self.sending {
            self.shared.deadlines.borrow_mut().sent(slot);
        }
    }
}

impl Responder {
    pub(crate) fn new(inner: Inner) -> Responder {
        let Some(at) = inner.deadline else { return CallState::Here(inner).into() };
        let shared = inner.shared.clone();
        let slot = shared.deadlines.borrow_mut().insert(at, inner);
        CallState::Kept(shared, slot).into()
    }

    /// Stores the request until it is answered, for the log of slow calls.
    pub fn remember(&mut self, asked: Asked) {
        self.asked = Some(asked);
    }

    /// Returns the request that was stored with [`Self::remember`], if any.
    pub fn asked(&self) -> Option<&Asked> {
        self.asked.as_ref()
    }

    /// Whether the caller is in this process. Its response is built in memory as a whole.
    pub fn is_local(&self) -> bool {
        matches!(self.state, CallState::Local(_))
    }

    /// Records that the request is complete and goes to the handler.
    pub(crate) fn whole(&self) {
        if let CallState::Kept(shared, slot) = &self.state {
            shared.deadlines.borrow_mut().whole(*slot);
        }
    }

    /// Drops the call without a response, because its stream was reset.
    pub(crate) fn abandon(mut self) {
        drop(self.take());
    }

    /// The responder and the receiver for an in-process call.
    pub fn local() -> (Responder, LocalReply) {
        let (sender, receiver) = oneshot::channel();
        (CallState::Local(sender).into(), LocalReply(receiver))
    }

    fn take(&mut self) -> Option<Recipient> {
        match std::mem::replace(&mut self.state, CallState::Done) {
            CallState::Here(inner) => Some(Recipient::Remote(inner)),
            CallState::Kept(shared, slot) => {
                shared.deadlines.borrow_mut().take(slot).map(Recipient::Remote)
            }
            CallState::Local(sender) => Some(Recipient::Local(sender)),
            CallState::Done => None,
        }
    }

    /// Waits until the client has disconnected or reset the call. The caller must watch the deadline itself.
    pub async fn cancelled(&mut self) {
        poll_fn(|cx| self.poll_cancelled(cx)).await;
    }

    fn poll_cancelled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.state {
            CallState::Here(inner) => inner.poll_cancelled(cx),
            CallState::Kept(shared, slot) => match shared.deadlines.borrow_mut().get(*slot) {
                Some(inner) => inner.poll_cancelled(cx),
                None => Poll::Ready(()),
            },
            CallState::Local(sender) => sender.poll_closed(cx),
            CallState::Done => Poll::Ready(()),
        }
    }

    /// Returns whether a response can no longer be delivered, because the client has disconnected
    /// or reset the call, or the deadline has expired. The check is not free, so use it only before
    /// expensive work.
    pub fn is_cancelled(&mut self) -> bool {
        self.poll_cancelled(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    /// Returns `DeadlineExceeded` or `Canceled` if a response can no longer reach the client. The
    /// check costs as much as [`Self::is_cancelled`].
    pub fn lost(&mut self) -> Option<Status> {
        let is_late = match &self.state {
            CallState::Kept(shared, slot) => shared.deadlines.borrow().is_over(*slot),
            _ => false,
        };
        if is_late {
            return Some(Status::new(Code::DeadlineExceeded, "context deadline exceeded"));
        }
        self.is_cancelled().then(|| Status::new(Code::Canceled, "context canceled"))
    }

    /// Ends the call with this message and the status OK.
    pub fn ok(mut self, payload: impl Into<Payload>) {
        match self.take() {
            Some(Recipient::Remote(inner)) => inner.send(payload.into()),
            // Ignore a failed send: the in-process caller may have stopped waiting.
            Some(Recipient::Local(sender)) => drop(sender.send(Ok(payload.into()))),
            None => {}
        }
    }

    /// Ends the call with an error.
    pub fn err(mut self, status: Status) {
        self.refuse(status);
    }

    fn refuse(&mut self, status: Status) {
        match self.take() {
            Some(Recipient::Remote(inner)) => inner.refuse(&status),
            Some(Recipient::Local(sender)) => drop(sender.send(Err(status))),
            None => {}
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if !matches!(self.state, CallState::Done) {
            self.refuse(Status::internal("the call was dropped without an answer"));
        }
    }
}

enum Recipient {
    Remote(Inner),
    Local(oneshot::Sender<Result<Payload, Status>>),
}

/// The response to a call from within the process. Dropping it cancels the call.
pub struct LocalReply(oneshot::Receiver<Result<Payload, Status>>);

impl LocalReply {
    /// Waits for the response, and collects its message into one buffer.
    pub async fn answer(self) -> Result<CollectedResponse, Status> {
        let gone = || Err(Status::internal("the call was dropped without an answer"));
        self.0.await.unwrap_or_else(|_| gone())?.made().await
    }
}

impl Inner {
    /// The response's content type.
    pub(crate) fn content(&self) -> &ContentType {
        self.head.content.as_ref().unwrap_or(&ContentType::Grpc)
    }

    fn poll_cancelled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // `poll_gone` is ready when the call's stream is reset, and also when the connection
        // closes.
        self.shared.mux(|mux| mux.poll_gone(self.key, cx))
    }

    /// Closes the call's stream in both directions with RST_STREAM.
    pub(crate) fn reset(&self, reason: Reason) {
        self.shared.mux(|mux| mux.reset(self.key, reason));
    }

    /// Sends an error as a trailers-only response, unless the stream is closed.
    pub(crate) fn refuse(&self, status: &Status) {
        self.refuse_with(StatusCode::OK, status);
    }

    /// Sends an error as a trailers-only response with the HTTP status `http`, for a call that
    /// never reached the handler.
    pub(crate) fn refuse_with(&self, http: StatusCode, status: &Status) {
        self.shared.mux(|mux| mux.refuse(self.key, http.as_u16(), status, self.content()));
    }

    fn send(self, mut payload: Payload) {
        if self.content().is_compressed() {
            payload = match payload.compressed() {
                Ok(compressed) => compressed,
                Err(status) => return self.refuse(&status),
            };
        }
        let len = match payload.check(self.shared.limits.max_send_message) {
            Ok(len) => len,
            Err(status) => return self.refuse(&status),
        };
        self.shared.count_sent(len);
        let answered = self.shared.mux(|mux| mux.answer(self.key, self.content(), payload, len));
        if let Err(payload) = answered {
            self.send_later(into_item(payload, len));
        }
    }

    fn send_later(mut self, item: Item) {
        let shared = self.shared.clone();
        let key = self.key;
        let head = self.head.clone();
        if let Some(at) = self.deadline {
            let slot = shared.deadlines.borrow_mut().sending(at, shared.clone(), key);
            self.sending = Some(slot);
        }
        let content = head.content.as_ref().unwrap_or(&ContentType::Grpc);
        shared.mux(|mux| mux.answer_later(key, content, item, self));
    }
}

/// Converts a payload into a chunk with its prefix, or a lazy source.
pub(crate) fn into_item(payload: Payload, len: usize) -> Item {
    match payload.0 {
        Kind::One(message) => Item::Chunk(Chunk::message(len, message, VecDeque::new())),
        Kind::Framed(framed) => Item::Chunk(Chunk::new(framed, VecDeque::new())),
        Kind::Pieces(pieces) => Item::Chunk(Chunk::message(len, Bytes::new(), pieces.into())),
        Kind::Lazy(source) => Item::lazy(source, len),
    }
}
