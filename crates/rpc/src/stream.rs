//! A streaming call: received messages, the sender for responses, and the task that runs the
//! handler's future.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Sleep;

use crate::call::LocalFuture;
use crate::codec::frame::Reason;
use crate::codec::send::Read;
use crate::codec::streams::Key;
use crate::deframe::Deframer;
use crate::local::{LocalStream, Outlet};
use crate::payload::Payload;
use crate::responder::{Inner, into_item};
use crate::shared::{Held, Shared};
use crate::status::{Code, Status};

/// The request messages of one streaming call. There is no read-ahead beyond the next message, so a
/// slow consumer slows the client down through flow control.
pub struct MessageStream(RequestReader);

/// Where the requests of a call come from: an HTTP/2 stream, or a caller in this process.
enum RequestReader {
    Connection(Received),
    Local(mpsc::Receiver<Result<Bytes, Status>>),
}

/// Reads request messages from an HTTP/2 stream.
struct Received {
    key: Key,
    deframer: Deframer,
    shared: Rc<Shared>,
    held: Held,
    ended: bool,
}

impl MessageStream {
    pub(crate) fn new(key: Key, deframer: Deframer, shared: Rc<Shared>) -> MessageStream {
        let held = Held::new(shared.clone());
        MessageStream(RequestReader::Connection(Received {
            key,
            deframer,
            shared,
            held,
            ended: false,
        }))
    }

    /// The next message; `None` when the client has ended its side.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The decoded request of a server-streaming call, and its length. Like Go's server, this waits for the end of the
    /// client's side, and requires exactly one message.
    pub async fn single<T>(
        &mut self,
        decode: impl FnOnce(&Bytes) -> Result<T, Status>,
    ) -> Result<(T, usize), Status> {
        let violation = |what| Status::internal(format!("cardinality violation: received {what}"));
        let Some(message) = self.next().await? else {
            return Err(violation("no request message from non-client-streaming RPC"));
        };
        let request = decode(&message)?;
        match self.next().await? {
            None => Ok((request, message.len())),
            Some(_) => Err(violation("multiple request messages for non-client-streaming RPC")),
        }
    }

    /// As [`MessageStream::next`], for futures written by hand.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        match &mut self.0 {
            RequestReader::Connection(received) => received.poll_next(cx),
            RequestReader::Local(receiver) => receiver.poll_recv(cx).map(Option::transpose),
        }
    }
}

/// Starts an in-process streaming call. `messages` supplies the requests, or the error for a request
/// that cannot be received. Dropping that channel's sender ends the request stream.
pub fn local_stream(
    messages: mpsc::Receiver<Result<Bytes, Status>>,
    handler: impl FnOnce(MessageStream, StreamSender) -> LocalFuture<Status>,
) -> LocalStream {
    let outlet = Rc::new(Outlet::default());
    let sender = StreamSender { to: Destination::Local(outlet.clone()) };
    LocalStream::new(outlet, handler(MessageStream(RequestReader::Local(messages)), sender))
}

impl Received {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            let next = self.deframer.next()?;
            self.held.set(if next.is_none() { self.deframer.held() } else { 0 })?;
            if let Some(message) = next {
                self.shared.stats().count_received(message.len());
                return Poll::Ready(Ok(Some(message)));
            }
            if self.ended {
                return Poll::Ready(self.end());
            }
            match ready!(self.shared.mux(|mux| mux.poll_read(self.key, cx))) {
                Read::Data(data) => self.deframer.push(data),
                Read::Gone => return Poll::Ready(Err(cancelled())),
                Read::End => self.ended = true,
            }
        }
    }

    fn end(&self) -> Result<Option<Bytes>, Status> {
        if self.deframer.held() > 0 {
            return Err(Status::internal("unexpected EOF"));
        }
        Ok(None)
    }
}

fn cancelled() -> Status {
    Status::new(Code::Canceled, "context canceled")
}

/// Sends the messages of one streaming call. Clones send on the same stream.
///
/// As in etcd, the response headers leave with the first message. Some clients take the headers of a
/// watch stream as the sign that their watcher exists.
#[derive(Clone)]
pub struct StreamSender {
    to: Destination,
}

#[derive(Clone)]
/// Where the responses of a call go: to an HTTP/2 stream, or to a caller in this process.
enum Destination {
    Connection(Rc<Link>),
    Local(Rc<Outlet>),
}

/// The state of a streaming call over HTTP/2, shared by its task and its senders.
struct Link {
    call: Inner,
    /// The handler has finished.
    closed: Cell<bool>,
}

impl StreamSender {
    /// Waits for room in the stream's send queue, and queues a message for the connection's next
    /// write. Fails if the stream is closed or the message is too large.
    pub async fn send(&self, payload: impl Into<Payload>) -> Result<(), Status> {
        self.ready().await?;
        self.queue([payload.into()])
    }

    /// Queues several messages, and waits whenever the stream's send queue is full. Messages that
    /// are queued together share a write to the socket.
    pub async fn send_batch(
        &self,
        payloads: impl IntoIterator<Item = Payload>,
    ) -> Result<(), Status> {
        let mut payloads = payloads.into_iter().peekable();
        while payloads.peek().is_some() {
            self.ready().await?;
            let mut room = self.room();
            let batch = std::iter::from_fn(|| {
                if room == 0 {
                    return None;
                }
                let payload = payloads.next()?;
                room = room.saturating_sub(payload.message_len());
                Some(payload)
            });
            self.queue(batch)?;
        }
        Ok(())
    }

