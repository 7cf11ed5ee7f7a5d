//! Looks up addresses, names and SRV records: in `/etc/hosts`, then with the name servers and the
//! search list of `/etc/resolv.conf`. Nothing is cached, so a host that has moved is found at the
//! next attempt.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::future::{BoxFuture, Either, ready, select};
use hickory_proto::rr::{Name, RData, RecordType};

use crate::address::literal;
use crate::error::{Cause, Error};
use crate::hosts::Hosts;
use crate::name_server::NameServer;
use crate::nss;
use crate::race::race;
use crate::srv::{Service, in_order, service_names};

/// How long to wait for the AAAA answer after the A records have arrived. Some name servers drop
/// AAAA queries.
const IPV6_GRACE: Duration = Duration::from_millis(500);
/// The number of `nameserver` lines in `resolv.conf` that are used. Further lines are ignored, as
/// in Go and the C library.
const MAX_NAME_SERVERS: usize = 3;

/// Resolves a host name or IP address with the system's configuration. A successful result is never
/// empty.
pub fn resolve(host: &str, port: u16) -> BoxFuture<'_, Result<Vec<SocketAddr>, Error>> {
    match literal(host, port) {
        // An IP address needs no lookup, so do not read `resolv.conf` and the hosts file.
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
    // Use a separate thread, because `block_on` panics if the calling thread is already within a
    // runtime.
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// A DNS resolver. It keeps the contents that `resolv.conf` and the hosts file had when it was
/// created.
#[derive(Debug)]
pub struct Resolver {
    hosts: Hosts,
    servers: Vec<NameServer>,
    search: Vec<String>,
    /// A name with fewer dots than this is first tried with the search domains appended.
    ndots: usize,
    /// How often a name server is asked for a name before it counts as failed for that name.
    attempts: u32,
    asks_for_ipv6: bool,
    uses_nss: bool,
}

impl Resolver {
    /// Creates a resolver from `/etc/resolv.conf` and `/etc/hosts`. A missing file counts as empty,
    /// and invalid lines are skipped.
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
            // With one attempt, one lost packet would lead to a host in the next search domain.
            attempts: config.attempts.max(2),
            asks_for_ipv6: !config.no_aaaa,
            uses_nss: false,
        }
    }

    /// Resolves a host name or IP address. A successful result is never empty.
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
            // `localhost` must resolve even in a container that has no hosts file.
            if host.trim_end_matches('.').eq_ignore_ascii_case("localhost") {
                return Ok(loopback(port));
            }
            // Ask the C library first on macOS and Windows, which do not keep their name servers in
            // `resolv.conf`.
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

    /// Performs a reverse lookup of `ip`. The returned names have no trailing dot.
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

    /// Looks up the SRV records of `_service._tcp.domain`, and returns them in the order in which
    /// to try them. A successful result is never empty.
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
            // An SRV record whose target is "." means that the domain does not offer the service
            // (RFC 2782). Such records were filtered out above.
            if services.is_empty() {
                return Err(failed(&name, &self.servers[0], Error::no_such_host()));
            }
            Ok(in_order(services, fastrand::u32))
        })
    }

    /// Looks up the SRV records of etcd's client endpoints in `domain`, and returns each with its
    /// URL scheme, `https` first. Fails if there are none.
    pub async fn client_services(
        &self,
        domain: &str,
        name: &str,
    ) -> anyhow::Result<Vec<(&'static str, Service)>> {
        let mut found = Vec::new();
        let mut errors = Vec::new();
        for (scheme, service) in service_names("client", name) {
            match self.services(&service, domain).await {
                Ok(services) => found.extend(services.into_iter().map(|service| (scheme, service))),
                Err(error) => errors.push(error.to_string()),
            }
        }
        if found.is_empty() { Err(anyhow!(errors.join(" and "))) } else { Ok(found) }
    }

    /// Expands `name` with the search domains, and returns the fully qualified names in the order
    /// in which to query them.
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

    /// Returns the records of the first candidate name that has any.
    ///
    /// The same host name in a later search domain may be another cluster. So if a name server has timed
    /// out for a candidate, and no other server has answered, only the name as given remains to be tried.
    ///
    /// A name server can overtake a slow one only with the records of the same candidate.
    async fn lookup(
        &self,
        name: &str,
        candidates: &[Name],
        kind: RecordType,
    ) -> Result<Vec<RData>, Error> {
        let mut failure = None;
        let as_given = dns_name(name);
        for candidate in candidates {
            if failure.as_ref().is_some_and(is_silence) && as_given.as_ref() != Some(candidate) {
                continue;
            }
            match self.query(name, candidate, kind).await {
                Ok(records) => return Ok(records),
                Err(error) if is_silence(&error) => failure = Some(error),
                // A failed name server explains more than a name that does not exist.
                Err(error) if failure.as_ref().is_none_or(is_absent) => failure = Some(error),
                Err(_) => {}
            }
        }
        Err(failure.unwrap_or_else(|| Error::no_such_host().within(format_args!("lookup {name}"))))
    }

    /// Asks the name servers for one candidate, until a server has records, a server reports the
    /// candidate as absent, or all attempts have failed.
    async fn query(
        &self,
        name: &str,
        candidate: &Name,
        kind: RecordType,
    ) -> Result<Vec<RData>, Error> {
        let mut attempt = 1;
        loop {
            let mut queries: Vec<BoxFuture<'_, _>> = Vec::new();
            for server in &self.servers {
                queries.push(Box::pin(async move {
                    let found = if kind == RecordType::A && self.asks_for_ipv6 {
                        both_families(server, candidate).await
                    } else {
                        server.records(candidate, kind).await
                    };
                    found.map_err(|error| failed(name, server, error))
                }));
            }
            // The race waits for earlier name servers, which may know private names that a public
            // name server does not.
            let mut errors = match race(queries, is_absent).await {
                Ok(records) => return Ok(records),
                Err(errors) => errors,
            };
            match errors.iter().position(is_absent) {
                Some(at) => return Err(errors.swap_remove(at)),
                None if attempt == self.attempts => {
                    let find = |cause| errors.iter().position(|error| error.cause() == cause);
                    let at = find(Cause::FailedQuery).or(find(Cause::SilentNameServer));
                    return Err(errors.swap_remove(at.unwrap_or(0)));
                }
                None => attempt += 1,
            }
        }
    }
}

/// Whether a name server has reported that the name does not exist.
fn is_absent(error: &Error) -> bool {
    error.cause() == Cause::NoSuchHost
}

fn is_silence(error: &Error) -> bool {
    error.cause() == Cause::SilentNameServer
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

/// Converts a host name to a DNS name. The name is built from raw labels, because hickory's text
/// parser refuses underscores within a label.
fn dns_name(name: &str) -> Option<Name> {
    let labels = || name.split('.').map(str::as_bytes);
    labels().all(is_label).then(|| Name::from_labels(labels()).ok())?
}

/// Converts a name from a DNS record to a string without the trailing dot. Returns `None` for the
/// root and for an invalid host name, because the result is put into URLs and compared with
/// certificates.
fn host_name(name: &Name) -> Option<String> {
    let labels: Vec<_> = name.iter().map(String::from_utf8_lossy).collect();
    (!labels.is_empty() && name.iter().all(is_label)).then(|| labels.join("."))
}

#[cfg(test)]
mod tests;
