//! HTTP bodies: buffered or streamed when sent, collected up to a limit when received.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};

use crate::{BoxError, PlainBody};

/// The body of an outgoing HTTP request or response.
pub(crate) enum Content {
    /// A body that is completely in memory. It is empty once it has been sent.
    Whole(Bytes),
    /// A streamed body.
    Streamed(Pin<Box<dyn Body<Data = Bytes, Error = BoxError> + Send>>),
}

impl Body for Content {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            Content::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Content::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Content::Streamed(body) => body.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Content::Whole(bytes) => bytes.is_empty(),
            Content::Streamed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Content::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Content::Streamed(body) => body.size_hint(),
        }
    }
}

/// Returns the next chunk of an incoming body. Fails if no chunk arrives within `idle`.
pub(crate) async fn next(body: &mut PlainBody, idle: Duration) -> Result<Option<Bytes>, BoxError> {
    loop {
        let frame = poll_fn(|cx| body.as_mut().poll_frame(cx));
        let frame = tokio::time::timeout(idle, frame).await.map_err(|_| "i/o timeout")?;
        match frame.transpose()?.map(Frame::into_data) {
            None => return Ok(None),
            Some(Ok(bytes)) if !bytes.is_empty() => return Ok(Some(bytes)),
            // Skip trailers and empty chunks.
            Some(_) => {}
        }
    }
}

/// Reads a whole body. Fails if the body exceeds `max` bytes, or if no chunk arrives within `idle`.
pub(crate) async fn whole(
    mut body: PlainBody,
    max: usize,
    idle: Duration,
) -> Result<Bytes, BoxError> {
    let mut all = Collector::new(max);
    while let Some(bytes) = next(&mut body, idle).await? {
        if !all.push(bytes) {
            return Err("the body is too large".into());
        }
    }
    Ok(all.finish())
}

/// Concatenates the chunks of a body, up to a size limit. A body of a single chunk is not copied.
pub(crate) struct Collector {
    max: usize,
    first: Bytes,
    joined: BytesMut,
}

impl Collector {
    pub(crate) fn new(max: usize) -> Collector {
        Collector { max, first: Bytes::new(), joined: BytesMut::new() }
    }

    /// Adds a chunk; false if that exceeds the limit.
    pub(crate) fn push(&mut self, bytes: Bytes) -> bool {
        if bytes.len() > self.max - self.first.len() - self.joined.len() {
            return false;
        }
        if self.first.is_empty() && self.joined.is_empty() {
            self.first = bytes;
            return true;
        }
        self.joined.extend_from_slice(&std::mem::take(&mut self.first));
        self.joined.extend_from_slice(&bytes);
        true
    }

    pub(crate) fn finish(self) -> Bytes {
        if self.joined.is_empty() { self.first } else { self.joined.freeze() }
    }
}
