//! HTTP/2 requests that are not gRPC, from curl and browsers: the handler reads the body as it
//! arrives, and the response is streamed. Each request has a task of its own.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body;

use crate::call::Handler;
use crate::codec::frame::Reason;
use crate::codec::head::Head;
use crate::codec::item::{Item, STEP};
use crate::codec::streams::{End, Key};
use crate::payload::Chunk;
use crate::plain_body::Upload;
use crate::shared::Shared;
use crate::status::{self, Code, Status};

/// An error of a body.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a request or response that is not gRPC.
pub type PlainBody = Pin<Box<dyn Body<Data = Bytes, Error = BoxError>>>;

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
        let wants_body = head.method != Method::HEAD;
        let upload = Upload::begin(self.shared.clone(), self.key, head.length);
        let mut request = request(&head, &upload);
        if let Some(timeout) = timeout {
            // The codec has removed `grpc-timeout`. Put it back, since outside of gRPC it is an
            // ordinary header.
            request.headers_mut().insert("grpc-timeout", timeout);
        }
        let response = tokio::select! {
            response = handler.plain(request, self.shared.peer.clone()) => response,
            () = self.gone() => return,
        };
        upload.answered().await;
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

fn request(head: &Head, upload: &Rc<Upload>) -> Request<PlainBody> {
    let (body, buffered) = upload.body();
    let mut request = Request::new(Box::pin(body) as PlainBody);
    request.extensions_mut().insert(buffered);
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = head.uri.clone();
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = head.headers.clone();
    request
}
