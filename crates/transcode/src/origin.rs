//! Tells the requests of a foreign web page from other requests, and adds the CORS headers.
//!
//! CORS headers alone protect nothing: a browser sends a plain POST and opens a WebSocket without
//! asking the server. However, the browser adds the header `Origin` to both, so a server can refuse
//! them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    ORIGIN, UPGRADE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response, StatusCode};

/// The host that a request is for, with its port, as the client names it.
pub fn authority(request: &Parts) -> &str {
    match request.uri.authority() {
        Some(authority) => authority.as_str(),
        None => request.headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default(),
    }
}

/// The value of a `Host` header without its port, if it has one.
pub fn host_name(host: &str) -> &str {
    match host.strip_prefix('[') {
        Some(rest) => match rest.split_once("]:") {
            Some((name, port)) if !port.contains([':', '[', ']']) => name,
            _ => host,
        },
        None => match host.split_once(':') {
            Some((name, port)) if !port.contains([':', '[', ']']) => name,
            _ => host,
        },
    }
}

/// The host names that are known to be the server's own. Any other name may belong to a web site
/// that has pointed it at the server's address (DNS rebinding).
#[derive(Clone, Debug)]
pub struct Hosts {
    /// The names in lower case. `None` allows any name.
    names: Option<BTreeSet<String>>,
}

impl Hosts {
    /// Accepts any name.
    pub const ANY: Hosts = Hosts { names: None };

    /// Accepts these names, `localhost` and all IP addresses.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Hosts {
        let names = names.into_iter().chain(["localhost"]);
        Hosts { names: Some(names.map(str::to_ascii_lowercase).collect()) }
    }

    fn has(&self, host: &str) -> bool {
        let name = host_name(host).trim_start_matches('[').trim_end_matches(']');
        let Some(names) = &self.names else { return true };
        name.parse::<IpAddr>().is_ok() || names.contains(&name.to_ascii_lowercase())
    }
}

/// The result of checking a request's host and origin.
#[derive(Debug, PartialEq, Eq)]
pub enum Access {
    /// The request comes from a page of the server itself, or has no `Origin` header.
    Granted,
    /// The request's host name is not known to be the server's own.
    WrongHost,
    /// The request comes from another site's page.
    WrongOrigin,
}

/// Checks the headers `Host` and `Origin`. Over TLS the browser has checked the host name itself.
pub fn check_origin(head: &Parts, is_tls: bool, hosts: &Hosts) -> Access {
    let host = authority(head);
    if !is_tls && !hosts.has(host) {
        Access::WrongHost
    } else if !head.headers.contains_key(ORIGIN) || is_same_origin(head) || has_own_origin(head) {
        Access::Granted
    } else {
        Access::WrongOrigin
    }
}

/// Whether the header `Origin` names the host that the request is for.
fn has_own_origin(head: &Parts) -> bool {
    let origin =
        head.headers.get(ORIGIN).and_then(|origin| origin.to_str().ok()?.split_once("://"));
    origin.is_some_and(|(_, from)| from.eq_ignore_ascii_case(authority(head)))
}

/// Whether the browser says that the page has the origin of the requested URL, which holds even if a
/// reverse proxy has rewritten `Host`. No page can set this header. A browser sends it only to
/// `https://` and loopback URLs, which DNS rebinding cannot imitate.
fn is_same_origin(head: &Parts) -> bool {
    head.headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin")
}

/// Whether the request opens a WebSocket for a page with TLS. Such a page can only use `wss://`, so the
/// browser has checked the host name at a reverse proxy. Chromium sends no `Sec-Fetch-Site` for a WebSocket.
fn is_secure_socket(head: &Parts) -> bool {
    head.headers.contains_key(UPGRADE)
        && head.headers.get(ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https://"))
}

/// Whether no web site can own this host's name, because the public DNS does not have it. The
/// services of Compose and Kubernetes have such names.
fn is_private(host: &str) -> bool {
    let name = host_name(host).trim_end_matches('.').to_ascii_lowercase();
    name.rsplit_once('.').is_none_or(|(_, top)| matches!(top, "local" | "internal" | "svc"))
}

/// Whether a request comes from a page that is neither the server's own nor allowed by `cors`, the
/// value of `--cors`. Some WebSocket libraries send the server's own address as the origin.
pub fn is_foreign(head: &Parts, is_tls: bool, hosts: &Hosts, cors: &BTreeSet<String>) -> bool {
    let host = authority(head);
    let is_own = || {
        let has_own_host = is_tls || hosts.has(host) || is_private(host) || is_secure_socket(head);
        is_same_origin(head) || (has_own_origin(head) && has_own_host)
    };
    head.headers
        .get(ORIGIN)
        .is_some_and(|origin| !cors.contains("*") && !is_listed(cors, origin) && !is_own())
}

/// The response to a [foreign](is_foreign) request while authentication is off.
pub fn refusal() -> Response<Bytes> {
    let why = "web pages of other sites may not use the API while authentication is off: \
               add the page's origin to --cors";
    crate::page::error(StatusCode::FORBIDDEN, why)
}

/// Whether `cors` names this origin. A member's `--cors` needs a port, but a browser leaves out the
/// ports 80 and 443.
fn is_listed(cors: &BTreeSet<String>, origin: &HeaderValue) -> bool {
    origin.to_str().is_ok_and(|origin| {
        let port = if origin.starts_with("https:") { 443 } else { 80 };
        cors.contains(origin) || cors.contains(&format!("{origin}:{port}"))
    })
}

/// Adds the CORS headers to a response if `cors`, the value of `--cors`, covers the origin of the
/// request. As in etcd, an empty set covers any origin, and so does `*`.
pub fn allow_origin(cors: &BTreeSet<String>, request: &Parts, headers: &mut HeaderMap) {
    let origin = if cors.is_empty() || cors.contains("*") {
        Some(HeaderValue::from_static("*"))
    } else {
        request.headers.get(ORIGIN).filter(|origin| is_listed(cors, origin)).cloned()
    };
    let Some(origin) = origin else { return };
    let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
    let names = HeaderValue::from_static("accept, content-type, authorization");
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_gos() {
        for (host, name) in [
            ("localhost", "localhost"),
            ("localhost.:2379", "localhost."),
            ("127.0.0.1:2379", "127.0.0.1"),
            ("[::1]:2379", "::1"),
            ("localhost:::::", "localhost:::::"),
            ("", ""),
        ] {
            assert_eq!(host_name(host), name);
        }
    }
}
