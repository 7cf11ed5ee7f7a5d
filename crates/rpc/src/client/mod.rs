//! The client side of gRPC over HTTP/2, which forwards messages as bytes. The caller is responsible
//! for dialing and retries.
//!
//! Calls of many clients share a connection, so no call may block another. Therefore only the
//! receive windows of streams can fill up, never the connection's window. A call that is dropped
//! before the socket has room for it is never sent.

mod headers;
mod receive;
mod state;
#[cfg(test)]
mod tests;
mod window;
#[cfg(test)]
mod window_tests;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::codec::frame::Reason;
use crate::codec::streams::remember;
use crate::connection::yield_to_others;
use crate::payload::{Chunk, PREFIX, Payload, PayloadSource};
use crate::status::{Code, Status};
use crate::wire::Wire;
use headers::Common;
pub use headers::Metadata;
use state::{State, Stream};
use window::{LargeResponse, WINDOW_MIN};

/// The number of bytes that a connection reads before it yields to other tasks.
const READ_PER_TURN: usize = 256 << 10;
/// The maximum number of RST_STREAM frames sent per `RESET_PERIOD`. Servers close connections that
/// reset streams too often.
const RESETS_PER_PERIOD: usize = 500;
const RESET_PERIOD: Duration = Duration::from_millis(100);
/// How many leading bytes of a large response must arrive before [`Call::answer`] returns.
const PREVIEW: usize = 64;

/// How a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failed {
    /// The server has certainly not processed the call.
    Unseen(String),
    /// The server may or may not have processed the call.
    Lost(String),
    /// The server or a load balancer has reset the stream, or answered with an HTTP error. The
    /// server may or may not have processed the call.
    Aborted(Status),
    /// [`Channel::interrupt_marked`] has ended the wait. The call runs until it is dropped, and can
    /// be read again.
    Interrupted,
    /// The server answered with an error, or its response is malformed or too large.
    Refused(Status),
}

impl From<Failed> for Status {
    fn from(failed: Failed) -> Status {
        match failed {
            Failed::Refused(status) | Failed::Aborted(status) => status,
            Failed::Interrupted => Status::new(Code::Unavailable, "the member no longer serves"),
            Failed::Lost(why) | Failed::Unseen(why) => Status::new(Code::Unavailable, why),
        }
    }
}

/// Why a channel accepts no more calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetireReason {
    /// [`Channel::retire`] was called, or the stream IDs are used up. Running calls go on.
    Retired,
    /// The server has sent a GOAWAY with this error code and text. Running calls may go on.
    GoAway(Reason, String),
    /// The connection has ended for this reason.
    Closed(String),
}

impl RetireReason {
    /// Whether nothing has failed, so that a new connection can take over.
    pub fn is_graceful(&self) -> bool {
        matches!(self, Self::Retired | Self::GoAway(Reason::NO_ERROR, _))
    }

    /// Whether the server demands a longer interval between pings.
    pub fn is_for_pings(&self) -> bool {
        matches!(self, Self::GoAway(Reason::ENHANCE_YOUR_CALM, text) if text == "too_many_pings")
    }
}

impl fmt::Display for RetireReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retired => f.write_str("the connection takes no more calls"),
            Self::GoAway(code, text) if text.is_empty() => write!(f, "received GOAWAY {code:?}"),
            Self::GoAway(code, text) => write!(f, "received GOAWAY {code:?}: {text}"),
            Self::Closed(why) => write!(f, "the connection ended: {why}"),
        }
    }
}

/// A handle for making gRPC calls on one HTTP/2 connection.
#[derive(Clone)]
pub struct Channel(Rc<RefCell<State>>);

/// Fails the remaining calls when the connection's future is dropped.
struct Running(Channel);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.close("the connection was closed");
    }
}

