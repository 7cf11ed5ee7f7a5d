//! An IP address or a network in CIDR notation.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

/// An IP network (CIDR block), which may be a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network(IpNet);

impl Network {
    /// Parses `10.0.0.5`, `10.0.0.0/24` or their IPv6 forms.
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once('/') {
            Some((address, len)) => Self::containing(address.parse().ok()?, len.parse().ok()?),
            None => Some(Self(text.parse::<IpAddr>().ok()?.to_canonical().into())),
        }
    }

    /// Returns the network with this prefix length that contains `address`, or `None` if the
    /// address has fewer bits than `prefix_len`. An IPv4-mapped address, as an IPv4 client of an
    /// IPv6 socket has, counts as IPv4.
    pub fn containing(address: IpAddr, prefix_len: u8) -> Option<Self> {
        Some(Self(IpNet::new(address.to_canonical(), prefix_len).ok()?.trunc()))
    }

    /// Returns the length of the network prefix in bits.
    pub fn prefix_len(self) -> u8 {
        self.0.prefix_len()
    }

    /// Returns whether the network consists of a single address.
    pub fn is_single(self) -> bool {
        self.0.prefix_len() == self.0.max_prefix_len()
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_single() { self.0.addr().fmt(f) } else { self.0.fmt(f) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_networks_are_normalized() {
        for (text, shown) in [
            ("10.0.0.5", "10.0.0.5"),
            ("10.0.0.5/32", "10.0.0.5"),
            ("10.0.1.5/23", "10.0.0.0/23"),
            ("10.0.0.5/0", "0.0.0.0/0"),
            ("::ffff:10.0.0.5", "10.0.0.5"),
            ("2001:DB8::1/32", "2001:db8::/32"),
            ("::1/0", "::/0"),
        ] {
            assert_eq!(Network::parse(text).expect(text).to_string(), shown);
        }
        for text in ["db1", "10.0.0.5:2379", "10.0.0.0/33", "10.0.0.0/", "::/129", "10.0.0"] {
            assert_eq!(Network::parse(text), None, "{text}");
        }
    }
}
