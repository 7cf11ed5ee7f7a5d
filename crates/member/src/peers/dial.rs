//! Connections to other members, with TLS where their URLs ask for it. Not here: the rules on certificates (`etch_tls`).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use etch_config::tls::{event_logger, options};
use etch_config::{Config, urls};
use etch_host::log_info;
use etch_host::logging::Logger;
use etch_peer::{BoxFuture, Dialer, Plain, Scheme, Stream, Url};
use etch_tls::{AuthorityUse, Connector, PeerClientOptions};
use tokio::net::{TcpSocket, TcpStream, lookup_host};

use crate::files;

/// Dials members as the `--peer-*` flags say.
pub struct MemberDialer {
    tls: Connector,
    /// The address to connect from, if it is not the system's choice.
    local: Option<IpAddr>,
}

/// The dialer that the flags describe.
///
/// # Errors
/// A file of certificates cannot be used.
pub fn dialer(config: &Config, log: &Logger) -> Result<Arc<MemberDialer>, String> {
    let tls = options(&config.peer_tls, config)?;
    let own = !tls.is_empty();
    // With SRV discovery and no trusted CA file, certificates are verified against the discovery domain.
    let by_domain = tls.trusted_ca_file.is_empty() && !config.discovery.srv.is_empty();
    let server_name = if by_domain { config.discovery.srv.clone() } else { String::new() };
    let options = PeerClientOptions { tls, server_name, skip_verify: config.peer_tls.auto && !own };
    let tls = Connector::new(options, event_logger("peer client", log))
        .map_err(|why| format!("peer TLS: {why}"))?;
    let local = config.member_local_address();
    if config.feature_gates.enabled("SetMemberLocalAddr") {
        let advertised = urls::strings(&config.initial_advertise_peer_urls);
        let shown = local.map_or_else(String::new, |address| address.to_string());
        log_info!(log, "setting member local address", "LocalAddr" => shown, "advertise-peer-urls" => advertised);
    }
    Ok(Arc::new(MemberDialer { tls, local }))
}

impl Dialer for MemberDialer {
    fn dial<'a>(&'a self, url: &'a Url) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let plain = match url.scheme() {
            Scheme::Http | Scheme::Unix => return Box::pin(self.open(url)),
            Scheme::Https => url.with_scheme(Scheme::Http),
            Scheme::Unixs => url.with_scheme(Scheme::Unix),
        };
        Box::pin(async move {
            let stream = self.open(&plain).await?;
            Ok(Box::new(self.tls.connect(url.host(), stream).await?) as _)
        })
    }

    fn max_connections(&self) -> usize {
        files::forwarding_connections(files::descriptor_limit())
    }
}

impl MemberDialer {
    /// The open connections over TLS, by the authority of the other member's certificate.
    pub fn by_authority(&self) -> Vec<AuthorityUse> {
        self.tls.by_authority()
    }

    /// Connects without TLS.
    async fn open(&self, url: &Url) -> io::Result<Box<dyn Stream>> {
        match self.local {
            Some(local) if !url.is_unix() => {
                let socket = connect_from(local, url.host(), url.port()).await?;
                socket.set_nodelay(true)?;
                Ok(Box::new(socket))
            }
            _ => Plain.dial(url).await,
        }
    }
}

/// Connects to the first address of the host that answers; only those of the same family can be reached from here.
async fn connect_from(local: IpAddr, host: &str, port: u16) -> io::Result<TcpStream> {
    let why = format!("{host} has no address that can be reached from {local}");
    let mut failure = io::Error::new(io::ErrorKind::AddrNotAvailable, why);
    for to in lookup_host((host, port)).await?.filter(|to| to.is_ipv4() == local.is_ipv4()) {
        let socket = if local.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.bind(SocketAddr::new(local, 0))?;
        match socket.connect(to).await {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn i17068_a_connection_comes_from_the_address_that_was_chosen() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("it binds");
        let port = listener.local_addr().expect("it is bound").port();
        let local = "127.0.0.7".parse().expect("an address");
        let _connection = connect_from(local, "127.0.0.1", port).await.expect("it connects");
        assert_eq!(listener.accept().expect("it came").1.ip(), local);
        let other_family = connect_from(local, "::1", port).await.map_err(|e| e.kind());
        assert_eq!(other_family.err(), Some(io::ErrorKind::AddrNotAvailable));
    }
}
