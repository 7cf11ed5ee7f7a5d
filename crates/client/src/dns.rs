//! Looks up SRV records, and orders them as RFC 2782 says.

use etch_net::Resolver;

use crate::error::Result;

/// The target of an SRV record: a host and port, with priority and weight.
pub use etch_net::Service;

/// A DNS resolver that queries the system's name servers.
pub struct Dns {
    pub(crate) resolver: Resolver,
}

debug_fields!(Dns {});

impl Dns {
    /// Reads the name servers and the search list from `/etc/resolv.conf`. The default server is this machine.
    pub fn system() -> Result<Dns> {
        Ok(Dns { resolver: Resolver::system() })
    }

    /// Looks up the SRV records of `_service._tcp.domain`. Returns at least one host, or an error
    /// with the same message as Go's resolver.
    pub async fn services(&self, service: &str, domain: &str) -> Result<Vec<Service>, String> {
        self.resolver.services(service, domain).await.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    use std::net::Ipv4Addr;

    use tokio::net::UdpSocket;

    /// The SRV records of a test zone, each as `(name, [(priority, weight, port, target)])`.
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

    /// Encodes a domain name in DNS wire format.
    fn wire(name: &str) -> Vec<u8> {
        let mut out = Vec::new();
        for label in name.split('.').filter(|label| !label.is_empty()) {
            out.push(label.len() as u8);
            out.extend_from_slice(label.as_bytes());
        }
        out.push(0);
        out
    }

    /// Builds the response to a DNS query: the matching records of `ZONE`, or NXDOMAIN.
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
        // The header of an authoritative response.
        out.extend_from_slice(&[0x85, 0x80 | code, 0, 1, 0, records.len() as u8, 0, 0, 0, 0]);
        out.extend_from_slice(question);
        for (priority, weight, port, target) in records {
            let target = wire(target);
            // The record's header: a pointer to the question's name, type SRV, class IN, TTL 60 s.
            out.extend_from_slice(&[0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 60]);
            out.extend_from_slice(&(6 + target.len() as u16).to_be_bytes());
            for number in [priority, weight, port] {
                out.extend_from_slice(&number.to_be_bytes());
            }
            out.extend_from_slice(&target);
        }
        out
    }

    /// Starts a test name server. Returns a resolver that queries the server, and the server's
    /// address.
    pub(crate) async fn dns() -> (Dns, String) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let server = socket.local_addr().expect("an address");
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                let _ = socket.send_to(&answer(&query[..length]), from).await;
            }
        });
        (Dns { resolver: Resolver::with_name_server(server) }, server.to_string())
    }
}
