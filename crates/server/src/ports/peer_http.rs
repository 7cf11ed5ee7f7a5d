//! HTTP helpers that the handlers of the peer port share.

use bytes::Bytes;
use etch_member::cluster::routes::{LEASES, RENEWALS_PER_BATCH_MAX};
use etch_rpc::PlainBody;
use http::header::{ACCEPT_LANGUAGE, ALLOW, ORIGIN, USER_AGENT};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};

use crate::http::error;

/// The maximum size of a request body.
const BODY_MAX: usize = 64 << 10;
const _: () = assert!(RENEWALS_PER_BATCH_MAX * size_of::<i64>() <= BODY_MAX);

/// Refuses the request of a web page, which could otherwise act as a member or as the operator. After
/// DNS rebinding, a page can read raft's streams with a `GET` that has no `Origin`. Some browsers let
/// a page replace `User-Agent`, but they still send `Accept-Language`.
pub(super) fn refuse_web_page(head: &Parts) -> Option<Response<Bytes>> {
    let headers = &head.headers;
    let is_browser = headers.contains_key(ORIGIN)
        || headers.contains_key(ACCEPT_LANGUAGE)
        || headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    is_browser.then(|| error(StatusCode::FORBIDDEN, "the peer port serves no web pages"))
}

/// Returns the response with status 405. As in etcd, the paths of leases get no `Allow` header.
pub(super) fn wrong_method(path: &str, right: &Method) -> Response<Bytes> {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    if !path.starts_with(LEASES)
        && let Ok(right) = HeaderValue::from_str(right.as_str())
    {
        response.headers_mut().insert(ALLOW, right);
    }
    response
}

/// Reads a whole request body of at most [`BODY_MAX`] bytes.
pub(super) async fn read_body(body: PlainBody) -> Result<Bytes, StatusCode> {
    match Limited::new(body, BODY_MAX).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(StatusCode::PAYLOAD_TOO_LARGE),
        Err(_) => Err(StatusCode::BAD_REQUEST),
    }
}
