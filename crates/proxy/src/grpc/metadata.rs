//! The metadata with which the cluster is called: for one client, or for all clients with the same token.

use bytes::Bytes;
use etch_rpc::client::Metadata;
use etch_rpc::{CallInfo, auth_notice};
use http::{HeaderMap, HeaderValue};

use super::watch::Caller;

const USER_AGENT: (&str, &[u8]) = ("user-agent", b"etch-grpc-proxy");
/// Headers that belong to one hop.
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

/// What the proxy makes of a client's headers, once for all calls that have the same.
pub(super) struct Forwarded {
    pub(super) caller: Caller,
    pub(super) metadata: Metadata,
}

impl Forwarded {
    pub(super) fn of(call: &CallInfo) -> &Self {
        call.note(Self::new)
    }

    fn new(headers: &HeaderMap) -> Self {
        let value = |name| headers.get(name).map(HeaderValue::as_bytes);
        let token = value("token").or_else(|| value("authorization")).map(Bytes::copy_from_slice);
        let fields = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
        let fields = fields.filter(|(name, _)| !OWN.contains(name) && !name.starts_with("grpc-"));
        Self {
            caller: Caller { token, requires_leader: value("hasleader") == Some(b"true") },
            metadata: Metadata::new(fields.chain([USER_AGENT])),
        }
    }
}

/// For a stream that clients share.
pub(super) fn shared(caller: &Caller) -> Metadata {
    let token = caller
        .token
        .iter()
        .flat_map(|token| [("token", &token[..]), (auth_notice::METADATA, b"true")]);
    let leader = caller.requires_leader.then_some(("hasleader", &b"true"[..]));
    Metadata::new(token.chain(leader).chain([USER_AGENT]))
}

/// For the proxy's checks. With authentication they are refused, but a missing leader is reported first.
pub(super) fn for_checks() -> Metadata {
    shared(&Caller { token: None, requires_leader: true })
}
