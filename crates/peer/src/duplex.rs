//! A connection that carries frames in both directions: a POST whose request and response bodies both stay open. Each
//! frame has its length in 8 bytes before it. Not here: what the frames mean.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame};
use hyper::body::Incoming;
use tokio::sync::mpsc;

use crate::codec::MessageDecoder;
use crate::connection::explain;
use crate::{BoxError, PlainBody, body};

/// The sending half. A full queue is back pressure, and dropping it ends the body.
pub type Sender = mpsc::Sender<Bytes>;

/// The body that a [`Sender`] fills.
#[derive(Debug)]
pub struct Outgoing(mpsc::Receiver<Bytes>);

/// A sending half and its body.
pub fn outgoing() -> (Sender, Outgoing) {
    let (sender, receiver) = mpsc::channel(1);
    (sender, Outgoing(receiver))
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.0.poll_recv(cx).map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
    }
}

/// A response's body, with the task that runs its connection. Dropping it closes that.
pub(crate) struct Driven(pub Incoming, pub tokio::task::AbortHandle);

impl Drop for Driven {
    fn drop(&mut self) {
        self.1.abort();
    }
}

impl Body for Driven {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.0).poll_frame(cx).map_err(|error| explain(&error).into())
    }
}

/// The receiving half.
pub struct Receiver {
    body: PlainBody,
    decoder: MessageDecoder,
}

impl Receiver {
    /// Reads frames from this body.
    pub fn new(body: PlainBody) -> Self {
        Self { body, decoder: MessageDecoder::default() }
    }

    /// The next frame, of at most `max` bytes; none if only a part of it has arrived. The future may be dropped.
    ///
    /// # Errors
    /// The connection has ended, or was silent for `idle`.
    pub async fn next(&mut self, max: u64, idle: Duration) -> Result<Option<Bytes>, BoxError> {
        if let Some(frame) = self.decoder.frame(max)? {
            return Ok(Some(frame));
        }
        self.decoder
            .push(body::next(&mut self.body, idle).await?.ok_or("the connection was closed")?);
        Ok(self.decoder.frame(max)?)
    }
}
