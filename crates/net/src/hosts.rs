//! Lookups in the contents of `/etc/hosts`.
//!
//! As in Go, any word is accepted as a host name, even if it would be invalid in DNS.

use std::net::{IpAddr, SocketAddr};

use crate::address::{literal, parse_ip};

/// The contents of `/etc/hosts`.
#[derive(Debug, Default)]
pub(crate) struct Hosts(pub(crate) String);

impl Hosts {
    /// All addresses of a name.
    pub(crate) fn addresses(&self, name: &str, port: u16) -> Vec<SocketAddr> {
        let name = name.trim_end_matches('.');
        let entries = self.entries().filter(|(_, known)| known.eq_ignore_ascii_case(name));
        entries.filter_map(|(address, _)| literal(address, port)?.ok()).collect()
    }

    /// All names of an address.
    pub(crate) fn names(&self, ip: IpAddr) -> Vec<String> {
        let is_it = |address| parse_ip(address).is_some_and(|known| known.to_canonical() == ip);
        self.entries().filter(|(address, _)| is_it(address)).map(|(_, name)| name.into()).collect()
    }

    /// Pairs of an address and a name without a final dot.
    fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().flat_map(|line| {
            let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
            let address = words.next().unwrap_or_default();
            words.map(move |name| (address, name.trim_end_matches('.')))
        })
    }
}
