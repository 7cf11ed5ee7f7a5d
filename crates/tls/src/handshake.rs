//! The client handshake, also for host names that rustls rejects.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::{DialFault, reasons};

tokio::task_local! {
    /// The host that the running handshake must verify the certificate for. It bypasses rustls,
    /// which cannot pass a name that it considers invalid, such as an all-numeric name, to the
    /// verifier.
    static HOST: String;
}

/// Runs the client side of a TLS handshake. The server's certificate must be valid for `host`: a
/// name, or an IP address without brackets. `config` comes from
/// [`Client::load`](crate::Client::load). The caller must apply a timeout.
///
/// # Errors
///
/// Returns an error, worded as in Go, if the handshake fails.
pub async fn handshake<S>(
    config: Arc<ClientConfig>,
    host: &str,
    stream: S,
) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    // Strip an IPv6 zone, since certificates never contain one.
    let host = etch_net::parse_ip(host).map_or_else(|| host.to_owned(), |ip| ip.to_string());
    // If rustls rejects the host name, pass a placeholder IP address, for which rustls sends no
    // SNI.
    let name = ServerName::try_from(host.clone())
        .unwrap_or_else(|_| ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()));
    let done = HOST.scope(host, TlsConnector::from(config).connect(name, stream)).await;
    done.map_err(|error| DialFault::of(&error).error(error.kind(), reasons::of_server(&error)))
}

/// Returns the host that the server's certificate must be valid for: the host passed to
/// [`handshake`], or outside of that function the `name` from rustls.
pub(crate) fn expected_host(name: &ServerName<'_>) -> String {
    HOST.try_with(String::clone).unwrap_or_else(|_| name.to_str().into_owned())
}