impl Channel {
    /// A channel, and the future that runs its connection. Dropping the future closes the connection.
    pub fn new<IO>(io: IO, authority: &str, tls: bool) -> (Self, impl Future<Output = ()> + use<IO>)
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        Self::start(State::new(Common::new(authority, tls)), std::future::ready(Ok(io)))
    }

    /// Like [`Channel::new`], but for an additional connection to the same server. Calls wait until
    /// `dial` has connected.
    pub fn sibling<IO, D>(&self, dial: D) -> (Self, impl Future<Output = ()> + use<IO, D>)
    where
        IO: AsyncRead + AsyncWrite + Unpin,
        D: Future<Output = io::Result<IO>>,
    {
        Self::start(self.0.borrow().sibling(), dial)
    }

    fn start<IO: AsyncRead + AsyncWrite + Unpin>(
        state: State,
        dial: impl Future<Output = io::Result<IO>>,
    ) -> (Self, impl Future<Output = ()>) {
        let running = Running(Self(Rc::new(RefCell::new(state))));
        (running.0.clone(), async move {
            let running = running;
            match dial.await {
                Ok(io) => running.0.run(Wire::new(io)).await,
                Err(error) => running.0.close(&error.to_string()),
            }
        })
    }

    async fn run<IO: AsyncRead + AsyncWrite + Unpin>(&self, mut wire: Wire<IO>) {
        let mut refill = pin!(tokio::time::sleep(Duration::ZERO));
        poll_fn(|cx| {
            let state = &mut *self.0.borrow_mut();
            while state.resets.len() > state.resets_left && refill.as_mut().poll(cx).is_ready() {
                state.resets_left = RESETS_PER_PERIOD;
                refill.as_mut().reset(tokio::time::Instant::now() + RESET_PERIOD);
            }
            state.driver = None;
            if let Err(error) = turn(state, &mut wire, cx) {
                state.close(&error.to_string());
                return Poll::Ready(());
            }
            state.driver = Some(cx.waker().clone());
            if !state.is_drained() {
                return Poll::Pending;
            }
            send_goaway(state, &mut wire, cx, Reason::NO_ERROR);
            Poll::Ready(())
        })
        .await;
    }

    /// Starts a call. Its `grpc-timeout` is computed from `deadline` when the request headers are
    /// sent.
    pub fn call(&self, path: &'static str, metadata: &Metadata, deadline: Option<Instant>) -> Call {
        let slot = self.0.borrow_mut().add(Stream::new(path, metadata.clone(), deadline));
        Call { channel: self.clone(), slot }
    }

    /// Returns whether the channel accepts new calls.
    pub fn is_open(&self) -> bool {
        self.0.borrow().spent.is_none()
    }

    /// Whether any call is running.
    pub fn is_busy(&self) -> bool {
        self.0.borrow().calls() > 0
    }

    /// Returns how many more calls fit under the server's limit of concurrent streams. Calls beyond
    /// the limit are queued.
    pub fn room(&self) -> usize {
        let state = self.0.borrow();
        state.max_streams.saturating_sub(state.calls() + state.resets.len())
    }

    /// Stops accepting calls, and closes the connection once the calls already sent have ended.
    pub fn retire(&self) {
        self.0.borrow_mut().refuse_after(u32::MAX, RetireReason::Retired);
    }

    /// Fails all calls with this reason, and closes the connection.
    pub fn close(&self, why: &str) {
        self.0.borrow_mut().close(why);
    }

    /// Waits until the channel no longer accepts new calls, and returns why.
    pub async fn spent(&self) -> RetireReason {
        self.until(|state| state.spent.is_some()).await;
        self.0.borrow().spent.clone().expect("a channel stays spent")
    }

    /// Returns a counter that grows whenever the other side shows that it is alive: bytes have
    /// arrived, or a full socket has accepted more bytes.
    pub fn activity(&self) -> u64 {
        self.0.borrow().activity
    }

    /// Records how many response bytes each running call has received so far. A later
    /// [`Channel::interrupt_marked`] interrupts the calls that have received nothing since.
    pub fn mark_calls(&self) {
        self.0.borrow_mut().running().for_each(|stream| stream.mark = Some(stream.received()));
    }

    /// Gives [`Failed::Interrupted`] to each call that waits for the server, and has received
    /// nothing since [`Channel::mark_calls`].
    pub fn interrupt_marked(&self) {
        for stream in self.0.borrow_mut().running() {
            if stream.mark == Some(stream.received()) && stream.reader.is_some() {
                stream.is_interrupted = true;
                stream.wake();
            }
        }
    }

    /// Completes when the server has answered a ping.
    pub async fn ping(&self) {
        let before = self.0.borrow_mut().ping();
        self.until(|state| state.pongs > before).await;
    }

    async fn until(&self, holds: impl Fn(&State) -> bool) {
        let changed = Rc::clone(&self.0.borrow().changed);
        while !holds(&self.0.borrow()) {
            changed.notified().await;
        }
    }
}

