//! The headers that identify a member, their checks, and error responses.

use bytes::Bytes;
use etch_net::http_client::Content;
use http::header::{ALLOW, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use http::{Response, StatusCode};

use crate::PlainBody;
use crate::settings::Settings;

pub(crate) const FROM: HeaderName = HeaderName::from_static("x-server-from");
pub(crate) const VERSION: HeaderName = HeaderName::from_static("x-server-version");
pub(crate) const MIN_VERSION: HeaderName = HeaderName::from_static("x-min-cluster-version");
pub(crate) const CLUSTER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(crate) const PEER_URLS: HeaderName = HeaderName::from_static("x-peerurls");
pub(crate) const TO: HeaderName = HeaderName::from_static("x-raft-to");
/// In etch's requests and successful responses. It tells etch from etcd. Other releases look for this name.
const ETCH: HeaderName = HeaderName::from_static("x-etch-checks-terms");
/// In the requests and successful responses of a member that runs with `--avoid-leadership`.
pub(crate) const AVOIDS_LEADERSHIP: HeaderName =
    HeaderName::from_static("x-etch-avoids-leadership");

/// Error texts of the peer protocol. Peers match on these texts, so they must not change.
pub(crate) const INCOMPATIBLE: &str = "incompatible version";
pub(crate) const OTHER_CLUSTER: &str = "cluster ID mismatch";
pub(crate) const REMOVED: &str = "removed member";

/// The oldest etcd version that we accept from a peer. It is sent as `X-Min-Cluster-Version`.
const MINIMUM: &str = "3.0.0";

/// Builds the headers that identify this member in every request of the transport.
pub(crate) fn own(settings: &Settings) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut put = |name, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    };
    put(FROM, &format!("{:x}", settings.member));
    put(VERSION, &settings.version);
    put(MIN_VERSION, MINIMUM);
    put(CLUSTER, &format!("{:x}", settings.cluster));
    put(PEER_URLS, &settings.urls.join(","));
    announce(settings, &mut headers);
    headers
}

/// Adds etch's own headers to a request or a successful response.
pub(crate) fn announce(settings: &Settings, headers: &mut HeaderMap) {
    headers.insert(ETCH, HeaderValue::from_static("true"));
    if settings.avoids_leadership {
        headers.insert(AVOIDS_LEADERSHIP, HeaderValue::from_static("true"));
    }
}

/// Whether a request or a successful response is from etch.
pub(crate) fn is_from_etch(headers: &HeaderMap) -> bool {
    headers.contains_key(ETCH)
}

/// Whether a request is from etcd. It has Go's `User-Agent`, whereas no etch sends that header to a peer.
pub(crate) fn is_from_etcd(headers: &HeaderMap) -> bool {
    text(headers, USER_AGENT).starts_with("Go-http-client/")
}

/// Returns a header's value, or an empty string if the header is missing or not ASCII.
pub(crate) fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Parses a hexadecimal member or cluster ID.
pub(crate) fn id(text: &str) -> Option<u64> {
    let is_hex = text.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_hex.then(|| u64::from_str_radix(text, 16).ok())?
}

/// Whether a request's versions are compatible with ours, by major and minor.
pub(crate) fn is_compatible(headers: &HeaderMap, own: &str) -> bool {
    let of = |name| match text(headers, name) {
        // etcd before 2.1 sent no version headers.
        "" => Some((2, 0)),
        text => minor(text),
    };
    let (Some(theirs), Some(their_minimum)) = (of(VERSION), of(MIN_VERSION)) else { return false };
    Some(theirs) >= minor(MINIMUM) && Some(their_minimum) <= minor(own)
}

/// Major and minor of a semantic version.
fn minor(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.splitn(3, '.');
    let mut number = || parts.next()?.parse().ok();
    let minor = (number()?, number()?);
    parts
        .next()
        .is_some_and(|patch| patch.starts_with(|c: char| c.is_ascii_digit()))
        .then_some(minor)
}

/// A response without a body.
pub(crate) fn empty(status: StatusCode) -> Response<PlainBody> {
    with_body(status, None, Bytes::new())
}

/// Builds an error response with a plain text body.
pub(crate) fn refusal(status: StatusCode, text: &str) -> Response<PlainBody> {
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    let mut response = with_body(status, Some(kind), Bytes::from(format!("{text}\n")));
    let name = HeaderName::from_static("x-content-type-options");
    response.headers_mut().insert(name, HeaderValue::from_static("nosniff"));
    response
}

