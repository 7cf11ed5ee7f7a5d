//! Finds a cluster's endpoints in DNS SRV records, with priority and weight, and checks that they
//! belong to the domain.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use etch_client::Tls;
use etch_net::{Resolver, Service};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use rustls::ClientConfig;

use crate::sockets;

/// The timeout for connecting to a discovered endpoint to validate its certificate, and for the TLS
/// handshake.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(5);

/// One of a cluster's endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The SRV priority. Endpoints with a lower value are preferred while any of them is reachable.
    pub(crate) priority: u16,
    /// The SRV weight: the endpoint's share of connections among endpoints of equal priority.
    pub(crate) weight: u16,
    /// Whether the SRV record belongs to the TLS service.
    pub(crate) is_tls: bool,
}

impl Target {
    /// Creates a target for an endpoint from the command line, without priority or weight.
    pub(crate) fn plain(host: &str, port: u16) -> Self {
        Self { host: host.to_owned(), port, priority: 0, weight: 0, is_tls: false }
    }

    /// `host:port`.
    pub(crate) fn address(&self) -> String {
        etch_net::join_host_port(&self.host, self.port)
    }

    pub(crate) fn url(&self) -> String {
        let scheme = if self.is_tls { "https" } else { "http" };
        format!("{scheme}://{}", self.address())
    }
}

/// The discovery flags.
pub(crate) struct Discovery<'a> {
    /// The DNS domain whose SRV records are looked up. If it is empty, discovery is off.
    pub(crate) domain: &'a str,
    /// The suffix of the SRV service name, from `--discovery-srv-name`.
    pub(crate) name: &'a str,
    /// Skips the validation of endpoints.
    pub(crate) insecure: bool,
    /// The path of the CA file against which the endpoints' certificates are verified.
    pub(crate) ca_file: &'a str,
}

/// Looks up the endpoints in a domain's SRV records. Unless `what.insecure` is set, returns only
/// the endpoints that have a TLS certificate for the domain.
///
/// # Errors
/// DNS has no records.
pub(crate) async fn discover(what: &Discovery<'_>, log: &Logger) -> anyhow::Result<Vec<Target>> {
    if what.domain.is_empty() {
        return Ok(Vec::new());
    }
    let mut found = lookup(&Resolver::system(), what.domain, what.name).await?;
    let urls = |targets: &[Target]| targets.iter().map(Target::url).collect::<Vec<_>>();
    log_info!(log, "discovered cluster from SRV", "srv-server" => what.domain, "endpoints" => urls(&found));
    if what.insecure {
        return Ok(found);
    }
    log_info!(log, "validating discovered SRV endpoints", "srv-server" => what.domain, "endpoints" => urls(&found));
    for warning in etch_tls::skipped_certificates([what.ca_file]) {
        log_warn!(log, "TLS", "warning" => warning);
    }
    let errors = keep_valid(&mut found, what).await;
    if errors.is_empty() {
        log_info!(
            log,
            "using validated discovered SRV endpoints",
            "srv-server" => what.domain,
            "endpoints" => urls(&found),
        );
    } else {
        log_warn!(
            log,
            "failed to validate discovered endpoints",
            "srv-server" => what.domain,
            "endpoints" => urls(&found),
            "error" => errors.join(","),
        );
    }
    Ok(found)
}

/// Looks up the SRV records of the TLS service, then of the plain service, each sorted by priority.
async fn lookup(dns: &Resolver, domain: &str, name: &str) -> anyhow::Result<Vec<Target>> {
    let found = dns.client_services(domain, name).await;
    let target = |(scheme, Service { host, port, priority, weight })| Target {
        host,
        port,
        priority,
        weight,
        is_tls: scheme == "https",
    };
    Ok(found.map_err(|why| anyhow!("dns lookup errors: {why}"))?.into_iter().map(target).collect())
}

/// Keeps the endpoints with a certificate for the domain, and returns the errors of the others.
async fn keep_valid(found: &mut Vec<Target>, what: &Discovery<'_>) -> Vec<String> {
    let config = match tls_config(what) {
        Ok(config) => config,
        Err(why) => {
            found.clear();
            return vec![why.to_string()];
        }
    };
    let mut errors = Vec::new();
    let mut valid = Vec::new();
    for target in found.drain(..) {
        let url = etch_gotext::quote(target.url());
        if !target.is_tls {
            errors.push(format!("{url} is insecure"));
            continue;
        }
        match validate(&config, &target, what.domain).await {
            Ok(()) => valid.push(target),
            Err(why) => errors.push(format!("{url} failed to dial ({why})")),
        }
    }
    *found = valid;
    errors
}

fn tls_config(what: &Discovery<'_>) -> anyhow::Result<Arc<ClientConfig>> {
    let tls = match what.ca_file {
        "" => Tls::new(),
        path => Tls::new().ca_file(path),
    };
    Ok(tls.load()?)
}

async fn validate(config: &Arc<ClientConfig>, target: &Target, domain: &str) -> anyhow::Result<()> {
    let stream = sockets::dial(&target.host, target.port, VALIDATION_TIMEOUT).await?;
    let handshake = etch_tls::handshake(Arc::clone(config), domain.trim_end_matches('.'), stream);
    match tokio::time::timeout(VALIDATION_TIMEOUT, handshake).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(anyhow!("TLS handshake timeout")),
    }
}
