//! Looks up addresses, names and SRV records: in `/etc/hosts`, then with the name servers and the search list of
//! `/etc/resolv.conf`. Nothing is cached, so a host that has moved is found at the next attempt. Not here: a single query
//! (`name_server`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, ready, select};
use hickory_proto::rr::{Name, RData, RecordType};

use crate::address::literal;
use crate::error::{Cause, Error};
use crate::hosts::Hosts;
use crate::name_server::NameServer;
use crate::nss;
use crate::race::race;
use crate::srv::{Service, in_order, service_names};

/// How long IPv6 addresses are waited for once IPv4 addresses are known. Some name servers drop queries for them.
const IPV6_GRACE: Duration = Duration::from_millis(500);
/// Further `nameserver` lines are ignored, as by Go and the C library.
const MAX_NAME_SERVERS: usize = 3;

/// The addresses of a host name or IP address, at least one.
pub fn resolve(host: &str, port: u16) -> BoxFuture<'_, Result<Vec<SocketAddr>, Error>> {
    match literal(host, port) {
        // No file is read for an IP address.
        Some(address) => Box::pin(ready(address.map(|address| vec![address]))),
        None => Box::pin(async move { Resolver::system().addresses(host, port).await }),
    }
}

/// [`resolve`] for callers that are not async.
///
/// # Errors
/// The name is not found.
pub fn resolve_blocking(host: &str, port: u16) -> Result<Vec<SocketAddr>, Error> {
    if let Some(address) = literal(host, port) {
        return Ok(vec![address?]);
    }
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| Error::os("lookup", &error))?.block_on(resolve(host, port))
    };
    // On a thread of its own, because the caller's may be within a runtime.
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The configuration for lookups, as it was when this value was made.
#[derive(Debug)]
pub struct Resolver {
    hosts: Hosts,
    servers: Vec<NameServer>,
    search: Vec<String>,
    /// A name with fewer dots is first tried with the search list.
    ndots: usize,
    /// How often all servers are asked.
    attempts: u32,
    asks_for_ipv6: bool,
    uses_nss: bool,
}

impl Resolver {
    /// Reads the system's files. A missing file counts as empty, and a wrong line is skipped.
    pub fn system() -> Resolver {
        let read =
            |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        Resolver {
            uses_nss: true,
            ..Resolver::parse(&read("/etc/resolv.conf"), read("/etc/hosts"))
        }
    }

    /// A resolver that asks only this name server.
    pub fn with_name_server(address: SocketAddr) -> Resolver {
        let defaults = Resolver::parse("", String::new());
        let servers = vec![NameServer { address, ..defaults.servers[0] }];
        Resolver { servers, search: Vec::new(), ..defaults }
    }

    fn parse(resolv_conf: &str, hosts: String) -> Resolver {
        let (config, _) = resolv_conf::Config::parse_with_errors(resolv_conf.as_bytes());
        let listed = config.nameservers.iter().filter_map(|ip| literal(&ip.to_string(), 53)?.ok());
        let mut addresses: Vec<SocketAddr> = listed.take(MAX_NAME_SERVERS).collect();
        if addresses.is_empty() {
            addresses = loopback(53);
        }
        let timeout = Duration::from_secs(config.timeout.max(1).into());
        let server = |address| NameServer { address, timeout, is_tcp_only: config.use_vc };
        let mut search: Vec<String> = config.get_last_search_or_domain().cloned().collect();
        if search.is_empty() {
            search.extend(config.get_system_domain());
        }
        Resolver {
            hosts: Hosts(hosts),
            servers: addresses.into_iter().map(server).collect(),
            search,
            ndots: config.ndots.min(15) as usize,
            attempts: config.attempts.max(1),
            asks_for_ipv6: !config.no_aaaa,
            uses_nss: false,
        }
    }

    /// The addresses of a host name or IP address, at least one.
    pub fn addresses<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, Result<Vec<SocketAddr>, Error>> {
        Box::pin(async move {
            if let Some(address) = literal(host, port) {
                return Ok(vec![address?]);
            }
            let listed = self.hosts.addresses(host, port);
            if !listed.is_empty() {
                return Ok(listed);
            }
            // Also in a container that has no hosts file.
            if host.trim_end_matches('.').eq_ignore_ascii_case("localhost") {
                return Ok(loopback(port));
            }
            // macOS and Windows keep their name servers elsewhere than in resolv.conf.
            if self.uses_nss
                && !cfg!(target_os = "linux")
                && let Some(found) = nss::addresses(host, port).await
            {
                return Ok(found);
            }
            match self.lookup(host, &self.candidates(host), RecordType::A).await {
                Ok(records) => {
                    let ips = records.iter().filter_map(RData::ip_addr);
                    Ok(ips.map(|ip| SocketAddr::new(ip.to_canonical(), port)).collect())
                }
                Err(error) if self.uses_nss && cfg!(target_os = "linux") => {
                    nss::addresses(host, port).await.ok_or(error)
                }
                Err(error) => Err(error),
            }
        })
    }

