//! HTTP bodies of the JSON gateway: incoming requests, large responses, and streaming responses.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::json::{Endpoint, error_line, result_line};
use bytes::Bytes;
use etch_rpc::{BoxError, Buffered, Handler, LocalStream, PayloadSource, PlainBody, Status};
use http::request::Parts;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;

use crate::Common;

/// The size of the chunks in which a large response is sent, in bytes.
const PIECE: usize = 64 << 10;

/// The body of a request, as it comes in.
pub struct RequestBody {
    body: PlainBody,
    /// Whether the client ends the body without waiting for a response. True for HTTP, and false
    /// for WebSocket.
    ends: bool,
    /// The memory account of a request over HTTP/2, where a connection can have many requests.
    buffered: Option<Buffered>,
}

impl RequestBody {
    /// Wraps the body of an HTTP request.
    pub fn new(head: &Parts, body: PlainBody) -> Self {
        Self { body, ends: true, buffered: head.extensions.get().cloned() }
    }

    /// Creates a body that reads from a channel, for requests that arrive over WebSocket.
    pub fn from_channel(receiver: mpsc::Receiver<Bytes>) -> Self {
        Self { body: Box::pin(Channel(receiver)), ends: false, buffered: None }
    }

    /// Returns whether the requests arrive over WebSocket.
    pub fn is_websocket(&self) -> bool {
        !self.ends
    }

    /// Reports how many bytes of the earlier chunks the caller still keeps.
    pub fn keeps(&self, bytes: usize) {
        self.buffered.iter().for_each(|buffered| buffered.set(bytes));
    }

    /// Returns the next chunk, or `None` if the body has ended. Fails if the body is cut off or
    /// malformed.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BoxError> {
        while let Some(frame) = self.body.frame().await {
            if let Ok(data) = frame?.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Reads and discards the rest of an HTTP body. Does nothing for a WebSocket.
    pub async fn drain(&mut self) {
        while self.ends && matches!(self.next().await, Ok(Some(_))) {}
    }
}

/// An HTTP body that yields the chunks received from a channel.
pub(super) struct Channel(pub(super) mpsc::Receiver<Bytes>);

impl Body for Channel {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.0.poll_recv(cx).map(|data| data.map(|data| Ok(Frame::data(data))))
    }
}

/// The body of a large response. It is sent in chunks, so that the memory reservation of `_source`
/// lasts until the client has read nearly the whole response.
pub struct Large {
    pub(super) text: Bytes,
    pub(super) _source: Box<dyn PayloadSource>,
}

impl Body for Large {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let len = self.text.len().min(PIECE);
        Poll::Ready((len > 0).then(|| Ok(Frame::data(self.text.split_to(len)))))
    }

    fn is_end_stream(&self) -> bool {
        self.text.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.text.len() as u64)
    }
}

/// The body of a streaming response, with one JSON line for each message. If the gRPC stream
/// fails, the last line has the error.
pub struct Lines {
    pub(super) common: Arc<Common>,
    pub(super) endpoint: Endpoint,
    /// The handler in whose statistics the messages are counted.
    pub(super) handler: Rc<dyn Handler>,
    /// The first line, which was read in advance to determine the HTTP status.
    pub(super) first: Option<Bytes>,
    pub(super) stream: Option<LocalStream>,
}

/// Converts one protobuf message of a streaming response to a JSON line.
pub fn line(common: &Common, endpoint: &Endpoint, message: &[u8]) -> Result<Bytes, Status> {
    let line = result_line(&common.gateway.schema, endpoint.output, message);
    line.map(Bytes::from).map_err(|why| Status::internal(why.to_string()))
}

impl Body for Lines {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        let Some(stream) = &mut self.stream else { return Poll::Ready(None) };
        let next = std::task::ready!(stream.poll_next(cx));
        let line = match next {
            Ok(None) => {
                self.stream = None;
                return Poll::Ready(None);
            }
            Ok(Some(message)) => {
                self.handler.stats().count_sent(message.len());
                line(&self.common, &self.endpoint, &message)
            }
            Err(status) => Err(status),
        };
        let line = line.unwrap_or_else(|status| {
            self.stream = None;
            error_line(status.code as u32, &status.message).into()
        });
        Poll::Ready(Some(Ok(Frame::data(line))))
    }
}