/// Reads and writes as much as the socket allows.
fn turn<IO>(state: &mut State, wire: &mut Wire<IO>, cx: &mut Context<'_>) -> io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    read(state, wire, cx)?;
    let blocked_since = wire.blocked_since();
    loop {
        let has_more = state.pump();
        match wire.poll_write(&mut state.out, cx) {
            // The server may have sent its reason before it closed, such as a TLS alert.
            Poll::Ready(Err(error)) => return read(state, wire, cx).and(Err(error)),
            Poll::Ready(Ok(())) if has_more => {}
            _ => break,
        }
    }
    state.activity += u64::from(blocked_since.is_some() && blocked_since != wire.blocked_since());
    Ok(())
}

fn read<IO>(state: &mut State, wire: &mut Wire<IO>, cx: &mut Context<'_>) -> io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let mut total = 0;
    while let Poll::Ready(read) = wire.poll_read(cx) {
        match read {
            Ok(0) => return Err(state.explain(io::Error::other("EOF"), wire.input())),
            Ok(len) => total += len,
            Err(error) => return Err(state.explain(error, wire.input())),
        }
        state.activity += 1;
        if let Err(error) = state.receive(wire.input()) {
            send_goaway(state, wire, cx, error.reason);
            return Err(state.explain(io::Error::other(error), wire.input()));
        }
        if total >= READ_PER_TURN {
            yield_to_others(cx);
            break;
        }
    }
    Ok(())
}

/// Tells the server why the connection closes, if the socket has room for that.
fn send_goaway<IO>(state: &mut State, wire: &mut Wire<IO>, cx: &mut Context<'_>, reason: Reason)
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    state.put_goaway(reason);
    let _ = wire.poll_write(&mut state.out, cx);
}

/// A running call. Dropping it cancels it.
pub struct Call {
    channel: Channel,
    slot: usize,
}

/// The response to a unary call.
pub enum UnaryResponse {
    /// The complete response message.
    Whole(Bytes),
    /// A large message: a preview of its first bytes, and a payload that streams the whole message
    /// as it arrives.
    Large(Bytes, Payload),
}

impl Drop for Call {
    fn drop(&mut self) {
        self.channel.0.borrow_mut().remove(self.slot);
    }
}

impl Call {
    /// Queues a request message. The queue is unbounded, so the caller must limit the number of
    /// unanswered messages.
    pub fn send(&self, message: Bytes) {
        let chunk = Chunk::message(message.len(), message, VecDeque::new());
        self.channel.0.borrow_mut().send(self.slot, Some(chunk));
    }

    /// Closes the sending side of the call after the queued messages.
    pub fn finish(&self) {
        self.channel.0.borrow_mut().send(self.slot, None);
    }

    /// Declares that the response is a large download, so that its window need not grow gradually.
    /// Do not use this method for a call that stays open: the process has only a few such windows.
    pub fn expect_download(&self) {
        self.expect(usize::MAX);
    }

    fn expect(&self, len: usize) {
        self.channel.0.borrow_mut().stream(self.slot).large = Some(LargeResponse::new(len));
    }

    /// Waits until the response begins or the call ends. Cancel safe.
    pub async fn responded(&self) -> Result<(), Failed> {
        poll_fn(|cx| self.poll_fill(1, cx)).await.map(drop)
    }

    /// The next message, of at most `max` bytes; `None` if the call has ended with OK. Cancel safe.
    pub async fn next(&self, max: usize) -> Result<Option<Bytes>, Failed> {
        let Some(len) = self.length(max).await? else { return Ok(None) };
        self.require(PREFIX + len).await?;
        Ok(Some(self.take(PREFIX, len)))
    }

    /// Receives the response of a unary call, of at most `max` bytes. A response longer than
    /// `whole` bytes is streamed as [`UnaryResponse::Large`].
    pub async fn answer(self, whole: usize, max: usize) -> Result<UnaryResponse, Failed> {
        let len = self.length(max).await?.ok_or_else(|| broken("an answer without a message"))?;
        if len > whole.max(PREVIEW) {
            self.require(PREFIX + PREVIEW).await?;
            self.expect(len);
            let first = self.take(PREFIX, PREVIEW);
            let source = ArrivingMessage {
                call: self,
                first: Some(first.clone()),
                len,
                left: len - PREVIEW,
            };
            return Ok(UnaryResponse::Large(first, Payload::lazy(Box::new(source))));
        }
        if len > WINDOW_MIN {
            self.expect(len);
        }
        // Ask for one byte more than the message has, in order to wait for the call's final status.
        if poll_fn(|cx| self.poll_fill(PREFIX + len + 1, cx)).await? != PREFIX + len {
            return Err(broken("an answer that is no message"));
        }
        Ok(UnaryResponse::Whole(self.take(PREFIX, len)))
    }

