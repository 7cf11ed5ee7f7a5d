//! The URLs of flags and members: `http`, `https`, `unix`, `unixs`. Errors have the texts of Go and
//! etcd.

use std::fmt;

use super::url_error::{SyntaxError, UrlError};

/// A listen, advertise or peer URL in a form that etcd accepts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    /// `http`, `https`, `unix` or `unixs`.
    pub scheme: String,
    /// `user:password@`, or empty.
    pub user: String,
    /// `host:port`; for a Unix socket the first part of its path, possibly empty.
    pub host: String,
    /// For a Unix socket the rest of its path; otherwise a query or fragment, which nothing reads.
    pub path: String,
}

impl Url {
    /// Parses one URL, ignoring surrounding whitespace.
    pub fn parse(text: &str) -> Result<Url, UrlError> {
        let text = text.trim();
        let url = split(text).map_err(|why| UrlError::Syntax(text.to_owned(), why))?;
        match url.scheme.as_str() {
            "http" | "https" => {
                if url.split_host().is_none() {
                    return Err(UrlError::NoHostPort(text.to_owned()));
                }
                if url.path.starts_with('/') {
                    return Err(UrlError::HasPath(text.to_owned()));
                }
            }
            "unix" | "unixs" => {}
            _ => return Err(UrlError::Scheme(text.to_owned())),
        }
        Ok(url)
    }

    /// Splits a URL into its parts without validating them. If there is no `scheme://`, the whole
    /// text becomes the host.
    pub fn unchecked(text: &str) -> Url {
        let (scheme, (user, host, path)) = match text.split_once("://") {
            Some((scheme, rest)) => (scheme.to_ascii_lowercase(), split_authority(rest)),
            None => (String::new(), ("", text, "")),
        };
        Url { scheme, user: user.into(), host: host.into(), path: path.into() }
    }

    /// Whether the scheme uses TLS.
    pub fn is_tls(&self) -> bool {
        matches!(self.scheme.as_str(), "https" | "unixs")
    }

    /// True for the address of a Unix socket.
    pub fn is_unix(&self) -> bool {
        matches!(self.scheme.as_str(), "unix" | "unixs")
    }

    /// The path of a Unix socket.
    pub fn socket_path(&self) -> String {
        format!("{}{}", self.host, self.path)
    }

    /// Host (without brackets) and port of a network address.
    pub fn split_host(&self) -> Option<(&str, &str)> {
        super::split_at_port(&self.host)
    }

    /// The port of a network address, if it is from 1 to 65535.
    pub fn port(&self) -> Option<u16> {
        self.split_host()?.1.parse().ok().filter(|port| *port > 0)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.is_empty() && !self.path.starts_with('/') {
            return write!(f, "{}:{}", self.scheme, self.path);
        }
        write!(f, "{}://{}{}{}", self.scheme, self.user, self.host, self.path)
    }
}

/// Splits a URL into scheme, host and path like Go's `url.Parse`, with its error texts.
pub(super) fn split(text: &str) -> Result<Url, SyntaxError> {
    if text.bytes().any(|b| b < 0x20 || b == 0x7f) {
        return Err(SyntaxError::ControlCharacter);
    }
    let (scheme, rest) = scheme(text)?;
    let is_socket = matches!(scheme.as_str(), "unix" | "unixs");
    // A fragment is not part of a socket's path.
    let rest = if is_socket { rest.split('#').next().unwrap_or_default() } else { rest };
    let url = |user: &str, host: &str, path: &str| Url {
        scheme: scheme.clone(),
        user: user.to_owned(),
        host: host.to_owned(),
        path: path.to_owned(),
    };
    let Some(after) = rest.strip_prefix("//") else {
        let first_segment = rest.split(['/', '#']).next().unwrap_or_default();
        if scheme.is_empty() && first_segment.contains(':') {
            return Err(SyntaxError::ColonInPath);
        }
        return Ok(url("", "", rest));
    };
    let (user, host, path) = split_authority(after);
    check_host(host, is_socket)?;
    Ok(url(user, host, path))
}

