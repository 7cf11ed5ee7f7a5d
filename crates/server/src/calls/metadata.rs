//! The parts of a call's metadata that the server needs, parsed once for all calls of a connection
//! with the same headers.

use etch_rpc::{CallInfo, proxy_notice};
use http::{HeaderMap, HeaderValue};

/// The metadata that etcd's clients and gateways send.
pub struct Metadata {
    /// The API version that the client reports.
    pub version: Box<[u8]>,
    /// The token, if there is one.
    pub token: Option<Box<str>>,
    /// Whether the call must fail if there is no leader.
    pub requires_leader: bool,
    /// Whether the JSON gateway makes the call on behalf of a client.
    pub by_gateway: bool,
    /// Whether etch's gRPC proxy shares the stream among its clients.
    pub by_proxy: bool,
    /// Whether the call has [`proxy_notice::MAY_HANG_UP`].
    pub may_hang_up: bool,
    /// Whether a snapshot is to leave out damaged keys.
    pub skips_damaged: bool,
}

impl Metadata {
    /// The metadata of this call.
    pub fn of(call: &CallInfo) -> &Self {
        call.note(Self::read)
    }

    fn read(headers: &HeaderMap) -> Self {
        let value = |name: &str| headers.get(name).map(HeaderValue::as_bytes);
        let token = value("token").or_else(|| value("authorization")).map(|given| {
            let token = std::str::from_utf8(given).unwrap_or_default();
            token.trim_prefix("Bearer ").into()
        });
        Self {
            version: value("client-api-version").unwrap_or(b"unknown").into(),
            token,
            requires_leader: value("hasleader") == Some(b"true"),
            skips_damaged: value("etch-skip-damaged") == Some(b"true"),
            by_gateway: value("grpcgateway-accept").is_some(),
            may_hang_up: value(proxy_notice::MAY_HANG_UP).is_some(),
            by_proxy: value(proxy_notice::METADATA).is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    fn read(headers: &[(&'static str, &'static str)]) -> Metadata {
        let pairs = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        Metadata::read(&pairs.collect())
    }

    #[test]
    fn the_token_header_takes_precedence_over_authorization() {
        let tokens = [
            (vec![("token", "a.1")], Some("a.1")),
            (vec![("authorization", "a.1")], Some("a.1")),
            (vec![("authorization", "Bearer a.1")], Some("a.1")),
            (vec![("authorization", "b.2"), ("token", "a.1")], Some("a.1")),
            (vec![("token", "")], Some("")),
            (vec![], None),
        ];
        for (headers, want) in tokens {
            assert_eq!(read(&headers).token.as_deref(), want, "{headers:?}");
        }
    }

    #[test]
    fn the_api_version_and_hasleader_are_parsed() {
        let metadata = read(&[("client-api-version", "3.7"), ("hasleader", "true")]);
        assert_eq!((&metadata.version[..], metadata.requires_leader), (&b"3.7"[..], true));
        let metadata = read(&[("hasleader", "yes")]);
        assert_eq!((&metadata.version[..], metadata.requires_leader), (&b"unknown"[..], false));
    }
}
