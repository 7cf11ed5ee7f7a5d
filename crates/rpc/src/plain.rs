//! HTTP/2 requests that are not gRPC, from curl and browsers: the body is read completely, the handler
//! answers, the response is streamed. Each has a task of its own.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body;

use crate::admission::{SMALL, Ticket, admit};
use crate::call::Handler;
use crate::codec::frame::Reason;
use crate::codec::head::Head;
use crate::codec::item::{Item, STEP};
use crate::codec::send::Read;
use crate::codec::streams::{End, Key};
use crate::payload::Chunk;
use crate::shared::{Held, Shared};
use crate::status::{self, Code, Status};

/// An error of a response body.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of an answer that is not gRPC.
pub type PlainBody = Pin<Box<dyn Body<Data = Bytes, Error = BoxError>>>;

/// The body limit as a multiple of the message limit, since JSON is longer than protobuf.
const INFLATION: usize = 2;

/// The response of Go's gRPC server to a request that is not gRPC.
pub(crate) fn not_grpc(headers: &HeaderMap) -> Response<PlainBody> {
    let value = headers.get(CONTENT_TYPE).map_or(&b""[..], |v| v.as_bytes());
    let text = format!("invalid gRPC request content-type {:?}", String::from_utf8_lossy(value));
    let mut response = Response::new(Box::pin(Empty) as PlainBody);
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    status::write_to(&Status::new(Code::InvalidArgument, text), headers);
    response
}

struct Empty;

impl Body for Empty {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        _cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<http_body::Frame<Bytes>, BoxError>>> {
        std::task::Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        true
    }
}

/// A request that is not gRPC.
pub(crate) struct Plain {
    shared: Rc<Shared>,
    key: Key,
}

impl Drop for Plain {
    fn drop(&mut self) {
        // Reset the stream if it is still open, because no task is left to end it.
        self.shared.mux(|mux| mux.reset(self.key, Reason::CANCEL));
        self.shared.page_ended();
    }
}

impl Plain {
    /// Registers a new HTTP request that is not gRPC. The connection counts the request as open
    /// until the returned value is dropped.
    pub(crate) fn new(shared: Rc<Shared>, key: Key) -> Plain {
        shared.page_began();
        Plain { shared, key }
    }

    /// Serves the request. A failure ends the stream.
    pub(crate) async fn run<H: Handler>(
        self,
        handler: Rc<H>,
        head: Rc<Head>,
        timeout: Option<HeaderValue>,
    ) {
        let (body, ticket) = match self.read_whole(head.length).await {
            Ok(read) => read,
            Err(BodyError::Refused(status)) => {
                let mut response = Response::new(());
                *response.status_mut() = status;
                let (head, ()) = response.into_parts();
                return self.shared.mux(|mux| mux.put_plain(self.key, &head, true));
            }
            Err(BodyError::Gone) => return,
        };
        let wants_body = head.method != Method::HEAD;
        let mut request = request(&head, body);
        if let Some(timeout) = timeout {
            // The codec has removed `grpc-timeout`. Put it back, since outside of gRPC it is an
            // ordinary header.
            request.headers_mut().insert("grpc-timeout", timeout);
        }
        let mut answer = handler.plain(request, self.shared.peer.clone());
        let response = tokio::select! {
            response = &mut answer => response,
            () = self.gone() => return,
        };
        drop(ticket);
        let (head, body) = response.into_parts();
        let ended = !wants_body || body.is_end_stream();
        self.shared.mux(|mux| mux.put_plain(self.key, &head, ended));
        if !ended {
            if body.size_hint().lower() > STEP as u64 {
                self.shared.mux(|mux| mux.send_large(self.key));
            }
            self.send_body(body).await;
        }
    }

    async fn gone(&self) {
        poll_fn(|cx| self.shared.mux(|mux| mux.poll_gone(self.key, cx))).await;
    }

    /// Reads the whole request body. Without a `content-length`, the request is first admitted as a
    /// small request. If the body outgrows that size, the request acquires permits for the maximum
    /// body size.
    async fn read_whole(&self, length: Option<u64>) -> Result<(Bytes, Option<Ticket>), BodyError> {
        let most = self.shared.limits.max_recv_message.saturating_mul(INFLATION);
        let mut whole = BytesMut::new();
        let mut held = Held::new(self.shared.clone());
        // Allow one byte more than `content-length`, because some clients need an open flow-control
        // window to end their stream.
        let mut admitted = length.map_or(SMALL, |length| length.min(most as u64) as usize + 1);
        let mut ticket = admit(&self.shared, self.key, admitted);
        loop {
            match poll_fn(|cx| self.shared.mux(|mux| mux.poll_read(self.key, cx))).await {
                Read::Data(data) if whole.len() + data.len() > most => {
                    return Err(BodyError::Refused(StatusCode::PAYLOAD_TOO_LARGE));
                }
                Read::Data(data) => {
                    whole.extend_from_slice(&data);
                    let too_many = |_| BodyError::Refused(StatusCode::SERVICE_UNAVAILABLE);
                    held.set(whole.len()).map_err(too_many)?;
                    if whole.len() >= admitted {
                        admitted = most.saturating_add(1);
                        ticket = admit(&self.shared, self.key, admitted);
                    }
                }
                Read::End => return Ok((whole.freeze(), ticket)),
                Read::Gone => return Err(BodyError::Gone),
            }
        }
    }

    async fn send_body(&self, mut body: PlainBody) {
        let end = loop {
            let frame = tokio::select! {
                biased;
                frame = poll_fn(|cx| body.as_mut().poll_frame(cx)) => frame,
                () = self.gone() => return,
            };
            match frame {
                None => break End::Bare,
                Some(Err(_)) => {
                    return self.shared.mux(|mux| mux.reset(self.key, Reason::INTERNAL_ERROR));
                }
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.send(data).await,
                    Err(frame) => {
                        break frame.into_trailers().map_or(End::Bare, End::Trailers);
                    }
                },
            }
        };
        self.shared.mux(|mux| mux.finish(self.key, end));
        self.gone().await;
    }

    /// Queues data, and waits until the stream's queue is empty.
    async fn send(&self, data: Bytes) {
        let item = Item::Chunk(Chunk::new(data, VecDeque::new()));
        self.shared.mux(|mux| mux.push(self.key, item));
        poll_fn(|cx| self.shared.mux(|mux| mux.poll_drained(self.key, cx))).await;
    }
}

/// Why the body of an HTTP request could not be read completely.
enum BodyError {
    /// The stream was closed or reset before the body was complete, for example because the client
    /// canceled the request.
    Gone,
    /// The request is refused with this HTTP status.
    Refused(StatusCode),
}

fn request(head: &Head, body: Bytes) -> Request<Bytes> {
    let mut request = Request::new(body);
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = head.uri.clone();
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = head.headers.clone();
    request
}