/// Splits the text after `//` into `user@`, `host:port` and the rest.
fn split_authority(text: &str) -> (&str, &str, &str) {
    let (host, path) = text.split_at(text.find(['/', '?', '#']).unwrap_or(text.len()));
    let (user, host) = host.split_at(host.rfind('@').map_or(0, |at| at + 1));
    (user, host, path)
}

fn scheme(text: &str) -> Result<(String, &str), SyntaxError> {
    for (at, c) in text.char_indices() {
        match c {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if at > 0 => {}
            ':' if at == 0 => return Err(SyntaxError::NoScheme),
            ':' => return Ok((text[..at].to_ascii_lowercase(), &text[at + 1..])),
            _ => break,
        }
    }
    Ok((String::new(), text))
}

fn check_host(host: &str, is_socket: bool) -> Result<(), SyntaxError> {
    let is_malformed_ipv6 = |ip: &str| ip.contains(':') && super::parse_ip(ip).is_none();
    let port = match host.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            // Current Go accepts only an IPv6 address in brackets. We accept other hosts too, as
            // older Go versions do, because configuration templates put brackets around any host.
            Some((ip, _)) if ip.is_empty() || is_malformed_ipv6(ip) => {
                return Err(SyntaxError::Ip(ip.to_owned()));
            }
            Some((_, port)) => port,
            None => return Err(SyntaxError::UnclosedBracket),
        },
        None if is_socket => host.rfind(':').map_or("", |at| &host[at..]),
        None => host.find(':').map_or("", |at| &host[at..]),
    };
    // In a host name, only non-ASCII bytes may be percent-encoded. Within brackets, `%` starts an
    // IPv6 zone.
    if let Some(at) = host.find('%').filter(|_| !host.starts_with('[')) {
        let escape = host.get(at..at + 3).unwrap_or(&host[at..]);
        let byte = escape.get(1..).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        if byte.is_none_or(|byte| byte.is_ascii()) {
            return Err(SyntaxError::Escape(escape.to_owned()));
        }
    }
    let is_numeric = |digits: &str| digits.bytes().all(|b| b.is_ascii_digit());
    if !port.is_empty() && !port.strip_prefix(':').is_some_and(is_numeric) {
        return Err(SyntaxError::Port(port.to_owned()));
    }
    match host.chars().find(|c| " <>\"\\^`{|}".contains(*c)) {
        Some(c) => Err(SyntaxError::HostCharacter(c.to_string())),
        None => Ok(()),
    }
}

/// Masks the password in an endpoint's `user:password@`, for log and error messages. This works
/// even if the password is not percent-encoded.
pub fn without_password(text: &str) -> String {
    let start = text.find("://").map_or(0, |at| at + 3);
    match (text[start..].find(':').map(|at| start + at), text.rfind('@')) {
        (Some(colon), Some(at)) if colon < at => format!("{}xxxxx{}", &text[..=colon], &text[at..]),
        _ => text.to_owned(),
    }
}

/// Parses a comma-separated list of URLs and sorts it.
pub fn parse_list(text: &str) -> Result<Vec<Url>, UrlError> {
    parse_all(text.split(','))
}

/// Parses and sorts a list of peer URLs. Fails if the list is empty.
pub fn parse_peer_urls<S: AsRef<str>>(texts: &[S]) -> Result<Vec<String>, UrlError> {
    if texts.is_empty() {
        return Err(UrlError::EmptyList);
    }
    let urls = parse_all(texts.iter().map(AsRef::as_ref))?;
    Ok(urls.iter().map(Url::to_string).collect())
}

fn parse_all<'a>(texts: impl Iterator<Item = &'a str>) -> Result<Vec<Url>, UrlError> {
    let mut urls = texts.map(Url::parse).collect::<Result<Vec<Url>, UrlError>>()?;
    urls.sort_by_cached_key(Url::to_string);
    Ok(urls)
}

/// The URLs, separated by commas.
pub fn join(urls: &[Url]) -> String {
    strings(urls).join(",")
}