    /// The names of an address, without a final dot.
    pub fn names(&self, ip: IpAddr) -> BoxFuture<'_, Result<Vec<String>, Error>> {
        Box::pin(async move {
            let ip = ip.to_canonical();
            let listed = self.hosts.names(ip);
            if !listed.is_empty() {
                return Ok(listed);
            }
            let records = self.lookup(&ip.to_string(), &[Name::from(ip)], RecordType::PTR).await?;
            let names = records.iter().filter_map(|record| match record {
                RData::PTR(name) => host_name(name),
                _ => None,
            });
            Ok(names.collect())
        })
    }

    /// The hosts that offer a service over TCP in a domain, at least one, in the order in which to try them.
    pub fn services(
        &self,
        service: &str,
        domain: &str,
    ) -> BoxFuture<'_, Result<Vec<Service>, Error>> {
        let name = format!("_{service}._tcp.{domain}");
        Box::pin(async move {
            let records = self.lookup(&name, &self.candidates(&name), RecordType::SRV).await?;
            let services = records.iter().filter_map(|record| match record {
                RData::SRV(srv) => Some(Service {
                    host: host_name(&srv.target)? + ".",
                    port: srv.port,
                    priority: srv.priority,
                    weight: srv.weight,
                }),
                _ => None,
            });
            let services: Vec<Service> = services.collect();
            // The root as the only host says that the domain has no such service (RFC 2782).
            if services.is_empty() {
                return Err(failed(&name, &self.servers[0], Error::no_such_host()));
            }
            Ok(in_order(services, fastrand::u32))
        })
    }

    /// The client endpoints of a domain with their schemes, at least one; `https` comes first.
    pub async fn client_services(
        &self,
        domain: &str,
        name: &str,
    ) -> Result<Vec<(&'static str, Service)>, String> {
        let (mut found, mut errors) = (Vec::new(), Vec::new());
        for (scheme, service) in service_names("client", name) {
            match self.services(&service, domain).await {
                Ok(services) => found.extend(services.into_iter().map(|service| (scheme, service))),
                Err(error) => errors.push(error.to_string()),
            }
        }
        if found.is_empty() { Err(errors.join(" and ")) } else { Ok(found) }
    }

    /// The full names that `name` may stand for, in the order in which they are tried.
    fn candidates(&self, name: &str) -> Vec<Name> {
        if let Some(absolute) = name.strip_suffix('.') {
            return dns_name(absolute).into_iter().collect();
        }
        let completed = |domain: &String| format!("{name}.{}", domain.trim_end_matches('.'));
        let mut names: Vec<String> = self.search.iter().map(completed).collect();
        let at = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(at, name.to_owned());
        names.iter().filter_map(|name| dns_name(name)).collect()
    }

    /// The records of the first candidate that has any. Each server gets the whole search, so that a silent one delays
    /// a lookup once and not for each candidate.
    async fn lookup(
        &self,
        name: &str,
        candidates: &[Name],
        kind: RecordType,
    ) -> Result<Vec<RData>, Error> {
        let mut last = Error::no_such_host().within(format_args!("lookup {name}"));
        if candidates.is_empty() {
            return Err(last);
        }
        for _ in 0..self.attempts {
            let mut searches: Vec<BoxFuture<'_, _>> = Vec::new();
            for server in &self.servers {
                searches.push(Box::pin(async move {
                    self.search(server, candidates, kind).await.map_err(|e| failed(name, server, e))
                }));
            }
            let mut errors = match race(searches).await {
                Ok(records) => return Ok(records),
                Err(errors) => errors,
            };
            if let Some(at) = errors.iter().position(|error| error.cause() == Cause::NoSuchHost) {
                return Err(errors.swap_remove(at));
            }
            last = errors.swap_remove(0);
        }
        Err(last)
    }

    /// Asks one server. "No such host" means that it has said so for all candidates.
    async fn search(
        &self,
        server: &NameServer,
        candidates: &[Name],
        kind: RecordType,
    ) -> Result<Vec<RData>, Error> {
        let mut failure = None;
        for name in candidates {
            let found = if kind == RecordType::A && self.asks_for_ipv6 {
                both_families(server, name).await
            } else {
                server.records(name, kind).await
            };
            match found {
                Ok(records) => return Ok(records),
                Err(error) if error.cause() == Cause::NoSuchHost => {}
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(Error::no_such_host))
    }
}

/// The A and AAAA records of a name.
async fn both_families(server: &NameServer, name: &Name) -> Result<Vec<RData>, Error> {
    let v4 = pin!(server.records(name, RecordType::A));
    let v6 = pin!(server.records(name, RecordType::AAAA));
    let (v4, v6) = match select(v4, v6).await {
        Either::Left((Ok(v4), v6)) => {
            (Ok(v4), tokio::time::timeout(IPV6_GRACE, v6).await.unwrap_or(Ok(Vec::new())))
        }
        Either::Left((v4, v6)) => (v4, v6.await),
        Either::Right((v6, v4)) => (v4.await, v6),
    };
    match (v4, v6) {
        (Err(v4), Err(v6)) => Err(if v4.cause() == Cause::NoSuchHost { v6 } else { v4 }),
        (v4, v6) => Ok(v4.into_iter().chain(v6).flatten().collect()),
    }
}

fn failed(name: &str, server: &NameServer, error: Error) -> Error {
    error.via(format_args!("lookup {name} on {}", server.address))
}

fn loopback(port: u16) -> Vec<SocketAddr> {
    vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()]
}

fn is_label(label: &[u8]) -> bool {
    !label.is_empty() && label.iter().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_'))
}

/// A host name for a query. From its bytes, because the library's parser of text refuses underscores within a label.
fn dns_name(name: &str) -> Option<Name> {
    let labels = || name.split('.').map(str::as_bytes);
    labels().all(is_label).then(|| Name::from_labels(labels()).ok())?
}

/// The name in a record, without the final dot. `None` for the root, and for a name that no host can have: it would be
/// put into URLs and compared with certificates.
fn host_name(name: &Name) -> Option<String> {
    let labels: Vec<_> = name.iter().map(String::from_utf8_lossy).collect();
    (!labels.is_empty() && name.iter().all(is_label)).then(|| labels.join("."))
}

#[cfg(test)]
mod tests;
