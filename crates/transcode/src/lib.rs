//! The JSON gateway: translates JSON requests over HTTP or WebSocket into calls of the same
//! handlers that serve gRPC, and translates the responses back.
//!
//! Each connection has one [`JsonHandler`], which wraps the [`etch_rpc::Handler`] of a member or a
//! proxy. Both also use the HTTP/1.1 server [`serve_http1`] and the responses in [`page`]. JSON
//! conversion and the routes are in [`json`]. Accepting connections and access control are up to
//! the caller, which finds the checks of web pages in [`origin`].

#![forbid(unsafe_code)]

mod body;
mod call;
mod http1;
pub mod json;
pub mod origin;
pub mod page;
mod socket;
mod uploads;

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::json::Gateway;
use etch_rpc::{CallInfo, Code, Handler, Peer, PlainBody, Status};
use http::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri};

use page::whole;

pub use body::RequestBody;
pub use http1::{Http1Limits, serve_http1};
pub use uploads::Uploads;

/// The path prefix of all gateway routes.
pub const PREFIX: &str = "/v3/";
/// The path of the OpenAPI document.
const DOCUMENT: &str = "/openapi.json";
/// The metadata key that carries the `Accept` header, and marks a call as coming from the gateway.
const GATEWAY_ACCEPT: HeaderName = HeaderName::from_static("grpcgateway-accept");
const GRPC_CONTENT: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// The routes and settings that all `JsonHandler`s of a process share.
pub struct Common {
    /// The routes and their messages.
    pub gateway: Gateway,
    /// The version that the OpenAPI document reports.
    pub version: &'static str,
    /// The maximum size of a request in bytes, after its conversion to protobuf.
    pub max_message: usize,
    /// The room for large requests that are still arriving.
    pub uploads: Uploads,
}

/// Serves the JSON gateway requests of one connection.
pub struct JsonHandler<H> {
    common: Arc<Common>,
    /// The gRPC handler that executes the calls.
    handler: Rc<H>,
    /// The addresses and TLS identity of the connection's client.
    peer: Rc<Peer>,
}

impl<H> Clone for JsonHandler<H> {
    fn clone(&self) -> Self {
        Self {
            common: Arc::clone(&self.common),
            handler: Rc::clone(&self.handler),
            peer: Rc::clone(&self.peer),
        }
    }
}

fn json(status: StatusCode, body: Vec<u8>) -> Response<PlainBody> {
    let mut response = Response::new(whole(body));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

fn http_status(code: Code) -> StatusCode {
    let status = crate::json::http_status(code as u32);
    StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Builds the HTTP error response for a call that has failed before sending any message.
fn refused(status: &Status) -> Response<PlainBody> {
    let body = crate::json::error(status.code as u32, &status.message);
    let mut response = json(http_status(status.code), body);
    if status.code == Code::Unauthenticated
        && let Ok(why) = HeaderValue::from_str(&status.message)
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, why);
    }
    response
}