/// Formats each URL as a string.
pub fn strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// Checks that the URLs to listen on have an IP address or `localhost`. Unlike in etcd, the address may have a zone.
pub fn check_bind(urls: &[Url]) -> Result<(), UrlError> {
    for url in urls.iter().filter(|url| !url.is_unix()) {
        let host = url.split_host().map_or("", |(host, _)| host);
        if host != "localhost" && super::parse_ip(host).is_none() {
            return Err(UrlError::NotBindable(url.to_string()));
        }
    }
    Ok(())
}

/// Checks that the URLs to advertise have a host.
pub fn check_host_given(urls: &[Url]) -> Result<(), UrlError> {
    match urls.iter().find(|url| !url.is_unix() && url.host.starts_with(':')) {
        Some(url) => Err(UrlError::EmptyHost(url.to_string())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_taken_apart() {
        for (text, host, path) in [
            ("http://10.1.1.1:80", "10.1.1.1:80", ""),
            ("https://localhost:2", "localhost:2", ""),
            ("http://:80", ":80", ""),
            (" http://[::1]:80 ", "[::1]:80", ""),
            ("unix://tmp/etcd.sock", "tmp", "/etcd.sock"),
            ("unix:///tmp/127.27.84.4:23432", "", "/tmp/127.27.84.4:23432"),
            ("unix://127.0.0.5:1456", "127.0.0.5:1456", ""),
            ("unix:socket", "", "socket"),
            ("http://user:pass@10.1.1.1:80", "10.1.1.1:80", ""),
            ("http://10.1.1.1:80?a=b", "10.1.1.1:80", "?a=b"),
            ("http://10.1.1.1:80#x", "10.1.1.1:80", "#x"),
        ] {
            let url = Url::parse(text).expect(text);
            assert_eq!((url.host.as_str(), url.path.as_str()), (host, path), "{text}");
            assert_eq!(url.to_string(), text.trim());
        }
        let v6 = Url::parse("http://[::1]:80").expect("a URL");
        assert_eq!(v6.split_host(), Some(("::1", "80")));
    }

    #[test]
    fn errors_have_gos_texts() {
        for (text, error) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("mailto:x", "URL scheme must be http, https, unix, or unixs: mailto:x"),
            ("localhost:2379", "URL scheme must be http, https, unix, or unixs: localhost:2379"),
            (":2379", "parse \":2379\": missing protocol scheme"),
            (
                "127.0.0.1:foo",
                "parse \"127.0.0.1:foo\": first path segment in URL cannot contain colon",
            ),
            ("http://1.2.3.4", "URL address does not have the form \"host:port\": http://1.2.3.4"),
            ("http://1.2.3.4:1/x", "URL must not contain a path: http://1.2.3.4:1/x"),
            ("http://[::1", "parse \"http://[::1\": missing ']' in host"),
            ("http://a%20b:1", "parse \"http://a%20b:1\": invalid URL escape \"%20\""),
            ("http://a:b:c", "parse \"http://a:b:c\": invalid port \":b:c\" after host"),
            ("file://foo/bar", "URL scheme must be http, https, unix, or unixs: file://foo/bar"),
            ("234#$", "URL scheme must be http, https, unix, or unixs: 234#$"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
        ] {
            assert_eq!(Url::parse(text).expect_err(text).to_string(), error);
        }
    }

    #[test]
    fn lists_are_sorted() {
        let list = parse_list("http://localhost:5,http://localhost:3").expect("two URLs");
        assert_eq!(join(&list), "http://localhost:3,http://localhost:5");
        assert!(parse_peer_urls::<&str>(&[]).is_err());
    }

    #[test]
    fn listening_needs_an_ip_and_advertising_a_host() {
        let list = |text| parse_list(text).expect(text);
        assert_eq!(check_bind(&list("http://localhost:1,http://[::]:2,unix://foo.bar:1")), Ok(()));
        assert_eq!(
            check_bind(&list("http://foo.bar:1")).expect_err("a name").to_string(),
            "expected IP in URL for binding (http://foo.bar:1)"
        );
        assert_eq!(
            check_host_given(&list("http://:1")).expect_err("no host").to_string(),
            "unexpected empty host (http://:1)"
        );
    }
}
