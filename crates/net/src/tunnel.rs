//! `HTTPS_PROXY` and `NO_PROXY` as grpc-go reads them, and the HTTP CONNECT tunnel through such a
//! proxy.

use std::io;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::BoxFuture;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::address::{join_host_port, parse_ip, split_host_port};
use crate::dial::{DialOptions, dial};
use crate::{Error, Network};

/// grpc-go's port for a proxy that is given without one.
const DEFAULT_PORT: u16 = 443;
/// The maximum total size of the headers in a proxy's response to CONNECT.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// Connects to an endpoint as gRPC clients do: through `HTTPS_PROXY` if that applies to the host,
/// and otherwise directly. The proxy is used whether or not the endpoint uses TLS. The caller must
/// apply a timeout.
pub(crate) fn dial_as_client(host: &str, port: u16) -> BoxFuture<'_, Result<TcpStream, Error>> {
    Box::pin(async move {
        // A variable that is not UTF-8 must not count as unset, which would change the route.
        let variable = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned());
        match Proxy::choose(host, port, variable)? {
            Some(proxy) => {
                let address = join_host_port(&proxy.host, proxy.port);
                proxy
                    .tunnel(host, port)
                    .await
                    .map_err(|error| error.via(format_args!("proxy {address}")))
            }
            None => dial(host, port, DialOptions::default()).await,
        }
    })
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Proxy {
    host: String,
    port: u16,
    /// `user:password` in base64.
    credentials: Option<String>,
}

impl Proxy {
    /// Returns the proxy that `HTTPS_PROXY` sets for an endpoint, or `None` if the variable is unset, the host is
    /// local, or `NO_PROXY` matches. `env` looks up environment variables.
    pub(crate) fn choose(
        host: &str,
        port: u16,
        env: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Proxy>, Error> {
        let first =
            |names: [&str; 2]| names.into_iter().filter_map(&env).find(|value| !value.is_empty());
        let Some(url) = first(["HTTPS_PROXY", "https_proxy"]) else { return Ok(None) };
        let host = host.to_ascii_lowercase();
        let is_local = host == "localhost"
            || parse_ip(&host)
                .is_some_and(|ip| ip.to_canonical().is_loopback() || ip.is_unspecified());
        let exempt = first(["NO_PROXY", "no_proxy"]).unwrap_or_default().to_ascii_lowercase();
        if is_local || exempt.split(',').any(|entry| is_exempt(entry.trim(), &host, port)) {
            return Ok(None);
        }
        // The error message omits the variable's value, which may contain a password.
        let invalid =
            || Error::other("HTTPS_PROXY must have the form http://[user:password@]host:port");
        Proxy::parse(url.trim()).map(Some).ok_or_else(invalid)
    }

    /// Parses a proxy URL. As in grpc-go, the connection to the proxy uses plain HTTP even if the
    /// scheme is `https`.
    fn parse(url: &str) -> Option<Proxy> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        if !["http", "https"].contains(&scheme.to_ascii_lowercase().as_str()) {
            return None;
        }
        let (user, rest) =
            rest.rsplit_once('@').map_or((None, rest), |(user, rest)| (Some(user), rest));
        let address = rest.split(['/', '?', '#']).next()?;
        let with_port = format!("{address}:{DEFAULT_PORT}");
        let (host, port) = split_host_port(address).or_else(|| split_host_port(&with_port))?;
        let credentials = user.map(|user| {
            let pair = if user.contains(':') { user.to_owned() } else { format!("{user}:") };
            BASE64_STANDARD.encode(percent_decode_str(&pair).collect::<Vec<u8>>())
        });
        (!host.is_empty()).then(|| Proxy { host: host.to_owned(), port, credentials })
    }

    /// Opens a tunnel to `host` with HTTP CONNECT. The proxy resolves the host name, which this
    /// machine may be unable to resolve.
    async fn tunnel(&self, host: &str, port: u16) -> Result<TcpStream, Error> {
        let stream = dial(&self.host, self.port, DialOptions::default()).await?;
        self.handshake(stream, host, port).await
    }

    /// Sends the CONNECT request on a connection to the proxy, and checks the response.
    pub(crate) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut stream: S,
        host: &str,
        port: u16,
    ) -> Result<S, Error> {
        let target = join_host_port(host, port);
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        if let Some(credentials) = &self.credentials {
            request += &format!("Proxy-Authorization: Basic {credentials}\r\n");
        }
        request += "\r\n";
        let call = format!("CONNECT {target}");
        let header =
            exchange(&mut stream, &request).await.map_err(|error| Error::os(&call, &error))?;
        match header.lines().next().and_then(|line| line.strip_prefix("HTTP/1.")?.split_once(' ')) {
            Some((_, status)) if status.split(' ').next() == Some("200") => Ok(stream),
            Some((_, status)) => Err(Error::other(status.escape_debug().to_string()).within(call)),
            None => Err(Error::other("the response is not HTTP").within(call)),
        }
    }
}

