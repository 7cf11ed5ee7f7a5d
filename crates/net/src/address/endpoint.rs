//! Parses client endpoints and peer URLs into the socket address, TLS server name and HTTP
//! authority that a connection needs.

use std::fmt;
use std::path::PathBuf;

use super::url_error::UrlError;
use super::urls::{self, Url};

/// The socket to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A host name or IP address, and a port.
    Tcp(String, u16),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// A parsed client endpoint or peer URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The address as it is shown in log and error messages.
    pub text: String,
    /// The TCP address or Unix socket to connect to.
    pub target: Target,
    /// Whether connections use TLS.
    pub tls: bool,
    /// The name that the server's certificate must have.
    pub host: String,
    /// The `Host` or `:authority` of requests.
    pub authority: String,
}

impl Address {
    /// Parses a client endpoint. If the scheme is `unix` or missing, `has_tls` decides whether
    /// connections use TLS.
    pub fn of_endpoint(text: &str, has_tls: bool) -> Result<Self, &'static str> {
        if let Some(address) = Self::unix(text, has_tls) {
            return address;
        }
        let mut url = Url::unchecked(text);
        if !matches!(url.scheme.as_str(), "" | "http" | "https") {
            return Err("the scheme must be http, https, unix or unixs");
        }
        if !url.user.is_empty() || url.host.contains('@') {
            return Err("a user does not belong into an endpoint");
        }
        if url.host.rfind(':') == Some(0) {
            url.host.insert_str(0, "localhost");
        }
        let tls = if url.scheme.is_empty() { has_tls } else { url.is_tls() };
        Self::tcp(text.to_owned(), &url.host, tls)
    }

    /// Parses the URL of a member or another HTTP server. The port defaults to that of the scheme.
    pub fn of_url(text: &str) -> Result<Self, UrlError> {
        let invalid = |why| UrlError::NotConnectable(text.to_owned(), why);
        if let Some(address) = Self::unix(text, false) {
            return address.map_err(invalid);
        }
        let url = urls::split(text).map_err(|why| UrlError::AddressSyntax(text.to_owned(), why))?;
        if !matches!(url.scheme.as_str(), "http" | "https") {
            return Err(invalid("a peer URL is http, https, unix or unixs"));
        }
        if url.path.trim_end_matches('/').starts_with('/') {
            return Err(invalid("a peer URL is a scheme, a host and a port"));
        }
        let with_port = match url.split_host() {
            Some(_) => url.host.clone(),
            None => format!("{}:{}", url.host, if url.is_tls() { 443 } else { 80 }),
        };
        let address = Self::tcp(format!("{}://{}", url.scheme, url.host), &with_port, url.is_tls());
        Ok(Self { authority: url.host, ..address.map_err(invalid)? })
    }

    /// Parses a `unix` or `unixs` address. Returns `None` for any other scheme.
    fn unix(text: &str, has_tls: bool) -> Option<Result<Self, &'static str>> {
        let (scheme, rest) = text.split_once(':')?;
        let tls = match scheme.to_ascii_lowercase().as_str() {
            "unix" => has_tls,
            "unixs" => true,
            _ => return None,
        };
        let path = rest.trim_prefix("//");
        // The TLS server name is the socket's file name, without the `:port` suffix that some tools
        // require.
        let host = path.rsplit('/').next()?.split(':').next()?.to_owned();
        let target = Target::Unix(path.into());
        let authority = "localhost".into();
        let address = Self { text: text.into(), target, tls, host, authority };
        Some(if path.is_empty() { Err("no path") } else { Ok(address) })
    }

    fn tcp(text: String, authority: &str, tls: bool) -> Result<Self, &'static str> {
        let Some((host, port)) = super::split_at_port(authority) else {
            let has_port = authority.contains(':') && !authority.ends_with(']');
            return Err(if has_port { "an IPv6 address must be in brackets" } else { "no port" });
        };
        let port = port.parse().map_err(|_| "the port is no number up to 65535")?;
        if host.is_empty() {
            return Err("no host");
        }
        if host.bytes().any(|b| b.is_ascii_control() || b" /".contains(&b)) {
            return Err("the host has an invalid character");
        }
        let target = Target::Tcp(host.into(), port);
        Ok(Self { text, target, tls, host: host.into(), authority: authority.into() })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host, port) => f.write_str(&super::join_host_port(host, *port)),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(address: Option<Address>) -> String {
        let show = |a: Address| format!("{} {} {} {}", a.target, a.tls, a.host, a.authority);
        address.map(show).unwrap_or_default()
    }

    #[test]
    fn endpoints_and_urls_differ_only_in_their_defaults() {
        // Each row has the input, the result of `of_endpoint` with TLS, and the result of `of_url`.
        // An empty result means an error, and "=" means the same as for `of_endpoint`.
        for (text, endpoint, url) in [
            ("HTTP://h:1/", "h:1 false h h:1", "="),
            ("https://[::1]:1?a", "[::1]:1 true ::1 [::1]:1", "="),
            ("unixs:///run/h:1", "/run/h:1 true h localhost", "="),
            ("unixs://h:1", "h:1 true h localhost", "="),
            ("unix:a", "a true a localhost", "a false a localhost"),
            ("h:1", "h:1 true h h:1", ""),
            (":1", "localhost:1 true localhost localhost:1", ""),
            ("http://:1", "localhost:1 false localhost localhost:1", ""),
            ("http://h:1/path", "h:1 false h h:1", ""),
            ("http://u@h:1", "", "h:1 false h h:1"),
            ("https://h", "", "h:443 true h h"),
            ("http://[::1]", "", "[::1]:80 false ::1 [::1]"),
        ] {
            assert_eq!(shown(Address::of_endpoint(text, true).ok()), endpoint, "{text}");
            assert_eq!(shown(Address::of_url(text).ok()), url.replace('=', endpoint), "{text}");
        }
        assert!(Address::of_endpoint("h:1", false).is_ok_and(|address| !address.tls));
    }

    #[test]
    fn malformed_addresses_are_refused() {
        let hosts = ["", "h:", "h:x", "h:70000", "[]:1", "::1:1", "a b:1", "a\r\nx:1"];
        let urls = hosts.map(|host| format!("http://{host}"));
        for text in
            urls.iter().map(String::as_str).chain(hosts).chain(["h", "ftp://h:1", "unix://"])
        {
            assert!(Address::of_endpoint(text, false).is_err(), "{text:?}");
            assert!(Address::of_url(text).is_err(), "{text:?}");
        }
    }
}
