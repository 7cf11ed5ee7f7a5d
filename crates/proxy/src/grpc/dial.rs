//! Addresses of endpoints, and sockets to them: TCP or Unix, with or without TLS. Not here: HTTP/2 (`upstream`).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etch_client::Tls;
use etch_host::log_warn;
use etch_host::logging::Logger;
use etch_tls::LastGood;
use http::uri::Authority;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

use crate::sockets;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

/// Where an endpoint is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// `host:port`, or the path of a Unix socket.
    pub(super) place: String,
    pub(super) is_unix: bool,
    pub(super) tls: bool,
}

/// The path in `unix:path`, `unix://path` and the same with `unixs`.
pub(super) fn unix_path(url: &str) -> Option<&str> {
    let rest = url.strip_prefix("unix:").or_else(|| url.strip_prefix("unixs:"))?;
    // `unix:2379` is a host of that name.
    Some(rest.strip_prefix("//").unwrap_or(rest))
        .filter(|path| !path.is_empty() && rest.parse::<u16>().is_err())
}

impl Address {
    /// An endpoint as a command line or a member list has it. Without a scheme it has TLS if there are certificates.
    pub(super) fn parse(endpoint: &str, has_tls: bool) -> Result<Self, String> {
        if let Some(path) = unix_path(endpoint) {
            let tls = has_tls || endpoint.starts_with("unixs");
            return Ok(Self { place: path.to_owned(), is_unix: true, tls });
        }
        let (scheme, rest) = endpoint.split_once("://").unwrap_or(("", endpoint));
        let tls = match scheme {
            "" => has_tls,
            "http" => false,
            "https" => true,
            other => return Err(format!("unsupported scheme {other} in endpoint {endpoint}")),
        };
        let place = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let has_host = etch_net::split_host_port(place).is_some_and(|(host, _)| !host.is_empty());
        if !has_host || place.parse::<Authority>().is_err() {
            return Err(format!("error parsing endpoint {endpoint}"));
        }
        Ok(Self { place: place.to_owned(), is_unix: false, tls })
    }

    pub(super) fn authority(&self) -> &str {
        if self.is_unix { "localhost" } else { &self.place }
    }
}

/// The certificates for the cluster.
#[derive(Default)]
pub(super) struct Dialer {
    pub(super) tls: Option<Tls>,
    /// The files of the proxy's certificate and key.
    pub(super) identity: Option<(String, String)>,
    pub(super) last_good: LastGood<Arc<ClientConfig>>,
}

impl Dialer {
    /// Reads the files. If they are bad, those that were last good are used.
    pub(super) fn load(&self, log: &Logger) -> Result<Arc<ClientConfig>, String> {
        self.last_good.or_last(self.read(), |why| {
            log_warn!(log, "failed to reload TLS files; those of before are kept", "error" => why);
        })
    }

    fn read(&self) -> Result<Arc<ClientConfig>, String> {
        let read = |path: &String| {
            std::fs::read(path)
                .map_err(|error| etch_gotext::io_error("open", Path::new(path), &error))
        };
        let load = |tls: &Tls| tls.load().map_err(|error| error.to_string());
        let tls = self.tls.clone().unwrap_or_default();
        let Some((cert_file, key_file)) = &self.identity else { return load(&tls) };
        let cert = read(cert_file)?;
        // A member would take every client of the proxy for the user of that name.
        if let Some(name) = common_name(&cert) {
            return Err(format!("cert has non empty Common Name ({name}): {cert_file}"));
        }
        // Errors of the first load name the files. The second has the very bytes that were checked.
        load(&tls)?;
        load(&tls.identity_pem(cert, read(key_file)?))
    }

    /// Connects, and with TLS asks for this protocol.
    pub(super) async fn dial(
        &self,
        address: &Address,
        protocol: &[u8],
        log: &Logger,
    ) -> io::Result<Box<dyn Socket>> {
        let place = address.place.as_str();
        let dialing = async {
            let (socket, host): (Box<dyn Socket>, _) = if address.is_unix {
                let name = place.rsplit('/').next().and_then(|name| name.split(':').next());
                (Box::new(UnixStream::connect(place).await?), name.unwrap_or_default())
            } else {
                let (host, port) =
                    etch_net::split_host_port(place).ok_or(io::ErrorKind::InvalidInput)?;
                (Box::new(etch_net::dial_as_client(host, port).await.inspect(sockets::tune)?), host)
            };
            if !address.tls {
                return Ok(socket);
            }
            let mut config = Arc::unwrap_or_clone(self.load(log).map_err(io::Error::other)?);
            config.alpn_protocols = vec![protocol.to_vec()];
            Ok(Box::new(etch_tls::handshake(Arc::new(config), host, socket).await?) as _)
        };
        let dialed = tokio::time::timeout(DIAL_TIMEOUT, dialing).await;
        dialed.map_err(|_| io::Error::other("i/o timeout"))?
    }
}

/// The common name of the first certificate in a file, which may begin with a key.
fn common_name(file: &[u8]) -> Option<String> {
    let pem = x509_parser::pem::Pem::iter_from_buffer(file)
        .flatten()
        .find(|pem| pem.label == "CERTIFICATE")?;
    let parsed = pem.parse_x509().ok()?;
    let name = parsed
        .subject()
        .iter_common_name()
        .map(|name| name.as_slice())
        .find(|name| !name.is_empty())?;
    Some(String::from_utf8_lossy(name).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_addresses_with_or_without_a_scheme() {
        for (text, has_tls, place, is_unix, tls) in [
            ("127.0.0.1:1", false, "127.0.0.1:1", false, false),
            ("127.0.0.1:1", true, "127.0.0.1:1", false, true),
            ("http://[::1]:2/", true, "[::1]:2", false, false),
            ("https://host:3", false, "host:3", false, true),
            ("unix:///run/etch", false, "/run/etch", true, false),
            ("unixs://localhost:4", false, "localhost:4", true, true),
            ("unix:5", false, "unix:5", false, false),
        ] {
            assert_eq!(
                Address::parse(text, has_tls),
                Ok(Address { place: place.into(), is_unix, tls })
            );
        }
        for wrong in ["host", ":5", "ftp://host:1", "http://", "unix://", ""] {
            assert!(Address::parse(wrong, false).is_err(), "{wrong}");
        }
    }
}