    /// Waits until there is room for a message.
    pub async fn ready(&self) -> Result<(), Status> {
        poll_fn(|cx| self.poll_ready(cx)).await
    }

    /// As [`StreamSender::ready`], for futures written by hand.
    pub fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        if self.is_closed() {
            return Poll::Ready(Err(cancelled()));
        }
        if self.room() > 0 {
            return Poll::Ready(Ok(()));
        }
        self.wait(cx);
        Poll::Pending
    }

    /// Marks this stream's messages as large, so that small responses on the same connection are
    /// sent first.
    pub fn send_large(&self) {
        if let Destination::Connection(link) = &self.to {
            link.call.shared.mux(|mux| mux.send_large(link.call.key));
        }
    }

    /// Whether queued messages may still be in memory, because the stream or its connection has not
    /// written everything.
    pub fn has_unsent(&self) -> bool {
        match &self.to {
            Destination::Connection(link) => {
                link.call.shared.mux_no_wake(|mux| mux.has_unsent(link.call.key))
            }
            Destination::Local(outlet) => outlet.has_unsent(),
        }
    }

    /// Whether nothing can be sent any more.
    pub fn is_closed(&self) -> bool {
        match &self.to {
            Destination::Connection(link) => link.is_closed(),
            Destination::Local(outlet) => outlet.is_closed(),
        }
    }

    /// Waits until nothing can be sent any more.
    pub async fn closed(&self) {
        poll_fn(|cx| {
            if self.is_closed() {
                return Poll::Ready(());
            }
            match &self.to {
                Destination::Connection(link) => link.poll_gone(cx),
                Destination::Local(outlet) => {
                    outlet.wait(cx.waker());
                    Poll::Pending
                }
            }
        })
        .await;
    }

    fn room(&self) -> usize {
        match &self.to {
            Destination::Connection(link) => {
                let most = link.call.shared.limits.stream_send_buffer;
                most.saturating_sub(link.queued())
            }
            Destination::Local(outlet) => outlet.room(),
        }
    }

    fn wait(&self, cx: &Context<'_>) {
        match &self.to {
            Destination::Connection(link) => {
                let call = &link.call;
                call.shared.mux(|mux| mux.wait_for_room(call.key, cx.waker()));
            }
            Destination::Local(outlet) => outlet.wait(cx.waker()),
        }
    }

    fn queue(&self, payloads: impl IntoIterator<Item = Payload>) -> Result<(), Status> {
        match &self.to {
            Destination::Connection(link) => link.queue(payloads),
            Destination::Local(outlet) if outlet.is_closed() => Err(cancelled()),
            Destination::Local(outlet) => {
                payloads.into_iter().for_each(|one| outlet.push(one));
                Ok(())
            }
        }
    }
}

impl Link {
    fn is_closed(&self) -> bool {
        self.closed.get() || !self.call.shared.mux(|mux| mux.is_open(self.call.key))
    }

    fn queued(&self) -> usize {
        self.call.shared.mux(|mux| mux.queued(self.call.key))
    }

    fn poll_gone(&self, cx: &Context<'_>) -> Poll<()> {
        self.call.shared.mux(|mux| mux.poll_gone(self.call.key, cx))
    }

    fn queue(&self, payloads: impl IntoIterator<Item = Payload>) -> Result<(), Status> {
        if self.is_closed() {
            return Err(cancelled());
        }
        self.call.shared.mux(|mux| mux.put_response(self.call.key, self.call.content()));
        payloads.into_iter().try_for_each(|payload| self.push(payload))
    }

    fn push(&self, mut payload: Payload) -> Result<(), Status> {
        if self.call.content().is_compressed() {
            payload = payload.compressed()?;
        }
        let shared = &self.call.shared;
        let len = payload.check(shared.limits.max_send_message)?;
        shared.count_sent(len);
        shared.mux(|mux| mux.push(self.call.key, into_item(payload, len)));
        Ok(())
    }
}

/// The task of one streaming call.
pub(crate) struct StreamTask {
    link: Rc<Link>,
    handler: Option<LocalFuture<Status>>,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl StreamTask {
    /// Creates the call's task and the sender for the handler. The caller then spawns `run` with
    /// the handler's future.
    pub(crate) fn new(call: Inner, deadline: Option<Instant>) -> (StreamTask, StreamSender) {
        let link = Rc::new(Link { call, closed: Cell::new(false) });
        let deadline = deadline.map(|at| Box::pin(tokio::time::sleep_until(at.into())));
        let sender = StreamSender { to: Destination::Connection(link.clone()) };
        (StreamTask { link, handler: None, deadline }, sender)
    }

    pub(crate) async fn run(mut self, handler: LocalFuture<Status>) {
        self.handler = Some(handler);
        poll_fn(|cx| self.poll(cx)).await;
    }

    /// Polls the handler's future and the call's deadline. Ready when the stream has been reset, or
    /// its final status has been sent.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let call = &self.link.call;
        if self.link.poll_gone(cx).is_ready() {
            return Poll::Ready(());
        }
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            call.reset(Reason::CANCEL);
            return Poll::Ready(());
        }
        if let Some(handler) = &mut self.handler {
            let status = ready!(handler.as_mut().poll(cx));
            self.handler = None;
            call.shared.mux(|mux| mux.finish_call(call.key, status, call.content()));
        }
        self.link.poll_gone(cx)
    }
}

impl Drop for StreamTask {
    fn drop(&mut self) {
        self.handler = None;
        self.link.closed.set(true);
        // The reset also releases senders that wait for room.
        self.link.call.reset(Reason::CANCEL);
    }
}
