//! Builds the HTTP responses that members and proxies have in common, in the forms of Go's server.

use bytes::Bytes;
use etch_rpc::PlainBody;
use http::header::{ALLOW, CONTENT_ENCODING, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};

/// The content type of plain text.
pub const TEXT: &str = "text/plain; charset=utf-8";

/// Creates a body from a single buffer.
pub fn whole(body: impl Into<Bytes>) -> PlainBody {
    Box::pin(Full::new(body.into()).map_err(Into::into))
}

/// A response with status 200 and this content type.
pub fn page(kind: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// A plain text response that forbids content sniffing.
pub fn text(body: String) -> Response<Bytes> {
    let mut response = page(TEXT, body);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Like [`page`], but compressed with gzip if the headers of the request accept that.
pub fn packed(kind: &'static str, body: Bytes, request: &HeaderMap) -> Response<Bytes> {
    let Some(packed) = etch_rpc::packed_page(request, &body) else { return page(kind, body) };
    let mut response = page(kind, packed);
    response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response
}

/// An error response, like Go's `http.Error`.
pub fn error(status: StatusCode, message: &str) -> Response<Bytes> {
    let mut response = text(format!("{message}\n"));
    *response.status_mut() = status;
    response
}

/// The response to methods other than GET.
pub fn wrong_method() -> Response<Bytes> {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

/// The response for an unknown path.
pub fn not_found() -> Response<Bytes> {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// The response for an unknown path on a client port. Clients of etcd's v2 API print the text.
pub fn not_in_api(path: &str) -> Response<Bytes> {
    const NO_V2: &str =
        "404 page not found: this server has no v2 API; configure the client for the v3 API";
    match path == "/v2" || path.starts_with("/v2/") {
        true => error(StatusCode::NOT_FOUND, NO_V2),
        false => not_found(),
    }
}