    async fn length(&self, max: usize) -> Result<Option<usize>, Failed> {
        if poll_fn(|cx| self.poll_fill(PREFIX, cx)).await? == 0 {
            return Ok(None);
        }
        let prefix = self.channel.0.borrow_mut().stream(self.slot).inbox.first_chunk().copied();
        let Some([0, a, b, c, d]) = prefix else {
            return Err(broken("an answer that is no message"));
        };
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        check_length(len, max).map_err(Failed::Refused)?;
        Ok(Some(len))
    }

    async fn require(&self, len: usize) -> Result<(), Failed> {
        let held = poll_fn(|cx| self.poll_fill(len, cx)).await?;
        if held < len { Err(broken("unexpected EOF")) } else { Ok(()) }
    }

    /// Waits until `len` response bytes are buffered or the call has ended, and returns the number
    /// of buffered bytes.
    fn poll_fill(&self, len: usize, cx: &Context<'_>) -> Poll<Result<usize, Failed>> {
        let state = &mut *self.channel.0.borrow_mut();
        let stream = state.stream(self.slot);
        let held = stream.inbox.len();
        match &stream.end {
            _ if held >= len => Poll::Ready(Ok(held)),
            Some(end) => Poll::Ready(end.clone().map(|()| held)),
            None if stream.is_interrupted => {
                stream.is_interrupted = false;
                Poll::Ready(Err(Failed::Interrupted))
            }
            None => {
                remember(&mut stream.reader, cx.waker());
                if held == 0 {
                    // An idle stream keeps no buffer.
                    stream.inbox = <_>::default();
                }
                state.grant(self.slot, len);
                Poll::Pending
            }
        }
    }

    fn take(&self, skip: usize, len: usize) -> Bytes {
        let state = &mut *self.channel.0.borrow_mut();
        let stream = state.stream(self.slot);
        stream.taken = stream.taken.saturating_add(len);
        let mut taken = match stream.inbox.len() == skip + len {
            true => std::mem::take(&mut stream.inbox),
            false => stream.inbox.split_to(skip + len),
        };
        state.grant(self.slot, 0);
        taken.advance(skip);
        taken.freeze()
    }
}

/// Refuses a received message of more than `max` bytes, as Go's client does.
pub fn check_length(len: usize, max: usize) -> Result<(), Status> {
    if len <= max {
        return Ok(());
    }
    let why = format!("grpc: received message larger than max ({len} vs. {max})");
    Err(Status::new(Code::ResourceExhausted, why))
}

fn broken(why: &'static str) -> Failed {
    Failed::Refused(Status::internal(why))
}

/// A payload source that forwards a large response message while it is still arriving.
struct ArrivingMessage {
    call: Call,
    first: Option<Bytes>,
    len: usize,
    left: usize,
}

impl PayloadSource for ArrivingMessage {
    fn total_len(&self) -> usize {
        self.len
    }

    fn poll_ready(&mut self, _max: usize, cx: &Context<'_>) -> Poll<()> {
        self.call.poll_fill(self.left.min(1), cx).map(drop)
    }

    fn next(&mut self, _max: usize) -> Option<Result<Bytes, Status>> {
        if self.first.is_some() || self.left == 0 {
            return self.first.take().map(Ok);
        }
        let len = {
            let state = &mut *self.call.channel.0.borrow_mut();
            let stream = state.stream(self.call.slot);
            match (stream.inbox.len(), &stream.end) {
                (0, Some(Err(Failed::Refused(status)))) => return Some(Err(status.clone())),
                // `NOT_PROCESSED` closes the downstream client's connection. After a partial
                // message, that is the only failure that Go's client retries.
                (0, _) => return Some(Err(Status::NOT_PROCESSED)),
                (held, _) => held.min(self.left),
            }
        };
        self.left -= len;
        Some(Ok(self.call.take(0, len)))
    }
}