/// Sends a request and reads the header of the response.
async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &str,
) -> io::Result<String> {
    stream.write_all(request.as_bytes()).await?;
    let mut header = Vec::new();
    // Read one byte at a time, because the bytes after the headers belong to the tunneled
    // connection.
    while !header.ends_with(b"\n\r\n") && !header.ends_with(b"\n\n") {
        if header.len() == MAX_HEADER_BYTES {
            return Err(io::Error::other("the response's header is too long"));
        }
        header.push(stream.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&header).into_owned())
}

/// Whether an entry of `NO_PROXY` matches. Entry and host are in lower case.
fn is_exempt(entry: &str, host: &str, port: u16) -> bool {
    let ip = parse_ip(host).map(|ip| ip.to_canonical());
    if entry == "*" {
        return true;
    }
    if let Some(network) = Network::parse(entry) {
        return ip.and_then(|ip| Network::containing(ip, network.prefix_len())) == Some(network);
    }
    let (pattern, only_port) = split_host_port(entry).unwrap_or((entry, port));
    if pattern.is_empty() || only_port != port {
        return false;
    }
    if ip.is_some() {
        return parse_ip(pattern).map(|ip| ip.to_canonical()) == ip;
    }
    match pattern.strip_prefix("*.").or_else(|| pattern.strip_prefix('.')) {
        Some(domain) => host.ends_with(&format!(".{domain}")),
        None => host == pattern || host.ends_with(&format!(".{pattern}")),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    fn choose(host: &str, env: &[(&str, &str)]) -> Result<Option<Proxy>, Error> {
        let get = |name: &str| {
            env.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        };
        Proxy::choose(host, 2379, get)
    }

    #[test]
    fn no_proxy_has_gos_rules() {
        for (exempt, direct, proxied) in [
            ("", "localhost 127.0.0.9 ::1 0.0.0.0", "a.test 10.0.0.1"),
            ("*", "a.test 10.0.0.1", ""),
            ("x, A.test ,", "a.test b.A.TEST", "ba.test"),
            (".a.test,*.b.test", "x.a.test x.b.test", "a.test b.test"),
            ("a.test:2379,b.test:1", "a.test", "b.test"),
            ("10.0.0.0/8,fd00::/8", "10.1.2.3 fd00::1", "11.0.0.1 a.test"),
            ("10.0.0.1,fd00::1,[fd00::2]:2379,0.3", "10.0.0.1 fd00::1 fd00::2", "10.0.0.3"),
        ] {
            let is_direct =
                |host| choose(host, &[("https_proxy", "p:1"), ("no_proxy", exempt)]) == Ok(None);
            assert!(direct.split_whitespace().all(is_direct), "{exempt}");
            assert!(!proxied.split_whitespace().any(is_direct), "{exempt}");
        }
        assert_eq!(choose("a.test", &[("HTTP_PROXY", "p:1"), ("HTTPS_PROXY", "")]), Ok(None));
    }

    #[test]
    fn the_url_has_host_port_and_credentials() {
        for (url, host, port, pair) in [
            ("p:1", "p", 1, None),
            ("http://[fd00::1]", "fd00::1", 443, None),
            ("HTTP://ann:p%40ss@p:1/", "p", 1, Some("ann:p@ss")),
            ("ann@p:1", "p", 1, Some("ann:")),
        ] {
            let proxy = Proxy {
                host: host.to_owned(),
                port,
                credentials: pair.map(|p| BASE64_STANDARD.encode(p)),
            };
            assert_eq!(
                choose("a.test", &[("HTTPS_PROXY", url), ("https_proxy", "q:2")]),
                Ok(Some(proxy))
            );
        }
        for url in ["socks5://ann:secret@p:1", "http://", "p:x"] {
            let error = choose("a.test", &[("HTTPS_PROXY", url)]).expect_err(url).to_string();
            assert!(error.starts_with("HTTPS_PROXY") && !error.contains("secret"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_tunnel_begins_right_after_the_header() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let proxy =
            Proxy::parse(&listener.local_addr().expect("bound").to_string()).expect("a proxy");
        for (response, want) in [
            ("HTTP/1.0 200 OK\r\nVia: x\r\n\r\nfirst", "first"),
            ("HTTP/1.1 403 Forbidden\r\n\r\n", "CONNECT a.test:1: 403 Forbidden"),
            ("SSH-2.0\n\n", "CONNECT a.test:1: the response is not HTTP"),
            (&"x".repeat(MAX_HEADER_BYTES), "CONNECT a.test:1: the response's header is too long"),
        ] {
            let serve = async {
                let (mut stream, _) = listener.accept().await.expect("a client");
                let request = exchange(&mut stream, response).await.expect("a request");
                assert_eq!(request, "CONNECT a.test:1 HTTP/1.1\r\nHost: a.test:1\r\n\r\n");
            };
            let mut got = String::new();
            match tokio::join!(proxy.tunnel("a.test", 1), serve).0 {
                Ok(mut stream) => drop(stream.read_to_string(&mut got).await),
                Err(error) => got = error.to_string(),
            }
            assert_eq!(got, want);
        }
    }
}
