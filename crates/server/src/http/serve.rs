//! The HTTP/1.1 server of one connection, with limits on the time and size of headers and the size
//! of bodies.

use std::convert::Infallible;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use etch_rpc::{BoxError, PlainBody};
use etch_transcode::timed;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use super::pages::{Member, Pages, Site};

/// A response body of these bytes.
pub fn whole(body: Bytes) -> PlainBody {
    Box::pin(Full::new(body).map_err(Into::into))
}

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
}

/// The buffer size of a peer's connection. Receiving a database takes a quarter less CPU time than with the default.
const PEER_BUFFER_BYTES: usize = 256 * 1024;

impl Default for Http1Limits {
    fn default() -> Http1Limits {
        Http1Limits {
            header_time: Duration::from_secs(60),
            header_bytes: 64 * 1024,
            headers: 100,
            body_time: Duration::from_secs(60),
            body_bytes: 2 << 20,
            buffer_bytes: 64 * 1024,
        }
    }
}

/// Serves a connection until its peer closes it, exceeds a limit, or `shutdown` completes: then the request in flight
/// is answered, and the connection closed.
pub async fn serve_http1<IO, H, F>(
    io: IO,
    limits: &Http1Limits,
    shutdown: impl Future<Output = ()>,
    handler: H,
) -> Result<(), hyper::Error>
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Fn(Request<Bytes>) -> F,
    F: Future<Output = Response<Bytes>>,
{
    let handler = &handler;
    let answer = async |request: Request<Incoming>| match read_whole(request, limits).await {
        Ok(request) => handler(request).await.map(Full::new),
        Err(status) => refused(status).map(Full::new),
    };
    serve_streaming(io, limits, shutdown, answer).await
}

/// Like [`serve_http1`], with streaming bodies.
pub async fn serve_streaming<IO, B>(
    io: IO,
    limits: &Http1Limits,
    shutdown: impl Future<Output = ()>,
    answer: impl AsyncFn(Request<Incoming>) -> Response<B>,
) -> Result<(), hyper::Error>
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    B: Body<Data = Bytes> + 'static,
    B::Error: Into<BoxError>,
{
    const MIN_BUFFER_BYTES: usize = 8 * 1024;
    let answer = &answer;
    let service = service_fn(|request: Request<Incoming>| async move {
        Ok::<_, Infallible>(answer(request).await)
    });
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
            () = shutdown => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };
    closed.await;
    result
}

/// Serves a connection with the pages of its port. `first` sees each request first, and returns those that it does not
/// handle.
pub async fn serve_port<IO, M>(
    io: IO,
    site: &Site<M>,
    pages: Pages,
    first: impl AsyncFn(Parts, PlainBody) -> Result<Response<PlainBody>, (Parts, PlainBody)>,
    shutdown: impl Future<Output = ()>,
) -> std::io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    M: Member,
{
    let mut limits = Http1Limits::default();
    if pages == Pages::Peer {
        limits.buffer_bytes = PEER_BUFFER_BYTES;
    }
    let first = &first;
    let answer = async |request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let (head, body) = match first(head, Box::pin(body.map_err(Into::into))).await {
            Ok(response) => return response,
            Err(request) => request,
        };
        let page = match read_whole(Request::from_parts(head, body), &limits).await {
            Ok(request) => site.respond(pages, &request.into_parts().0).await,
            Err(status) => refused(status),
        };
        page.map(whole)
    };
    serve_streaming(io, &limits, shutdown, answer).await.map_err(std::io::Error::other)
}

/// Reads the whole body of a request, within the limits.
async fn read_whole<B>(
    request: Request<B>,
    limits: &Http1Limits,
) -> Result<Request<Bytes>, StatusCode>
where
    B: Body<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    let (head, body) = request.into_parts();
    if body.is_end_stream() {
        return Ok(Request::from_parts(head, Bytes::new()));
    }
    if body.size_hint().lower() > limits.body_bytes as u64 {
        return Err(StatusCode::PAYLOAD_TOO_LARGE);
    }
    let read = Limited::new(body, limits.body_bytes).collect();
    match tokio::time::timeout(limits.body_time, read).await {
        Err(_) => Err(StatusCode::REQUEST_TIMEOUT),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(StatusCode::PAYLOAD_TOO_LARGE),
        Ok(Err(_)) => Err(StatusCode::BAD_REQUEST),
        Ok(Ok(body)) => Ok(Request::from_parts(head, body.to_bytes())),
    }
}

fn refused(status: StatusCode) -> Response<Bytes> {
    let mut response = Response::default();
    *response.status_mut() = status;
    let close = http::HeaderValue::from_static("close");
    response.headers_mut().insert(http::header::CONNECTION, close);
    response
}
