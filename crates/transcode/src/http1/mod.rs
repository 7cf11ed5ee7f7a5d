//! The HTTP/1.1 server of members and proxies. It serves one connection, with limits on the time and
//! size of headers and the size of bodies.

mod half_close;
#[cfg(test)]
mod tests;
mod timeouts;

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use etch_rpc::PlainBody;
use etch_rpc::stop::{Stage, StopSignal};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use self::half_close::HalfClosing;
use self::timeouts::timed;
use crate::page::whole;

/// The limits of a connection.
#[derive(Clone, Debug)]
pub struct Http1Limits {
    /// The timeout for the headers of a request, from their first byte on.
    pub header_time: Duration,
    /// The maximum total size of a request's headers in bytes.
    pub header_bytes: usize,
    /// The maximum number of headers in a request.
    pub headers: usize,
    /// The timeout for the body of a request.
    pub body_time: Duration,
    /// The maximum size of a request body in bytes.
    pub body_bytes: usize,
    /// Bytes that are read or written at a time (at least 8 KiB, and `header_bytes`).
    pub buffer_bytes: usize,
    /// How long a client that has closed its sending side is served while no response is written.
    /// Such a client is usually gone, and its request must be canceled soon. With `None`, the
    /// connection ends at once.
    pub half_closed_time: Option<Duration>,
}

impl Default for Http1Limits {
    fn default() -> Http1Limits {
        Http1Limits {
            header_time: Duration::from_secs(60),
            header_bytes: 64 * 1024,
            headers: 100,
            body_time: Duration::from_secs(60),
            body_bytes: 2 << 20,
            buffer_bytes: 64 * 1024,
            half_closed_time: Some(Duration::from_secs(1)),
        }
    }
}

impl Http1Limits {
    /// Reads the whole body of a request, and responds with the result of `respond`. Refuses a body
    /// that exceeds the limits.
    pub async fn with_whole_body(
        &self,
        body: PlainBody,
        respond: impl AsyncFnOnce(Bytes) -> Response<Bytes>,
    ) -> Response<PlainBody> {
        let response = match self.read_whole(body, |data| data).await {
            Ok(body) => respond(body).await,
            Err(status) => refused(status),
        };
        response.map(whole)
    }

    /// Like [`Http1Limits::with_whole_body`], but discards the body as it arrives.
    pub async fn without_body(
        &self,
        body: PlainBody,
        respond: impl AsyncFnOnce() -> Response<Bytes>,
    ) -> Response<PlainBody> {
        let response = match self.read_whole(body, |_| Bytes::new()).await {
            Ok(_) => respond().await,
            Err(status) => refused(status),
        };
        response.map(whole)
    }

    /// Reads a body, and returns the parts of its chunks that `keep` returns.
    async fn read_whole(
        &self,
        body: PlainBody,
        keep: fn(Bytes) -> Bytes,
    ) -> Result<Bytes, StatusCode> {
        if body.is_end_stream() {
            return Ok(Bytes::new());
        }
        if body.size_hint().lower() > self.body_bytes as u64 {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        let read = Limited::new(body, self.body_bytes).map_frame(|f| f.map_data(keep)).collect();
        match tokio::time::timeout(self.body_time, read).await {
            Err(_) => Err(StatusCode::REQUEST_TIMEOUT),
            Ok(Err(error)) if error.is::<LengthLimitError>() => Err(StatusCode::PAYLOAD_TOO_LARGE),
            Ok(Err(_)) => Err(StatusCode::BAD_REQUEST),
            Ok(Ok(body)) => Ok(body.to_bytes()),
        }
    }
}

/// Serves a connection until the client closes it or exceeds a limit. In a stop, the
/// request in progress is answered, and then the connection is closed.
pub async fn serve_http1<IO>(
    io: IO,
    limits: &Http1Limits,
    stop: &StopSignal,
    answer: impl AsyncFn(Parts, PlainBody) -> Response<PlainBody>,
) -> Result<(), hyper::Error>
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    const MIN_BUFFER_BYTES: usize = 8 * 1024;
    let answer = &answer;
    let service = service_fn(|request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        Ok::<_, !>(answer(head, Box::pin(body.map_err(Into::into))).await)
    });
    let (io, passthrough) = HalfClosing::new(io, limits.half_closed_time, stop);
    let (io, timer) = timed(io);
    let closed = io.closed();
    let connection = http1::Builder::new()
        .timer(timer)
        .header_read_timeout(limits.header_time)
        .max_buf_size(limits.buffer_bytes.max(limits.header_bytes).max(MIN_BUFFER_BYTES))
        .max_header_size(limits.header_bytes)
        .max_headers(limits.headers)
        // Scripts match header names in the case that etcd sends.
        .title_case_headers(true)
        .serve_connection(TokioIo::new(io), service)
        .with_upgrades();
    let result = {
        let mut connection = pin!(connection);
        tokio::select! {
            result = connection.as_mut() => result,
            () = stop.reached(Stage::Finishing) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };
    // A WebSocket may have taken the connection over, and handles the end of the input itself.
    passthrough.begin();
    closed.await;
    result
}

fn refused(status: StatusCode) -> Response<Bytes> {
    let mut response = Response::default();
    *response.status_mut() = status;
    let close = http::HeaderValue::from_static("close");
    response.headers_mut().insert(http::header::CONNECTION, close);
    response
}
