//! HTTP bodies: buffered or streamed when sent, collected up to a limit when received.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};

use crate::http_client::BoxError;

/// The body of an outgoing HTTP request or response.
pub enum Content {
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

/// Concatenates the chunks of a body, up to a size limit. A body of a single chunk is not copied.
pub struct Collector {
    max: usize,
    first: Bytes,
    joined: BytesMut,
}

impl Collector {
    /// Creates a collector for a body of at most `max` bytes.
    pub fn new(max: usize) -> Collector {
        Collector { max, first: Bytes::new(), joined: BytesMut::new() }
    }

    /// Adds a chunk. Returns `false` if the chunk would exceed the limit.
    pub fn push(&mut self, bytes: Bytes) -> bool {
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

    /// Returns the whole body.
    pub fn finish(self) -> Bytes {
        if self.joined.is_empty() { self.first } else { self.joined.freeze() }
    }
}
