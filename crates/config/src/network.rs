//! An IP address or a network in CIDR notation, by which a limit selects clients. Not here: URLs (`urls`).

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The addresses that have the same leading bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    first: IpAddr,
    prefix_len: u32,
}

impl Network {
    /// Parses `10.0.0.5`, `10.0.0.0/24` or their IPv6 forms.
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once('/') {
            Some((address, len)) => Self::containing(address.parse().ok()?, len.parse().ok()?),
            None => {
                let first = text.parse::<IpAddr>().ok()?.to_canonical();
                Some(Self { first, prefix_len: bits(first) })
            }
        }
    }

    /// The network with this prefix length that contains `address`; `None` if the address is shorter. An IPv4 client
    /// of an IPv6 socket has a mapped address, which counts as IPv4.
    pub fn containing(address: IpAddr, prefix_len: u32) -> Option<Self> {
        let address = address.to_canonical();
        let host_bits = bits(address).checked_sub(prefix_len)?;
        let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
        let first = match address {
            IpAddr::V4(v4) => Ipv4Addr::from_bits(v4.to_bits() & mask as u32).into(),
            IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & mask).into(),
        };
        Some(Self { first, prefix_len })
    }

    /// The number of leading bits that its addresses share.
    pub fn prefix_len(self) -> u32 {
        self.prefix_len
    }

    /// Whether it is one address.
    pub fn is_single(self) -> bool {
        self.prefix_len == bits(self.first)
    }
}

fn bits(address: IpAddr) -> u32 {
    if address.is_ipv4() { Ipv4Addr::BITS } else { Ipv6Addr::BITS }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_single() {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}/{}", self.first, self.prefix_len),
        }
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