/// Returns a 400 response if the path has an invalid percent-escape. Go's server also refuses such
/// a path before routing.
pub fn refuse_path(head: &Parts) -> Option<Response<PlainBody>> {
    let is_escape = |rest: &str| {
        rest.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    if head.uri.path().split('%').skip(1).all(is_escape) {
        return None;
    }
    let mut response = Response::new(whole("400 Bad Request"));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    Some(response)
}

/// Rewrites the old `/v3beta` prefix, or a percent-encoded prefix, to `/v3`. Go's `ServeMux`
/// unescapes each path segment separately, so an escaped slash does not end the prefix.
pub fn modernize(head: &mut Parts) {
    let path = head.uri.path().strip_prefix('/').unwrap_or_default();
    let (first, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    let is_other = match &*unescaped(first) {
        "v3" => first != "v3",
        "v3beta" => !rest.is_empty(),
        _ => false,
    };
    if is_other {
        head.uri = moved(&head.uri, &format!("/v3{rest}"));
    }
}

/// Returns whether the request's path is under `/v3/` or is that of the OpenAPI document.
pub fn is_for_gateway(head: &Parts) -> bool {
    let path = head.uri.path();
    path.starts_with(PREFIX) || path == DOCUMENT
}

impl<H: Handler> JsonHandler<H> {
    /// Creates the handler for one connection from `peer`.
    pub fn new(common: Arc<Common>, handler: Rc<H>, peer: Rc<Peer>) -> Self {
        Self { common, handler, peer }
    }

    /// Answers a request for which [`is_for_gateway`] is true.
    pub async fn respond(&self, head: &mut Parts, body: PlainBody) -> Response<PlainBody> {
        if head.uri.path() == DOCUMENT {
            let text = crate::json::document(&self.common.gateway, self.common.version);
            json(StatusCode::OK, text.into_bytes())
        } else if socket::is_asked_for(head) {
            self.socket(head)
        } else {
            self.call(head, self.body(head, body, self.common.max_message * call::INFLATION)).await
        }
    }

    /// Wraps the body of an HTTP request, of which the caller keeps at most `limit` bytes at a time.
    pub fn body(&self, head: &Parts, body: PlainBody, limit: usize) -> RequestBody {
        RequestBody::new(head, body, &self.common.uploads, limit)
    }

    /// Routes a request under `/v3/` to its gRPC method, with the request's timeout and metadata.
    async fn call(&self, head: &Parts, body: RequestBody) -> Response<PlainBody> {
        let Some(endpoint) = self.common.gateway.endpoint(&unescaped(head.uri.path())) else {
            return refused(&Status::new(Code::NotFound, "Not Found"));
        };
        if head.method != Method::POST {
            return refused(&Status::new(Code::Unimplemented, "Method Not Allowed"));
        }
        let given = head.headers.get("grpc-timeout").filter(|given| !given.is_empty());
        let deadline = match given.map(|given| etch_rpc::parse_timeout(given.as_bytes())) {
            // Go's gateway treats a timeout of zero as no timeout.
            None | Some(Ok(Duration::ZERO)) => None,
            Some(Ok(timeout)) => Instant::now().checked_add(timeout),
            Some(Err(_)) => {
                let given = head.headers["grpc-timeout"].to_str().unwrap_or_default();
                let text = format!("invalid grpc-timeout: {given}");
                return refused(&Status::new(Code::InvalidArgument, text));
            }
        };
        // A client certificate's common name authenticates a user only over gRPC, so the gateway
        // passes the name on for information only.
        let peer = Peer {
            remote: self.peer.remote,
            local: self.peer.local,
            noted_name: self.peer.common_name.clone(),
            common_name: None,
            first_user: Arc::clone(&self.peer.first_user),
            stop: self.peer.stop.clone(),
        };
        let metadata = match metadata(&head.headers) {
            Ok(metadata) => metadata,
            Err(status) => return refused(&status),
        };
        let info = CallInfo::new(metadata, Rc::new(peer), deadline);
        self.serve(endpoint, info, body).await
    }
}

/// Returns `uri` with its path replaced and its query kept.
fn moved(uri: &Uri, path: &str) -> Uri {
    let target = match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    target.parse().unwrap_or_else(|_| uri.clone())
}

/// Builds a call's gRPC metadata from the `Grpc-Metadata-*`, `Authorization` and `Accept` headers,
/// and the trace context.
fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    const GIVEN: &str = "grpc-metadata-";
    let mut out = HeaderMap::new();
    for (name, value) in headers {
        let given = name.as_str().strip_prefix(GIVEN).map(HeaderName::try_from);
        if let Some(Ok(name)) = given {
            if name.as_str().ends_with("-bin") {
                etch_rpc::check_binary(value.as_bytes()).map_err(|why| {
                    let text = format!("invalid binary header {}: {why}", titled(&name));
                    Status::new(Code::InvalidArgument, text)
                })?;
            }
            out.append(name, value.clone());
        }
    }
    copy_trace_context(headers, &mut out);
    if let Some(token) = headers.get(AUTHORIZATION) {
        out.insert(AUTHORIZATION, token.clone());
    }
    let accept = headers.get(http::header::ACCEPT);
    let accept = accept.cloned().unwrap_or(HeaderValue::from_static("*/*"));
    out.insert(GATEWAY_ACCEPT, accept);
    Ok(out)
}

/// Copies the W3C trace context, unless `to` has a trace context already.
fn copy_trace_context(from: &HeaderMap, to: &mut HeaderMap) {
    if !from.contains_key("traceparent") || to.contains_key("traceparent") {
        return;
    }
    for name in ["traceparent", "tracestate"] {
        if let Some(value) = from.get(name) {
            to.insert(name, value.clone());
        }
    }
}

/// Returns the HTTP header name of a metadata key in Go's capitalization, such as
/// `Grpc-Metadata-X-Bin`.
fn titled(name: &HeaderName) -> String {
    let parts = name.as_str().split('-').map(|part| {
        let (first, rest) = part.split_at(part.len().min(1));
        format!("-{}{rest}", first.to_ascii_uppercase())
    });
    format!("Grpc-Metadata{}", parts.collect::<String>())
}

/// Decodes the percent-escapes of a path. An invalid escape is kept, so the path matches no route.
pub fn unescaped(path: &str) -> Cow<'_, str> {
    percent_encoding::percent_decode_str(path).decode_utf8_lossy()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_sees_the_token_and_what_is_meant_for_it() {
        let mut headers = HeaderMap::new();
        headers.insert("authorization", HeaderValue::from_static("t.1"));
        headers.insert("grpc-metadata-hasleader", HeaderValue::from_static("true"));
        headers.insert("cookie", HeaderValue::from_static("secret"));
        let seen = metadata(&headers).expect("good");
        assert_eq!(seen["authorization"], "t.1");
        assert_eq!(seen["hasleader"], "true");
        assert_eq!(seen["grpcgateway-accept"], "*/*");
        assert_eq!(seen.len(), 3);
        headers.insert("grpc-metadata-x-bin", HeaderValue::from_static("!!"));
        let status = metadata(&headers).expect_err("malformed");
        let text = "invalid binary header Grpc-Metadata-X-Bin: illegal base64 data at input byte 0";
        assert_eq!(status.message, text);
    }

    #[test]
    fn paths_are_read_without_escapes() {
        for (path, want) in [
            ("/v3/kv/range", "/v3/kv/range"),
            ("/v3/kv%2Frange", "/v3/kv/range"),
            ("/v3/%6Bv/range", "/v3/kv/range"),
            ("/v3/kv%2", "/v3/kv%2"),
            ("/v3/kv%zz", "/v3/kv%zz"),
            ("/v3/%\u{e9}", "/v3/%\u{e9}"),
        ] {
            assert_eq!(unescaped(path), want);
        }
    }

    fn head(path: &str) -> Parts {
        http::Request::get(path).body(()).expect("a request").into_parts().0
    }

    #[test]
    fn the_prefix_may_be_old_or_escaped() {
        for (path, want) in [
            ("/v3beta/kv/put?x=1", "/v3/kv/put?x=1"),
            ("/%76%33/kv/range", "/v3/kv/range"),
            ("/%76%33beta/%6Bv/range", "/v3/%6Bv/range"),
            ("/%763", "/v3"),
            ("/v3/%6Bv/range", "/v3/%6Bv/range"),
            ("/v3%2Fkv/range", "/v3%2Fkv/range"),
            ("/v3beta", "/v3beta"),
            ("/version", "/version"),
            ("/", "/"),
        ] {
            let mut head = head(path);
            modernize(&mut head);
            assert_eq!(head.uri, want, "{path}");
        }
    }

    #[test]
    fn a_path_that_is_badly_escaped_is_refused() {
        for (path, is_refused) in [
            ("/%zz", true),
            ("/v3/kv/range%2", true),
            ("/health%", true),
            ("/%+5", true),
            ("/%76%33?x=%zz", false),
            ("/", false),
        ] {
            let status = refuse_path(&head(path)).map(|refused| refused.status().as_u16());
            assert_eq!(status, is_refused.then_some(400), "{path}");
        }
    }
}
