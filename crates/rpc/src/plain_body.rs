//! The body of an HTTP/2 request that is not gRPC. The handler reads the body as it arrives, under the
//! same limits on memory as a gRPC request.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body::{Body, Frame};
use tokio::time::timeout;

use crate::admission::{SMALL, STALL_TIMEOUT, Ticket, admit};
use crate::codec::frame::Reason;
use crate::codec::send::Read;
use crate::codec::streams::Key;
use crate::plain::BoxError;
use crate::shared::{Held, Shared};

/// The size for which a body is admitted, as a multiple of the message limit. JSON is longer than
/// protobuf.
const INFLATION: usize = 2;

/// The number of bytes of a request body that the handler keeps in memory. These bytes count against
/// the limits for incomplete messages until the body ends.
///
/// Each HTTP/2 request has this value in its extensions. The count grows as the handler reads. A
/// handler that reads a stream of messages must lower the count when it has used a message.
#[derive(Clone, Debug, Default)]
pub struct Buffered(Arc<AtomicUsize>);

impl Buffered {
    /// Sets the count. The new count takes effect at the next read of the body.
    pub fn set(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }

    fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// The flow control of a request body, which the body and the request's task share.
pub(crate) struct Upload {
    shared: Rc<Shared>,
    key: Key,
    /// The request's `content-length`.
    length: Option<u64>,
    /// The number of bytes that have been read.
    read: Cell<usize>,
    /// The number of bytes that the request is admitted for. `None` once the window opens as the
    /// handler reads.
    admitted: Cell<Option<usize>>,
    ticket: Cell<Option<Ticket>>,
}

impl Upload {
    /// Admits a request. Without a `content-length`, the request is first admitted as a small
    /// request. If the body outgrows that size, the request acquires permits for the maximum size.
    pub(crate) fn begin(shared: Rc<Shared>, key: Key, length: Option<u64>) -> Rc<Upload> {
        let (read, admitted, ticket) = Default::default();
        let upload = Upload { shared, key, length, read, admitted, ticket };
        // Allow one byte more than `content-length`, because some clients need an open flow-control
        // window to end their stream.
        upload.admit(length.map_or(SMALL, |length| length.min(upload.most() as u64) as usize + 1));
        Rc::new(upload)
    }

    /// Returns the body for the handler, and the count that belongs in the request's extensions.
    pub(crate) fn body(self: &Rc<Self>) -> (RequestBody, Buffered) {
        let buffered = Buffered::default();
        let held = Held::new(self.shared.clone());
        (RequestBody { upload: self.clone(), buffered: buffered.clone(), held }, buffered)
    }

    /// Releases the request's permits, once the handler has a response. The handler may still read
    /// the body, as in a watch.
    ///
    /// If the handler has given up an upload, this first discards the rest, until the client
    /// stalls. A response that ends before the request also resets the stream, and curl then drops the
    /// response. A small request without a length may be a stream whose client waits for the response.
    pub(crate) async fn answered(self: Rc<Self>) {
        self.open_as_read();
        let is_given_up = Rc::strong_count(&self) == 1;
        if is_given_up && (self.length.is_some() || self.read.get() > SMALL) {
            let read = || timeout(STALL_TIMEOUT, poll_fn(|cx| self.poll(cx)));
            while let Ok(Read::Data(_)) = read().await {}
        }
    }

    fn most(&self) -> usize {
        self.shared.limits.max_recv_message.saturating_mul(INFLATION)
    }

    fn admit(&self, bytes: usize) {
        self.admitted.set(Some(bytes));
        self.ticket.set(admit(&self.shared, self.key, bytes));
    }

    fn open_as_read(&self) {
        self.ticket.set(None);
        if self.admitted.take().is_some() {
            // The bytes that were read so far have not been returned to the stream's window.
            let total = self.read.get() + self.shared.limits.initial_stream_window as usize;
            self.shared.mux(|mux| {
                mux.allow(self.key, total);
                mux.refill_as_read(self.key);
            });
        }
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<Read> {
        let read = ready!(self.shared.mux(|mux| mux.poll_read(self.key, cx)));
        if let Read::Data(data) = &read {
            self.read.set(self.read.get().saturating_add(data.len()));
            if self.read.get() > self.most() {
                // It is up to the handler to refuse the body, with an error of its own.
                self.open_as_read();
            } else if self.admitted.get().is_some_and(|admitted| self.read.get() >= admitted) {
                self.admit(self.most().saturating_add(1));
            }
        }
        Poll::Ready(read)
    }

    /// Ends the stream for lack of memory: with status 503 if the response has not begun.
    fn refuse(&self) {
        let (mut head, ()) = Response::new(()).into_parts();
        head.status = StatusCode::SERVICE_UNAVAILABLE;
        self.shared.mux(|mux| {
            if mux.has_responded(self.key) {
                mux.reset(self.key, Reason::ENHANCE_YOUR_CALM);
            } else {
                mux.put_plain(self.key, &head, true);
            }
        });
    }
}

/// A request body that reads from an HTTP/2 stream.
///
/// If the stream is reset or refused, the body stays pending, and the request's task drops the
/// handler's future. A handler therefore never takes a part of a body for the whole.
pub(crate) struct RequestBody {
    upload: Rc<Upload>,
    buffered: Buffered,
    held: Held,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let (polled, buffered) = match self.upload.poll(cx) {
            Poll::Ready(Read::Data(data)) => {
                let buffered = self.buffered.get() + data.len();
                (Poll::Ready(Some(Ok(Frame::data(data)))), buffered)
            }
            Poll::Ready(Read::End) => (Poll::Ready(None), 0),
            Poll::Ready(Read::Gone) | Poll::Pending => (Poll::Pending, self.buffered.get()),
        };
        self.buffered.set(buffered);
        if self.held.set(buffered).is_err() {
            self.upload.refuse();
            return Poll::Pending;
        }
        polled
    }
}
