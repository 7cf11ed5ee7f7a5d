//! HTTP bodies of the JSON gateway: incoming requests, large responses, and streaming responses.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::json::{Endpoint, error_line, result_line};
use bytes::Bytes;
use etch_rpc::{BoxError, Buffered, Code, Handler, LocalStream, PayloadSource, PlainBody, Status};
use http::request::Parts;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;

use crate::Common;
use crate::uploads::{SMALL, Upload, Uploads};

/// The size of the chunks in which a large response is sent, in bytes.
const PIECE: usize = 64 << 10;

/// The body of a request, as it comes in.
pub struct RequestBody {
    body: PlainBody,
    /// Whether the client ends the body without waiting for a response. True for HTTP, and false
    /// for WebSocket.
    ends: bool,
    /// The bytes of the earlier chunks that the caller still keeps.
    kept: usize,
    account: Account,
}

/// Where the memory of a request is counted.
enum Account {
    Http2(Buffered),
    /// Over HTTP/1.1, or over a WebSocket, which shares its upload with the body.
    Upload(Rc<Upload>),
}

impl RequestBody {
    /// Wraps the body of an HTTP request, of which the caller keeps at most `limit` bytes at a time.
    pub(crate) fn new(head: &Parts, body: PlainBody, uploads: &Uploads, limit: usize) -> Self {
        let length = body.size_hint().upper().and_then(|length| usize::try_from(length).ok());
        let upload = || Upload::new(uploads, length.map_or(limit, |length| length.min(limit)));
        let buffered = head.extensions.get().cloned();
        let account = buffered.map_or_else(|| Account::Upload(upload().into()), Account::Http2);
        Self { body, ends: true, kept: 0, account }
    }

    /// Creates a body that reads from a channel, for requests that arrive over WebSocket.
    pub(crate) fn from_channel(receiver: mpsc::Receiver<Bytes>, upload: Rc<Upload>) -> Self {
        let account = Account::Upload(upload);
        Self { body: Box::pin(Channel(receiver)), ends: false, kept: 0, account }
    }

    /// Returns whether the requests arrive over WebSocket.
    pub(crate) fn is_websocket(&self) -> bool {
        !self.ends
    }

    /// Reports how many bytes of the earlier chunks the caller still keeps.
    pub(crate) fn keeps(&mut self, bytes: usize) {
        self.kept = bytes;
        match &mut self.account {
            Account::Http2(buffered) => buffered.set(bytes),
            Account::Upload(upload) if self.ends && bytes <= SMALL && upload.has_room() => {
                *upload = upload.renewed().into();
            }
            Account::Upload(_) => {}
        }
    }

    /// Returns the next chunk, or `None` if the body has ended. Fails if the body is cut off or
    /// malformed, or if a large request stalls while others wait.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let upload = match &self.account {
            Account::Upload(upload) if self.kept > SMALL => upload,
            _ => return next_chunk(&mut self.body).await,
        };
        upload.reserve().await;
        tokio::select! {
            biased;
            chunk = next_chunk(&mut self.body) => {
                upload.received(chunk.iter().flatten().map(Bytes::len).sum());
                chunk
            }
            status = upload.evicted() => Err(status),
        }
    }

    /// Reads the whole body, which may have up to `limit` bytes. The bytes count as kept until the body is dropped.
    pub async fn whole(&mut self, limit: usize) -> Result<Vec<u8>, Status> {
        let mut all = Vec::new();
        while let Some(chunk) = self.next().await? {
            if all.len() + chunk.len() > limit {
                return Err(Status::new(Code::InvalidArgument, "length limit exceeded"));
            }
            all.extend_from_slice(&chunk);
            self.keeps(all.len());
        }
        Ok(all)
    }

    /// Reads and discards the rest of an HTTP body. Does nothing for a WebSocket.
    pub(crate) async fn drain(&mut self) {
        self.keeps(0);
        while self.ends && matches!(self.next().await, Ok(Some(_))) {}
    }
}

async fn next_chunk(body: &mut PlainBody) -> Result<Option<Bytes>, Status> {
    while let Some(frame) = body.frame().await {
        // A broken body must not count as an empty request. The text is that of Go's server.
        let frame = frame.map_err(|_| Status::new(Code::InvalidArgument, "unexpected EOF"))?;
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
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
