//! Connections to other members, with TLS where their URLs ask for it.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use etch_config::tls::{event_logger, peer_options};
use etch_config::{Config, urls};
use etch_net::{DialOptions, Route};
use etch_os::log_info;
use etch_os::logging::Logger;
use etch_raft_transport::{Address, BoxFuture, Dialer, Stream, connect_timeout};
use etch_tls::{AuthorityUse, Connector, PeerClientOptions};

use crate::files;

/// The timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Dials members as the `--peer-*` flags say.
pub struct MemberDialer {
    tls: Connector,
    /// The address to connect from, if it is not the system's choice.
    local: Option<IpAddr>,
    /// The limit of each TCP connect, also for a request that may take longer.
    connect_timeout: Duration,
}

/// The dialer that the flags describe.
///
/// # Errors
/// A file of certificates cannot be used.
pub fn dialer(config: &Config, log: &Logger) -> anyhow::Result<Arc<MemberDialer>> {
    let tls = peer_options(config)?;
    let skip_verify = config.peer_tls.is_self_signed();
    // With SRV discovery and no trusted CA file, certificates are verified against the discovery domain.
    let by_domain = tls.trusted_ca_file.is_empty() && !config.discovery.srv.is_empty();
    let server_name = if by_domain { config.discovery.srv.clone() } else { String::new() };
    let options = PeerClientOptions { tls, server_name, skip_verify };
    let tls = Connector::new(options, event_logger("peer client", log))
        .map_err(|why| anyhow!("peer TLS: {why}"))?;
    let local = config.member_local_address();
    if config.feature_gates.enabled("SetMemberLocalAddr") {
        let advertised = urls::strings(&config.initial_advertise_peer_urls);
        let shown = local.map_or_else(String::new, |address| address.to_string());
        log_info!(log, "setting member local address", "LocalAddr" => shown, "advertise-peer-urls" => advertised);
    }
    let connect_timeout = connect_timeout(Duration::from_millis(config.election_timeout));
    Ok(Arc::new(MemberDialer { tls, local, connect_timeout }))
}

impl Dialer for MemberDialer {
    fn dial<'a>(
        &'a self,
        url: &'a Address,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let timeout = Some(timeout.min(self.connect_timeout));
        let route = Route::Direct(DialOptions { local: self.local, timeout });
        Box::pin(etch_net::connect(url, route, move |socket| async move {
            let handshake = self.tls.connect(&url.host, socket);
            let timed_out =
                |_| io::Error::new(io::ErrorKind::TimedOut, "TLS handshake: i/o timeout");
            tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(timed_out)?
        }))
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
}
