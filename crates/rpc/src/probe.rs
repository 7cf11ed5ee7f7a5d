//! The probes that gateways and proxies send to a member's client port. The gateway has no
//! certificates, so the member answers these exact bytes before any TLS handshake. Other servers see
//! an ordinary HTTP request.

use crate::stop::Checkers;

/// The request with which a load balancer asks whether the member is serving.
pub const REQUEST: &[u8] = b"GET /etch/serving HTTP/1.0\r\n\r\n";
/// The gateway's form of [`REQUEST`]. It is no sign of a load balancer: the gateway asks only when a client
/// arrives, and uses a stopping member if it has no other. Older members ignore the additional line.
pub const GATEWAY_REQUEST: &[u8] = b"GET /etch/serving HTTP/1.0\r\n\r\n\r\n";
/// The response of a member that can serve clients.
pub const SERVING: &[u8] = b"HTTP/1.0 200 Serving\r\n\r\n";
/// The response of a member that cannot serve clients.
pub const NOT_SERVING: &[u8] = b"HTTP/1.0 503 Not Serving\r\n\r\n";
/// The response to a [`Front`] if other fronts of its kind have recently announced its checkers.
pub const HAS_SIBLING: &[u8] = b"HTTP/1.0 200 Has Sibling\r\n\r\n";
/// The other response to a [`Front`].
pub const NO_SIBLING: &[u8] = b"HTTP/1.0 404 No Sibling\r\n\r\n";
/// The length of the longest request or response.
pub const BYTES_MAX: usize = 80;

/// The kind of a [`Front`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FrontKind {
    /// A TCP gateway.
    Gateway,
    /// A gRPC proxy.
    Proxy,
}

impl FrontKind {
    fn name(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Proxy => "proxy",
        }
    }
}

/// A gateway or proxy that announces itself, and asks for a *sibling*: another front of its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Front {
    /// The kind.
    pub kind: FrontKind,
    /// Tells the fronts at one IP address apart. A restart does not change the ID.
    pub id: u64,
    /// Whether the front is stopping, and so no longer counts as a sibling of other fronts.
    pub is_stopping: bool,
    /// The machines that check a running front, or the balancers that a stopping front asks about.
    /// Older fronts do not send this field.
    pub checkers: Option<Checkers>,
}

impl Front {
    /// Returns the front's request.
    pub fn request(self) -> String {
        let state = if self.is_stopping { "down" } else { "up" };
        let query =
            self.checkers.map(|checkers| format!("?{:08x}", checkers.0)).unwrap_or_default();
        format!(
            "GET /etch/siblings/{}/{state}/{:016x}{query} HTTP/1.0\r\n\r\n",
            self.kind.name(),
            self.id
        )
    }

    /// Returns the front whose request is exactly `bytes`.
    pub fn from_request(bytes: &[u8]) -> Option<Self> {
        let (path, _) = str::from_utf8(bytes).ok()?.rsplit_once(' ')?;
        let (path, checkers) = match path.split_once('?') {
            Some((path, query)) => (path, Some(Checkers(u32::from_str_radix(query, 16).ok()?))),
            None => (path, None),
        };
        let id = u64::from_str_radix(path.rsplit_once('/')?.1, 16).ok()?;
        let of_kind =
            |kind| [false, true].map(|is_stopping| Self { kind, id, is_stopping, checkers });
        let mut fronts = [FrontKind::Gateway, FrontKind::Proxy].into_iter().flat_map(of_kind);
        fronts.find(|front| front.request().as_bytes() == bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_request_names_a_front() {
        let older = b"GET /etch/siblings/gateway/down/ffffffffffffffff HTTP/1.0\r\n\r\n";
        let front =
            Front { kind: FrontKind::Gateway, id: u64::MAX, is_stopping: true, checkers: None };
        assert_eq!(Front::from_request(older), Some(front));
        let front = Front { checkers: Some(Checkers(5)), ..front };
        let request = front.request();
        assert!(request.len() <= BYTES_MAX);
        assert_eq!(Front::from_request(request.as_bytes()), Some(front));
        for other in [&request.as_bytes()[..request.len() - 1], REQUEST, b""] {
            assert_eq!(Front::from_request(other), None);
        }
    }
}
