//! Finds a cluster's endpoints in DNS SRV records, with priority and weight, and checks that they belong to
//! the domain. Not here: choosing an endpoint.

use std::sync::Arc;
use std::time::Duration;

use etch_client::Tls;
use etch_host::logging::Logger;
use etch_host::{log_info, log_warn};
use etch_net::{Resolver, Service};
use rustls::ClientConfig;

use crate::sockets;

/// An endpoint has so long to show its certificate.
const PROVE_WITHIN: Duration = Duration::from_secs(5);

/// One of a cluster's endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// Its host.
    pub(crate) host: String,
    /// Its port.
    pub(crate) port: u16,
    /// Lower ones are used as long as one of them answers.
    pub(crate) priority: u16,
    /// Its share among those of its priority.
    pub(crate) weight: u16,
    /// Whether it is found under the secured service.
    pub(crate) secured: bool,
}

impl Target {
    /// One that is named on the command line.
    pub(crate) fn plain(host: &str, port: u16) -> Self {
        Self { host: host.to_owned(), port, priority: 0, weight: 0, secured: false }
    }

    /// `host:port`.
    pub(crate) fn address(&self) -> String {
        etch_net::join_host_port(&self.host, self.port)
    }

    /// Its URL.
    pub(crate) fn url(&self) -> String {
        let scheme = if self.secured { "https" } else { "http" };
        format!("{scheme}://{}", self.address())
    }
}

/// What the flags say about discovery.
pub(crate) struct Discovery<'a> {
    /// The domain; nothing is looked up where it is empty.
    pub(crate) domain: &'a str,
    /// Behind the service's name.
    pub(crate) name: &'a str,
    /// Whether what DNS says is believed.
    pub(crate) insecure: bool,
    /// The authorities that endpoints' certificates are from.
    pub(crate) ca_file: &'a str,
}

/// The endpoints that DNS names for a domain and that are who they should be.
///
/// # Errors
/// What is to be said if DNS has none.
pub(crate) async fn discover(what: &Discovery<'_>, log: &Logger) -> Result<Vec<Target>, String> {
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
    let wrong = keep_proven(&mut found, what).await;
    if wrong.is_empty() {
        log_info!(log, "using validated discovered SRV endpoints", "srv-server" => what.domain, "endpoints" => urls(&found));
    } else {
        log_warn!(log, "failed to validate discovered endpoints", "srv-server" => what.domain, "endpoints" => urls(&found), "error" => wrong.join(","));
    }
    Ok(found)
}

/// The records of the secured service and those of the open one, each by priority.
async fn lookup(dns: &Resolver, domain: &str, name: &str) -> Result<Vec<Target>, String> {
    let found = dns.client_services(domain, name).await;
    let target = |(scheme, Service { host, port, priority, weight })| Target {
        host,
        port,
        priority,
        weight,
        secured: scheme == "https",
    };
    Ok(found.map_err(|why| format!("dns lookup errors: {why}"))?.into_iter().map(target).collect())
}

/// Keeps those whose certificate is one for the domain, and says what is wrong with the others.
async fn keep_proven(found: &mut Vec<Target>, what: &Discovery<'_>) -> Vec<String> {
    let config = match tls_config(what) {
        Ok(config) => config,
        Err(why) => {
            found.clear();
            return vec![why];
        }
    };
    let mut wrong = Vec::new();
    let mut proven = Vec::new();
    for target in found.drain(..) {
        let url = etch_gotext::quote(target.url());
        if !target.secured {
            wrong.push(format!("{url} is insecure"));
            continue;
        }
        match prove(&config, &target, what.domain).await {
            Ok(()) => proven.push(target),
            Err(why) => wrong.push(format!("{url} failed to dial ({why})")),
        }
    }
    *found = proven;
    wrong
}

fn tls_config(what: &Discovery<'_>) -> Result<Arc<ClientConfig>, String> {
    let tls = match what.ca_file {
        "" => Tls::new(),
        path => Tls::new().ca_file(path),
    };
    tls.load().map_err(|error| error.to_string())
}

async fn prove(config: &Arc<ClientConfig>, target: &Target, domain: &str) -> Result<(), String> {
    let stream = sockets::dial(&target.host, target.port, PROVE_WITHIN).await;
    let stream = stream.map_err(|error| error.to_string())?;
    let handshake = etch_tls::handshake(Arc::clone(config), domain.trim_end_matches('.'), stream);
    match tokio::time::timeout(PROVE_WITHIN, handshake).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("TLS handshake timeout".to_owned()),
    }
}
