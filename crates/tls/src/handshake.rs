//! The client handshake, also for host names that rustls rejects. Not here: the configuration (`client`), the check of
//! the server's certificate (`verifier`).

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
    /// The host of the running handshake. rustls cannot pass on a name that it takes for invalid, such as one of digits.
    static HOST: String;
}

/// Runs the handshake with the server whose certificate must be valid for `host`: a name, or an IP address without
/// brackets. `config` comes from [`Client::load`](crate::Client::load). The timeout is the caller's.
///
/// # Errors
/// Go's text.
pub async fn handshake<S>(
    config: Arc<ClientConfig>,
    host: &str,
    stream: S,
) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    // No certificate has the zone of an address.
    let host = etch_net::parse_ip(host).map_or_else(|| host.to_owned(), |ip| ip.to_string());
    // For an address, rustls sends no name (SNI).
    let name = ServerName::try_from(host.clone())
        .unwrap_or_else(|_| ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()));
    let done = HOST.scope(host, TlsConnector::from(config).connect(name, stream)).await;
    done.map_err(|error| DialFault::of(&error).error(error.kind(), reasons::of_server(&error)))
}

/// The host that the server's certificate must be valid for, given the name that rustls has.
pub(crate) fn expected_host(name: &ServerName<'_>) -> String {
    HOST.try_with(String::clone).unwrap_or_else(|_| name.to_str().into_owned())
}
