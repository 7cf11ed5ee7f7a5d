//! The TLS flags as options of `etch_tls`, for listeners and for connections to other members. Not here: reading the
//! files.

use etch_host::logging::Logger;
use etch_host::{log_info, log_warn};
use etch_tls::{Event, Options, Version};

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

/// The options of one side: clients or peers.
pub fn options(tls: &Tls, config: &Config) -> Result<Options, String> {
    Ok(Options {
        cert_file: tls.cert_file.clone(),
        key_file: tls.key_file.clone(),
        client_cert_file: tls.client_cert_file.clone(),
        client_key_file: tls.client_key_file.clone(),
        client_cert_auth: tls.client_cert_auth,
        trusted_ca_file: tls.trusted_ca_file.clone(),
        crl_file: tls.crl_file.clone(),
        allowed_cns: tls.allowed_cn.clone(),
        allowed_hostnames: tls.allowed_hostname.clone(),
        cipher_suites: config.cipher_suites.clone(),
        min_version: Version::parse(&config.tls_min_version)?.unwrap_or_default(),
        max_version: Version::parse(&config.tls_max_version)?,
    })
}

/// A callback that logs reloads of the files of the side `name`.
pub fn event_logger(name: &'static str, log: &Logger) -> Box<dyn Fn(Event) + Send + Sync> {
    let log = log.clone();
    Box::new(move |event| match event {
        Event::Reloaded(files) => {
            log_info!(log, "reloaded TLS files; new connections use them", "endpoint" => name, "files" => files);
        }
        Event::Kept(why) => {
            log_warn!(log, "failed to reload TLS files; those of before are kept", "endpoint" => name, "error" => why);
        }
        Event::Warning(what) => log_warn!(log, "TLS", "endpoint" => name, "warning" => what),
    })
}
