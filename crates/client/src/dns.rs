//! The hosts that DNS names for a service (SRV records), in the order that RFC 2782 gives them, and what went wrong in
//! the words of etcd's tools. Not here: what the hosts are for (`net::srv` makes endpoints of them).

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use futures_util::future::BoxFuture;
use hickory_resolver::TokioResolver;
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::RData;
use hickory_resolver::system_conf::read_system_conf;

use crate::error::{Error, Result};

/// A host that offers a service.
///
/// ```
/// use etch_client::dns::Service;
///
/// let one = Service { host: "m1.example.com.".into(), port: 2380, priority: 0, weight: 0 };
/// assert_eq!(one.host_without_dot(), "m1.example.com");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Its name as DNS gives it, with the final dot.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// Lower ones come first.
    pub priority: u16,
    /// Its share among those of its priority.
    pub weight: u16,
}

impl Service {
    /// The name as URLs and certificates have it.
    pub fn host_without_dot(&self) -> &str {
        self.host.trim_end_matches('.')
    }
}

/// The system's name servers.
///
/// ```
/// use etch_client::{Result, dns::Dns};
///
/// async fn members() -> Result<Vec<String>, String> {
///     let dns = Dns::system().map_err(|error| error.to_string())?;
///     let found = dns.services("etcd-server", "example.com").await?;
///     Ok(found.into_iter().map(|member| member.host).collect())
/// }
/// ```
pub struct Dns {
    resolver: TokioResolver,
    /// The first of the name servers, for messages.
    server: String,
}

impl Dns {
    /// As the system is configured.
    pub fn system() -> Result<Dns> {
        let none = |error: NetError| Error::NoEndpoint(format!("no name server: {error}"));
        let (config, options) = read_system_conf().map_err(none)?;
        let server = config.name_servers().first().map_or_else(String::new, |server| {
            let port = server.connections.first().map_or(53, |connection| connection.port);
            SocketAddr::new(server.ip, port).to_string()
        });
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        Ok(Dns { resolver: builder.with_options(options).build().map_err(none)?, server })
    }

    /// The hosts that offer a service over TCP in a domain, at least one. The error is Go's text.
    pub async fn services(&self, service: &str, domain: &str) -> Result<Vec<Service>, String> {
        let name = format!("_{service}._tcp.{domain}");
        // The dot at the end keeps the search list out of it.
        let found = self.srv_lookup(format!("{}.", name.trim_end_matches('.'))).await;
        let found = found.map_err(|error| self.why(&name, &error))?;
        let records = found.answers().iter().filter_map(|answer| match &answer.data {
            // The root as the host says that the domain has no such service (RFC 2782).
            RData::SRV(srv) if !srv.target.is_root() => Some(Service {
                host: srv.target.to_utf8(),
                port: srv.port,
                priority: srv.priority,
                weight: srv.weight,
            }),
            _ => None,
        });
        let records: Vec<_> = records.collect();
        if records.is_empty() {
            return Err(format!("lookup {name} on {}: no such host", self.server));
        }
        Ok(in_order(records, fastrand::u32))
    }

    /// Boxed, so that the resolver is not compiled again in each crate that awaits it.
    fn srv_lookup(&self, name: String) -> BoxFuture<'_, Result<Lookup, NetError>> {
        Box::pin(self.resolver.srv_lookup(name))
    }

    /// Why a name was not found.
    fn why(&self, name: &str, error: &NetError) -> String {
        let why = match error {
            NetError::Dns(DnsError::NoRecordsFound(_)) => "no such host".to_owned(),
            NetError::Dns(DnsError::ResponseCode(_)) => "server misbehaving".to_owned(),
            NetError::Timeout => "i/o timeout".to_owned(),
            other => other.to_string(),
        };
        format!("lookup {name} on {}: {why}", self.server)
    }
}

