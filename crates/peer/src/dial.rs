//! How connections to other members are made, and the URLs that say where they are. TLS comes with the owner's own
//! [`Dialer`]; here are plain TCP and Unix sockets. Not here: what is said on a connection.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use etch_net::DialOptions;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

/// A future that may move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A connection's bytes.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Makes connections. Offers no HTTP/2: a peer port speaks HTTP/1.1 alone.
pub trait Dialer: Send + Sync + 'static {
    /// Connects to where the URL says. The timeout is for the TCP connection alone: the lookup of the host and a TLS
    /// handshake have their own.
    fn dial<'a>(
        &'a self,
        url: &'a Url,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// How many connections a [`Client`](crate::Client) may have to one URL. Further requests wait for one of them.
    fn max_connections(&self) -> usize {
        256
    }
}

/// Connections without TLS.
#[derive(Clone, Copy, Debug, Default)]
pub struct Plain;

impl Plain {
    /// Opens the socket of a URL, whether or not TLS is to follow.
    pub async fn open(url: &Url, options: DialOptions) -> io::Result<Box<dyn Stream>> {
        if url.is_unix() {
            return Ok(Box::new(UnixStream::connect(url.socket_path()).await?));
        }
        Ok(Box::new(etch_net::dial(url.host(), url.port(), options).await?))
    }
}

impl Dialer for Plain {
    fn dial<'a>(
        &'a self,
        url: &'a Url,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            if url.is_secure() {
                let why = format!("{url}: this connection needs TLS");
                return Err(io::Error::new(io::ErrorKind::Unsupported, why));
            }
            Plain::open(url, DialOptions { local: None, timeout: Some(timeout) }).await
        })
    }
}

/// What a URL's connection is made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// TCP.
    Http,
    /// TLS over TCP.
    Https,
    /// A Unix socket.
    Unix,
    /// TLS over a Unix socket.
    Unixs,
}

/// A peer URL: a scheme and an address, without a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    scheme: Scheme,
    /// Host and port as they are written; a Unix socket's file.
    address: String,
}

impl Url {
    /// Reads a URL.
    pub fn parse(text: &str) -> Result<Url, String> {
        let (scheme, address) =
            text.split_once("://").ok_or_else(|| format!("{text:?} is not a URL"))?;
        let scheme = match scheme {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(format!("{text:?}: a peer URL is http, https, unix or unixs")),
        };
        let url = Url { scheme, address: address.to_owned() };
        if url.is_unix() {
            return if address.is_empty() {
                Err(format!("{text:?} has no address"))
            } else {
                Ok(url)
            };
        }
        let url = Url { scheme, address: address.trim_end_matches('/').to_owned() };
        let is_plain = |c: char| c.is_ascii_graphic() && !"/?#@\\\"<>".contains(c);
        if url.host().is_empty() || !url.address.chars().all(is_plain) || !url.has_good_port() {
            return Err(format!("{text:?}: a peer URL is a scheme, a host and a port"));
        }
        Ok(url)
    }

    /// The scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Whether connections are to be encrypted.
    pub fn is_secure(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    /// Whether it is a Unix socket.
    pub fn is_unix(&self) -> bool {
        matches!(self.scheme, Scheme::Unix | Scheme::Unixs)
    }

    /// The host, an IPv6 address without its brackets.
    pub fn host(&self) -> &str {
        let host = self.split().0;
        host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
    }

    /// The port, or the scheme's own.
    pub fn port(&self) -> u16 {
        let own = if self.is_secure() { 443 } else { 80 };
        self.split().1.and_then(|port| port.parse().ok()).unwrap_or(own)
    }

    /// The file of a Unix socket: all that follows the scheme.
    pub fn socket_path(&self) -> &str {
        &self.address
    }

    /// The value of a request's `Host` header.
    pub(crate) fn authority(&self) -> &str {
        if self.is_unix() && self.address.contains('/') { "localhost" } else { &self.address }
    }

    fn split(&self) -> (&str, Option<&str>) {
        match self.address.rsplit_once(':') {
            // The colon belongs to an IPv6 address without a port.
            Some((_, port)) if port.ends_with(']') => (&self.address, None),
            Some((host, port)) => (host, Some(port)),
            None => (&self.address, None),
        }
    }

    fn has_good_port(&self) -> bool {
        self.split().1.is_none_or(|port| {
            port.bytes().all(|digit| digit.is_ascii_digit()) && port.parse::<u16>().is_ok()
        })
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.scheme {
            Scheme::Http => "http",
            Scheme::Https => "https",
            Scheme::Unix => "unix",
            Scheme::Unixs => "unixs",
        };
        write!(f, "{scheme}://{}", self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_they_are_written() {
        for (text, host, port) in [
            ("http://10.0.0.1:2380", "10.0.0.1", 2380),
            ("https://a.example", "a.example", 443),
            ("http://[::1]:2380/", "::1", 2380),
            ("http://[::1]", "::1", 80),
        ] {
            let url = Url::parse(text).expect(text);
            assert_eq!((url.host(), url.port()), (host, port), "{text}");
        }
        assert_eq!(
            Url::parse("unix://localhost:2380").expect("good").socket_path(),
            "localhost:2380"
        );
        assert_eq!(Url::parse("unix:///run/p.sock").expect("good").socket_path(), "/run/p.sock");
    }

    #[test]
    fn what_is_no_peer_url_is_refused() {
        for text in [
            "",
            "a:2380",
            "ftp://a:1",
            "http://",
            "http://:2380",
            "http://a:b",
            "http://a:66000",
            "http://a:2380/path",
            "http://a b:1",
            "http://u@a:1",
            "http://a\r\nx:1",
            "unix://",
        ] {
            assert!(Url::parse(text).is_err(), "{text:?}");
        }
    }
}
