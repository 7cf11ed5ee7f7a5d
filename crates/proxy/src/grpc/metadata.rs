//! The metadata with which the cluster is called: for one client, or for all clients with the same token.

use bytes::Bytes;
use etch_rpc::client::Metadata;
use etch_rpc::{CallInfo, Code, Status, proxy_notice};
use http::{HeaderMap, HeaderValue};

use super::watch::Caller;

const USER_AGENT: (&str, &[u8]) = ("user-agent", b"etch-grpc-proxy");
/// The maximum size of a call's metadata, as HTTP/2 counts it. Much larger metadata makes a member
/// close the connection, which other clients share.
const BYTES_MAX: usize = 64 << 10;
const FIELD_OVERHEAD: usize = 32;
/// Hop-by-hop headers.
const OWN: [&str; 10] = [
    "content-type",
    "te",
    "user-agent",
    "host",
    "content-length",
    "connection",
    "keep-alive",
    "proxy-connection",
    "transfer-encoding",
    "upgrade",
];

/// The upstream metadata for a client's headers, cached for calls with the same headers.
pub(super) struct Forwarded {
    pub(super) caller: Caller,
    pub(super) metadata: Metadata,
    bytes: usize,
}

impl Forwarded {
    pub(super) fn of(call: &CallInfo) -> &Self {
        call.note(Self::new)
    }

    /// Rejects metadata above `BYTES_MAX`. Only calls through the JSON gateway can have that much.
    pub(super) fn check(&self) -> Result<&Self, Status> {
        if self.bytes > BYTES_MAX {
            return Err(Status::new(
                Code::ResourceExhausted,
                "the request's metadata is too large",
            ));
        }
        Ok(self)
    }

    fn new(headers: &HeaderMap) -> Self {
        let value = |name| headers.get(name).map(HeaderValue::as_bytes);
        let token = value("token").or_else(|| value("authorization")).map(Bytes::copy_from_slice);
        Self {
            bytes: headers
                .iter()
                .map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD)
                .sum(),
            caller: Caller { token, requires_leader: value("hasleader") == Some(b"true") },
            metadata: Metadata::new(passed_on(headers)),
        }
    }
}

/// Returns the fields that the cluster gets for a client's headers.
fn passed_on(headers: &HeaderMap) -> impl Iterator<Item = (&str, &[u8])> {
    let fields = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
    fields.filter(|(name, _)| !OWN.contains(name) && !name.starts_with("grpc-")).chain([USER_AGENT])
}

/// Returns the metadata for a JSON client's write, which must not wait on a member for a leader.
pub(super) fn for_json_write(headers: &HeaderMap) -> Metadata {
    let marks = ["hasleader", proxy_notice::MAY_HANG_UP].map(|name| (name, &b"true"[..]));
    Metadata::new(marks.into_iter().chain(passed_on(headers)))
}

/// Returns the metadata for an upstream stream that clients with the same token share.
pub(super) fn shared(caller: &Caller) -> Metadata {
    let token = caller.token.iter().map(|token| ("token", &token[..]));
    let leader = caller.requires_leader.then_some(("hasleader", &b"true"[..]));
    Metadata::new(token.chain(leader).chain([(proxy_notice::METADATA, &b"true"[..]), USER_AGENT]))
}

/// Returns the metadata of a JSON call without a token. The proxy's certificate identifies no user
/// in such a call.
pub(super) fn anonymous_json() -> Metadata {
    Metadata::new([("grpcgateway-accept", &b"*/*"[..]), USER_AGENT])
}

/// Returns the metadata for the proxy's health checks, which has no token. With authentication
/// enabled a member denies these calls, but it reports a missing leader first.
pub(super) fn for_checks() -> Metadata {
    shared(&Caller { token: None, requires_leader: true })
}
