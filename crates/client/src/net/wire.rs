//! Adapts a connection to tonic, and records whether a failed request was sent.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::{Bytes, Frame, Incoming};
use tokio::sync::{oneshot, watch};
use tonic::body::Body;
use tower_service::Service;

use super::dial::{Driver, Sender, text_of};

const USER_AGENT: &str = concat!("etch-client/", env!("CARGO_PKG_VERSION"));
const GRPC_STATUS: &str = "grpc-status";

/// An HTTP/2 connection as a tower `Service`, through which tonic sends one call. The connection
/// closes when all clones are dropped and all calls have ended.
#[derive(Clone)]
pub(crate) struct Wire {
    sender: Sender,
    in_use: InUse,
}

/// A guard that keeps a connection's driver. No value is ever sent.
type InUse = watch::Receiver<()>;

impl Wire {
    /// Drives a connection in a task. The future completes with the reason when the connection
    /// accepts no more calls.
    pub fn spawn(sender: Sender, mut driver: Driver) -> (Wire, impl Future<Output = String>) {
        let (users, in_use) = watch::channel(());
        let (tell, ended) = oneshot::channel();
        tokio::spawn(async move {
            tokio::select! {
                result = &mut driver => drop(tell.send(result.err().map(text_of))),
                () = users.closed() => {}
            }
            // Keep even a finished driver until the last call has ended. Without the driver, hyper
            // takes a connection with one call for idle, and sends no more pings.
            users.closed().await;
        });
        let why =
            async { ended.await.ok().flatten().unwrap_or_else(|| "closed by the server".into()) };
        (Wire { sender, in_use }, why)
    }

    /// Whether both values use the same connection.
    pub fn is_same(&self, other: &Wire) -> bool {
        self.in_use.same_channel(&other.in_use)
    }

    /// Whether the connection accepts no more calls.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct WireError {
    /// Whether the server has certainly not processed the request, and never will.
    pub never_left: bool,
    pub why: String,
}

impl Service<Request<Body>> for Wire {
    type Response = Response<ResponseBody>;
    type Error = WireError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<ResponseBody>, WireError>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), WireError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        let response = self.sender.try_send_request(request);
        let in_use = self.in_use.clone();
        Box::pin(async move {
            response.await.map(|response| ResponseBody::of(response, in_use)).map_err(
                |mut error| {
                    // The connection hands a request back only if it has not begun to write it.
                    let kept = error.take_message().is_some();
                    let error = error.into_error();
                    WireError { never_left: kept || is_refused_stream(&error), why: text_of(error) }
                },
            )
        })
    }
}

/// A response body that fails if it ends without a gRPC status, as can happen when the server
/// stops. tonic would otherwise invent a status that looks as if the server had sent it.
pub(crate) struct ResponseBody {
    body: Incoming,
    needs_status: bool,
    _in_use: InUse,
}

impl ResponseBody {
    fn of(response: Response<Incoming>, in_use: InUse) -> Response<Self> {
        let needs_status =
            response.status() == StatusCode::OK && !response.headers().contains_key(GRPC_STATUS);
        response.map(|body| Self { body, needs_status, _in_use: in_use })
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?;
        let trailers = frame.as_ref().and_then(Frame::trailers_ref);
        let has_status = trailers.is_some_and(|trailers| trailers.contains_key(GRPC_STATUS));
        let is_end = frame.is_none() || trailers.is_some();
        if is_end && std::mem::take(&mut self.needs_status) && !has_status {
            return Poll::Ready(Some(Err("protocol error: missing grpc-status trailer".into())));
        }
        Poll::Ready(frame.map(Ok))
    }
}

/// Returns whether the server has refused the request's stream. HTTP/2 guarantees that such a
/// request was not processed.
fn is_refused_stream(error: &hyper::Error) -> bool {
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        if let Some(h2) = cause.downcast_ref::<h2::Error>() {
            // A graceful GOAWAY fails only the streams above its last stream ID, which the server
            // has not processed.
            let unseen =
                if h2.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
            return h2.is_remote() && h2.reason() == Some(unseen);
        }
        source = cause.source();
    }
    false
}
