//! A connection that carries frames in both directions: a POST whose request and response bodies
//! both stay open. Each frame has an 8-byte length prefix.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use etch_net::Address;
use etch_net::http_client::{Client, Connection, Content, Timeouts, explain};
use http::Request;
use http_body::{Body, Frame};
use hyper::body::Incoming;
use tokio::sync::mpsc;

use crate::codec::MessageDecoder;
use crate::{BoxError, PlainBody, body};

/// The sending half of a duplex connection. Sending waits while the channel is full. Dropping the
/// sender ends the HTTP body.
pub type Sender = mpsc::Sender<Bytes>;

/// Opens a duplex connection to `path` at `url`. `timeout` covers only the TCP connect.
pub async fn connect(
    client: &Client,
    url: &str,
    path: &'static str,
    timeout: Duration,
) -> Result<(Sender, Receiver), BoxError> {
    let url = Address::of_url(url)?;
    let (sender, body) = outgoing();
    let timeouts = Timeouts { connect: timeout, read: None, write: None };
    let mut connection = Connection::open(client.dialer(), &url, timeouts).await?;
    let request = Request::post(path).body(Content::Streamed(Box::pin(body)))?;
    let response = connection.send(&url, request).await.map_err(|error| explain(&error))?;
    if !response.status().is_success() {
        return Err(response.status().to_string().into());
    }
    let body = ResponseBody(response.into_body(), connection.spawn());
    Ok((sender, Receiver::new(Box::pin(body))))
}

/// The body that a [`Sender`] fills.
#[derive(Debug)]
pub struct Outgoing(mpsc::Receiver<Bytes>);

/// Creates a [`Sender`] and the HTTP body that yields the bytes sent to it.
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

/// A response body with the task that drives its connection. Dropping the body aborts the task,
/// which closes the connection.
struct ResponseBody(Incoming, tokio::task::AbortHandle);

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.1.abort();
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.0).poll_frame(cx).map_err(|error| explain(&error).into())
    }
}

/// The receiving half of a duplex connection.
pub struct Receiver {
    body: PlainBody,
    decoder: MessageDecoder,
}

impl Receiver {
    /// Reads frames from this body.
    pub fn new(body: PlainBody) -> Self {
        Self { body, decoder: MessageDecoder::default() }
    }

    /// Returns the next frame, or `None` if the frame is still incomplete after one read. Cancel
    /// safe.
    ///
    /// # Errors
    ///
    /// Fails if the connection has ended, no data arrives within `idle`, or the frame exceeds `max`
    /// bytes.
    pub async fn next(&mut self, max: u64, idle: Duration) -> Result<Option<Bytes>, BoxError> {
        if let Some(frame) = self.decoder.frame(max)? {
            return Ok(Some(frame));
        }
        self.decoder
            .push(body::next(&mut self.body, idle).await?.ok_or("the connection was closed")?);
        Ok(self.decoder.frame(max)?)
    }
}
