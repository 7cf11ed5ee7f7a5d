//! The TLS flags as options of `etch_tls`, for listeners and for connections to other members.

pub(crate) mod demand;

use std::collections::BTreeSet;

use etch_os::logging::{Level, Logger};
use etch_os::{log_error, log_info, log_warn};
use etch_tls::{Event, Options, Version};
use serde_json::json;

use crate::note::Note;
use crate::{Config, Tls, Url};

impl Config {
    /// The URLs of the ports that use the TLS flags for clients.
    pub fn client_side_urls(&self) -> impl Iterator<Item = &Url> {
        [
            &self.listen_client_urls,
            &self.listen_client_http_urls,
            &self.listen_metrics_urls,
            &self.listen_console_urls,
        ]
        .into_iter()
        .flatten()
    }
}

/// Returns the complete TLS options for either clients or peers, with the shared versions and
/// cipher suites added.
pub fn options(tls: &Tls, config: &Config) -> anyhow::Result<Options> {
    Ok(Options {
        cipher_suites: config.cipher_suites.clone(),
        min_version: Version::parse(&config.tls_min_version)?.unwrap_or_default(),
        max_version: Version::parse(&config.tls_max_version)?,
        is_of_member: true,
        ..tls.options.clone()
    })
}

impl Tls {
    /// Whether the member generates its certificate: auto TLS is on, and no files are given.
    pub fn is_self_signed(&self) -> bool {
        self.auto && self.options.is_empty()
    }
}

/// Returns the TLS options for peer connections. With self-signed certificates, the verification
/// flags are ignored, as in etcd, because no member could pass verification.
pub fn peer_options(config: &Config) -> anyhow::Result<Options> {
    if config.peer_tls.is_self_signed() {
        return options(&Tls::default(), config);
    }
    options(&config.peer_tls, config)
}

/// Warns of the certificates that are not read from the files of the member's own clients: those for
/// `--auto-join`, discovery and the archive. The ports report their files when they load them.
pub(super) fn note_skipped_certificates(
    config: &Config,
    env: &[(String, String)],
    notes: &mut Vec<Note>,
) {
    let (join, discovery) = (&config.auto_join, &config.discovery);
    let is_bundle = |name: &str| matches!(name, "AWS_CA_BUNDLE" | "SSL_CERT_FILE");
    let bundle = env.iter().filter(|(name, _)| is_bundle(name)).map(|(_, path)| path);
    let paths = [&join.cert, &join.cacert, &discovery.cert, &discovery.cacert];
    let mut paths: BTreeSet<&String> = paths.into_iter().chain(bundle).collect();
    let peer = &config.peer_tls.options;
    for path in [&peer.cert_file, &peer.client_cert_file, &peer.trusted_ca_file] {
        paths.remove(path);
    }
    for warning in etch_tls::skipped_certificates(paths.into_iter().map(String::as_str)) {
        notes.push(Note::new(Level::Warn, "TLS", vec![("warning", json!(warning))]));
    }
}

/// Warns of TLS flag combinations that verify certificates differently than an operator would
/// expect.
pub fn warn_of_checks(config: &Config, log: &Logger) {
    let client = &config.client_tls.options;
    let peer = &config.peer_tls.options;
    if config.peer_tls.is_self_signed() {
        let checks = [
            ("--peer-client-cert-auth", peer.client_cert_auth),
            ("--peer-trusted-ca-file", !peer.trusted_ca_file.is_empty()),
            ("--peer-crl-file", !peer.crl_file.is_empty()),
            ("--peer-cert-allowed-cn", !peer.allowed_cns.is_empty()),
            ("--peer-cert-allowed-hostname", !peer.allowed_hostnames.is_empty()),
        ];
        let ignored: Vec<&str> =
            checks.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| *flag).collect();
        if !ignored.is_empty() {
            log_warn!(
                log,
                "--peer-auto-tls encrypts but checks no certificates; any host that reaches the peer port can act as a member",
                "ignored-flags" => ignored,
            );
        }
    }
    // Clients can have CA-issued certificates even if the member's certificate is self-signed, so
    // client certificates are still verified.
    if config.client_tls.is_self_signed() && client.demands_certificates() {
        log_warn!(
            log,
            "--auto-tls does not turn off the check of client certificates, unlike in etcd; to accept clients without one, remove --client-cert-auth and --trusted-ca-file"
        );
    }
    if config.client_tls.is_self_signed()
        && client.client_cert_auth
        && client.trusted_ca_file.is_empty()
    {
        log_warn!(log, "--client-cert-auth without --trusted-ca-file refuses every client");
    }
}

/// Returns a callback that logs reloads of the TLS files. `name` says whether they are the client
/// or the peer files.
pub fn event_logger(name: &'static str, log: &Logger) -> Box<dyn Fn(Event) + Send + Sync> {
    let log = log.clone();
    Box::new(move |event| match event {
        Event::Reloaded(files) => {
            log_info!(log, "reloaded TLS files; new connections use them", "endpoint" => name, "files" => files);
        }
        Event::Kept(why) => {
            log_warn!(log, "failed to reload TLS files; those of before are kept", "endpoint" => name, "error" => why);
        }
        Event::LostTrust(why) => {
            log_error!(
                log,
                "new connections with certificates of the previous CA are refused",
                "endpoint" => name,
                "error" => why,
            );
        }
        Event::Warning(what) => log_warn!(log, "TLS", "endpoint" => name, "warning" => what),
    })
}