/// Smaller priorities first; within one by lot, those of more weight sooner.
fn in_order(
    mut records: Vec<Service>,
    mut draw: impl FnMut(RangeInclusive<u32>) -> u32,
) -> Vec<Service> {
    // Those without weight stand first in the sum, so that they have a chance at all.
    records.sort_by_key(|r| (r.priority, r.weight));
    let mut out = Vec::with_capacity(records.len());
    while let Some(priority) = records.first().map(|r| r.priority) {
        let same = records.iter().take_while(|r| r.priority == priority);
        let total = same.map(|r| u32::from(r.weight)).sum();
        let mut left = draw(0..=total);
        let drawn = records.iter().position(|r| {
            let weight = u32::from(r.weight);
            let is_it = left <= weight;
            left = left.saturating_sub(weight);
            is_it
        });
        out.push(records.remove(drawn.unwrap_or_default()));
    }
    out
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    use std::net::{IpAddr, Ipv4Addr};

    use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
    use tokio::net::UdpSocket;

    /// `(query, [(priority, weight, port, target)])`.
    type Zone = &'static [(&'static str, &'static [(u16, u16, u16, &'static str)])];

    const ZONE: Zone = &[
        ("_etcd-client-ssl._tcp.both.test", &[(0, 0, 2379, "s.both.test")]),
        (
            "_etcd-client._tcp.both.test",
            &[(20, 1, 1, "late.both.test"), (10, 1, 2, "early.both.test")],
        ),
        ("_etcd-client-blue._tcp.both.test", &[(0, 0, 7, "blue.both.test")]),
        ("_etcd-client._tcp.off.test", &[(0, 0, 0, "")]),
    ];

    /// A name as it is sent.
    fn wire(name: &str) -> Vec<u8> {
        let mut out = Vec::new();
        for label in name.split('.').filter(|label| !label.is_empty()) {
            out.push(label.len() as u8);
            out.extend_from_slice(label.as_bytes());
        }
        out.push(0);
        out
    }

    /// The answer to a query: the zone's records, or that there is no such name.
    fn answer(query: &[u8]) -> Vec<u8> {
        let mut at = 12;
        let mut labels = Vec::new();
        while query[at] != 0 {
            let length = usize::from(query[at]);
            labels.push(String::from_utf8_lossy(&query[at + 1..=at + length]).to_lowercase());
            at += length + 1;
        }
        let question = &query[12..at + 5];
        let name = labels.join(".");
        let records = ZONE.iter().find(|(n, _)| *n == name).map_or(&[][..], |(_, r)| *r);
        let code = if records.is_empty() { 3 } else { 0 };
        let mut out = query[..2].to_vec();
        // An authority's answer to what was asked, with so many records.
        out.extend_from_slice(&[0x85, 0x80 | code, 0, 1, 0, records.len() as u8, 0, 0, 0, 0]);
        out.extend_from_slice(question);
        for (priority, weight, port, target) in records {
            let target = wire(target);
            // The name is that of the question; SRV, IN, for a minute.
            out.extend_from_slice(&[0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 60]);
            out.extend_from_slice(&(6 + target.len() as u16).to_be_bytes());
            for number in [priority, weight, port] {
                out.extend_from_slice(&number.to_be_bytes());
            }
            out.extend_from_slice(&target);
        }
        out
    }

    /// A resolver that asks a name server of our own, and that server's address.
    pub(crate) async fn dns() -> (Dns, String) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let mut connection = ConnectionConfig::udp();
        connection.port = socket.local_addr().expect("an address").port();
        let server = socket.local_addr().expect("an address").to_string();
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                let _ = socket.send_to(&answer(&query[..length]), from).await;
            }
        });
        let mut ours = NameServerConfig::udp(IpAddr::V4(Ipv4Addr::LOCALHOST));
        ours.connections = vec![connection];
        let config = ResolverConfig::from_name_servers(vec![ours]);
        let resolver =
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default()).build();
        (Dns { resolver: resolver.expect("a resolver"), server: server.clone() }, server)
    }

    #[test]
    fn weight_decides_within_a_priority() {
        let record =
            |priority, weight, name: &str| Service { host: name.into(), port: 1, priority, weight };
        let records = || {
            vec![
                record(2, 9, "last"),
                record(1, 0, "never"),
                record(1, 30, "c"),
                record(1, 10, "b"),
            ]
        };
        let hosts = |draw: fn(RangeInclusive<u32>) -> u32| -> Vec<String> {
            in_order(records(), draw).into_iter().map(|r| r.host).collect()
        };
        assert_eq!(hosts(|r| *r.start()), ["never", "b", "c", "last"]);
        assert_eq!(hosts(|r| *r.end()), ["c", "b", "never", "last"]);
        assert_eq!(hosts(|r| (*r.end()).min(10)), ["b", "c", "never", "last"]);
        let mut firsts = std::collections::BTreeMap::new();
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..4000 {
            let order = in_order(records(), |r| rng.u32(r));
            *firsts.entry(order[0].host.clone()).or_insert(0) += 1;
        }
        assert!((2700..3300).contains(&firsts["c"]), "three quarters: {firsts:?}");
    }
}
