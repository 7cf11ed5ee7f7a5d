//! Loads the TLS files of a process, with etcd's log lines.
//!
//! The files are loaded once, at the start of the process, where an unusable file is an error. From
//! then on they are reloaded when they change, and the last usable contents stay in use. So a member
//! can start while its key and its certificate are being replaced.

use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use etch_config::tls::{event_logger, options, peer_options, warn_of_checks};
use etch_config::{Config, Tls, Url};
use etch_member::auto_join::CallerTls;
use etch_member::peers::{MemberDialer, dialer};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_tls::{Acceptor, Options, self_signed};

/// The certificates and keys for the ports, and for the connections to other members.
pub struct TlsFiles {
    /// The TLS acceptor for connections from clients, if a port uses it.
    pub client: Option<Arc<Acceptor>>,
    /// The TLS acceptor for connections from other members, if a port uses it.
    pub peer: Option<Arc<Acceptor>>,
    /// Opens the connections to other members.
    pub dialer: Arc<MemberDialer>,
    /// The certificates for the calls of auto-join to the client ports of other members.
    pub caller: CallerTls,
    /// Whether the operator has declared that no user has a certificate that the peer port accepts,
    /// with a list of allowed names or with `--replica-feed=any-peer`.
    pub trusts_all_peers: bool,
}

impl TlsFiles {
    /// Loads the certificate files, or generates them for auto TLS.
    pub fn load(config: &Config, log: &Logger) -> anyhow::Result<Self> {
        let dialer = dialer(config, log)?;
        etch_tls::check_ciphers(&config.cipher_suites)?;
        warn_of_checks(config, log);
        let urls = |lists: &[&Vec<Url>]| -> Vec<String> {
            lists.iter().flat_map(|list| list.iter()).map(|url| url.host.clone()).collect()
        };
        let peer = urls(&[&config.listen_peer_urls]);
        let client = urls(&[
            &config.listen_client_urls,
            &config.listen_client_http_urls,
            &config.listen_console_urls,
        ]);
        // As in etcd, a start does not fail for files that no port needs.
        let is_used = config.client_side_urls().any(Url::is_tls);
        let of_peers = Options { prefers_http1: true, ..peer_options(config)? };
        let of_clients = options(&config.client_tls, config)?;
        let peer = side("peer", &config.peer_tls, of_peers, &peer, true, config, log)?;
        let allowed = &config.peer_tls.options;
        let checks_names = !allowed.allowed_cns.is_empty() || !allowed.allowed_hostnames.is_empty();
        Ok(Self {
            peer: peer.filter(|_| config.listen_peer_urls.iter().any(Url::is_tls)),
            client: side("client", &config.client_tls, of_clients, &client, is_used, config, log)?,
            dialer,
            caller: CallerTls::load(config, log)?,
            trusts_all_peers: checks_names || config.replica_feed == "any-peer",
        })
    }

    /// Returns the acceptors that ports use.
    pub fn acceptors(&self) -> impl Iterator<Item = &Arc<Acceptor>> {
        self.peer.iter().chain(&self.client)
    }

    /// Whether a verified peer may be a user, because the peer ports and the client ports trust the
    /// same CA. A certificate is then not enough for `cluster init` or `cluster recover`.
    pub fn may_admit_users(&self) -> bool {
        let both = self.peer.as_ref().zip(self.client.as_ref());
        !self.trusts_all_peers
            && both.is_some_and(|(peers, clients)| peers.shares_authority_with(clients))
    }
}

fn side(
    name: &'static str,
    tls: &Tls,
    mut options: Options,
    hosts: &[String],
    is_used: bool,
    config: &Config,
    log: &Logger,
) -> anyhow::Result<Option<Arc<Acceptor>>> {
    if tls.auto {
        if options.is_empty() {
            use_self_signed(name, &mut options, hosts, config, log)?;
        } else {
            log_warn!(log, &format!("ignoring {name} auto TLS since certs given"));
        }
    }
    if options.is_empty() {
        return Ok(None);
    }
    log_info!(
        log,
        &format!("starting with {name} TLS"),
        "tls-info" => info(&options),
        "cipher-suites" => options.cipher_suites,
    );
    if !is_used {
        return Ok(None);
    }
    let acceptor = Acceptor::new(options, event_logger(name, log))
        .map_err(|why| anyhow!("{name} TLS: {why}"))?;
    Ok(Some(Arc::new(acceptor)))
}

/// Loads the self-signed certificate of an earlier start, or generates one.
fn use_self_signed(
    name: &str,
    options: &mut Options,
    hosts: &[String],
    config: &Config,
    log: &Logger,
) -> anyhow::Result<()> {
    let dir = Path::new(&config.data_dir).join("fixtures").join(name);
    let made = self_signed(&dir, hosts, config.self_signed_cert_validity)
        .map_err(|why| anyhow!("failed to get {name} self-signed certs: {why}"))?;
    made.apply_to(options);
    if options.client_cert_auth && options.trusted_ca_file.is_empty() {
        // An empty path would stand for the system's CAs. This certificate admits nobody.
        options.trusted_ca_file.clone_from(&options.cert_file);
    }
    if let Some(end) = made.made_until {
        log_warn!(log, "automatically generate certificates", "certificate-validity-bound-not-after" => end);
        log_info!(log, "created cert file", "path" => options.cert_file);
        log_info!(log, "created key file", "path" => options.key_file);
    }
    Ok(())
}

fn info(options: &Options) -> String {
    format!(
        "cert = {}, key = {}, client-cert={}, client-key={}, trusted-ca = {}, client-cert-auth = {}, \
         crl-file = {}",
        options.cert_file,
        options.key_file,
        options.client_cert_file,
        options.client_key_file,
        options.trusted_ca_file,
        options.client_cert_auth,
        options.crl_file
    )
}
