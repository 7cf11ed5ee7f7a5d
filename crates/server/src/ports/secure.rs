//! TLS for clients and peers from the flags, with etcd's log lines.

use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use etch_config::tls::{event_logger, options, peer_options, warn_of_checks};
use etch_config::{Config, Tls, Url};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_tls::{Acceptor, Options, self_signed};

/// The TLS acceptors for clients and for peers, where configured.
#[derive(Debug)]
pub struct TlsAcceptors {
    /// The TLS acceptor for connections from clients.
    pub client: Option<Arc<Acceptor>>,
    /// The TLS acceptor for connections from other members.
    pub peer: Option<Arc<Acceptor>>,
}

impl TlsAcceptors {
    /// Loads the certificate files, or generates them for auto TLS.
    pub fn new(config: &Config, log: &Logger) -> anyhow::Result<TlsAcceptors> {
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
        Ok(TlsAcceptors {
            peer: side("peer", &config.peer_tls, of_peers, &peer, true, config, log)?,
            client: side("client", &config.client_tls, of_clients, &client, is_used, config, log)?,
        })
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