/// Builds a 405 response whose `Allow` header names the only allowed method.
pub(crate) fn wrong_method(allowed: &'static str) -> Response<PlainBody> {
    let mut response = refusal(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

/// A response in JSON.
pub(crate) fn json(status: StatusCode, text: String) -> Response<PlainBody> {
    let kind = HeaderValue::from_static("application/json");
    with_body(status, Some(kind), Bytes::from(text))
}

fn with_body(status: StatusCode, kind: Option<HeaderValue>, body: Bytes) -> Response<PlainBody> {
    let mut response = Response::new(Box::pin(Content::Whole(body)) as PlainBody);
    *response.status_mut() = status;
    if let Some(kind) = kind {
        response.headers_mut().insert(CONTENT_TYPE, kind);
    }
    response
}

/// Why a request to a peer has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    /// We were removed from the cluster.
    Removed,
    /// The peer's version is incompatible.
    Version,
    /// The peer belongs to another cluster, which has this ID.
    Cluster(String),
    /// Nothing listens at the peer's address.
    NoListener(String),
    /// Any other failure, with its error message.
    Other(String),
}

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Refused::Removed => {
                f.write_str("the member has been permanently removed from the cluster")
            }
            Refused::Version => f.write_str(INCOMPATIBLE),
            Refused::Cluster(_) => f.write_str(OTHER_CLUSTER),
            Refused::NoListener(why) | Refused::Other(why) => f.write_str(why),
        }
    }
}

/// Classifies a peer's error response. [`Refused::Removed`] also requires the matching text in the
/// body. The status alone could make a healthy member believe that it was removed, because etcd
/// also answers 403 to a message that is addressed to another member.
pub(crate) fn read_refusal(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Refused {
    let text = String::from_utf8_lossy(body);
    let text = text.trim_end();
    match status {
        StatusCode::GONE | StatusCode::FORBIDDEN if text.contains(REMOVED) => Refused::Removed,
        StatusCode::PRECONDITION_FAILED if text == INCOMPATIBLE => Refused::Version,
        StatusCode::PRECONDITION_FAILED if text == OTHER_CLUSTER => {
            Refused::Cluster(self::text(headers, CLUSTER).to_owned())
        }
        _ => Refused::Other(format!("unexpected http status {status}: {text}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions(version: &'static str, minimum: &'static str) -> HeaderMap {
        [(VERSION, version), (MIN_VERSION, minimum)]
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (name, HeaderValue::from_static(value)))
            .collect()
    }

    #[test]
    fn all_of_3_x_go_together() {
        for (version, minimum, good) in [
            ("3.5.33", "3.0.0", true),
            ("3.7.1", "3.0.0", true),
            ("4.0.0", "3.7.0", true),
            ("3.8.0-alpha.0", "3.0.0", true),
            ("4.0.0", "3.8.0", false),
            ("2.3.8", "2.2.0", false),
            ("", "", false),
            ("3.7", "3.0.0", false),
            ("v3.7.1", "3.0.0", false),
        ] {
            assert_eq!(is_compatible(&versions(version, minimum), "3.7.1"), good, "{version}");
        }
    }

    #[test]
    fn ids_are_hexadecimal() {
        assert_eq!(id("8e9e05c52164694d"), Some(0x8e9e_05c5_2164_694d));
        for text in ["", "+1", "x", "0x1", "18e9e05c52164694d"] {
            assert_eq!(id(text), None, "{text:?}");
        }
    }

    #[test]
    fn only_the_text_says_that_we_were_removed() {
        let read = |status, body: &str| read_refusal(status, &HeaderMap::new(), body.as_bytes());
        let removed = r#"{"message":"cannot process message from removed member"}"#;
        assert_eq!(read(StatusCode::FORBIDDEN, removed), Refused::Removed);
        assert_eq!(read(StatusCode::GONE, "removed member\n"), Refused::Removed);
        let mismatch = r#"{"message":"cannot process message to mismatch member"}"#;
        assert!(matches!(read(StatusCode::FORBIDDEN, mismatch), Refused::Other(_)));
        assert_eq!(
            read(StatusCode::PRECONDITION_FAILED, "incompatible version\n"),
            Refused::Version
        );
    }
}
