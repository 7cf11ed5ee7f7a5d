//! The syntax of all addresses: `host:port` and IP addresses here; URLs, endpoints, member lists
//! and networks in the submodules.

pub(crate) mod endpoint;
pub(crate) mod members;
pub(crate) mod network;
pub mod peers;
pub(crate) mod url_error;
pub mod urls;

use std::net::{IpAddr, SocketAddr, SocketAddrV6};

use crate::Error;

/// Splits `host:port`. An IPv6 host is in brackets, which are removed.
pub fn split_host_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = split_at_port(address)?;
    if !port.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    Some((host, port.parse().ok()?))
}

/// Like [`split_host_port`], but the port may be any text.
fn split_at_port(address: &str) -> Option<(&str, &str)> {
    let (host, port) = address.rsplit_once(':')?;
    match host.strip_prefix('[') {
        Some(inner) => Some((inner.strip_suffix(']')?, port)),
        None if host.contains([':', '[', ']']) => None,
        None => Some((host, port)),
    }
}

/// Formats `host:port`, with brackets around an IPv6 host.
pub fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Parses `host` as an IP address, ignoring an IPv6 zone. Returns `None` for a host name.
pub fn parse_ip(host: &str) -> Option<IpAddr> {
    match host.split_once('%') {
        Some((_, "")) => None,
        Some((ip, _)) => ip.parse().ok().map(IpAddr::V6),
        None => host.parse().ok(),
    }
}

/// Converts an IP literal to a socket address. Returns `None` for a host name, and an error if the
/// IPv6 zone is an unknown network interface.
pub(crate) fn literal(host: &str, port: u16) -> Option<Result<SocketAddr, Error>> {
    let ip = parse_ip(host)?;
    let (IpAddr::V6(ip), Some((_, zone))) = (ip, host.split_once('%')) else {
        return Some(Ok(SocketAddr::new(ip.to_canonical(), port)));
    };
    // A URL writes the percent sign as `%25`, a plain address does not.
    let index = zone.strip_prefix("25").and_then(interface).or_else(|| interface(zone));
    let unknown = || Error::other(format!("address {host}: no such network interface"));
    Some(index.map(|index| SocketAddrV6::new(ip, port, 0, index).into()).ok_or_else(unknown))
}

/// Returns the index of the network interface that an IPv6 zone refers to. The zone is an interface name (on Linux
/// only) or a number.
fn interface(zone: &str) -> Option<u32> {
    #[cfg(target_os = "linux")]
    if let Ok(socket) = std::os::unix::net::UnixDatagram::unbound()
        && let Ok(index) = rustix::net::netdevice::name_to_index(socket, zone)
    {
        return Some(index);
    }
    zone.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_two_parts() {
        for (address, want) in [
            ("127.0.0.1:2379", Some(("127.0.0.1", 2379))),
            ("[::1]:1", Some(("::1", 1))),
            ("host:0", Some(("host", 0))),
            (":5", Some(("", 5))),
            ("host", None),
            ("::1:5", None),
            ("[::1:5", None),
            ("host:", None),
            ("host:+5", None),
            ("host:65536", None),
        ] {
            assert_eq!(split_host_port(address), want, "{address}");
            if let Some((host, port)) = want {
                assert_eq!(join_host_port(host, port), address);
            }
        }
    }

    #[test]
    fn a_zone_is_an_interface_by_name_or_index() {
        let shown = |host| literal(host, 1).map(|found| found.map(|address| address.to_string()));
        for host in ["fe80::1%lo", "fe80::1%25lo", "fe80::1%1", "fe80::1%251"] {
            assert_eq!(shown(host), Some(Ok("[fe80::1%1]:1".to_owned())), "{host}");
        }
        let unknown = Error::other("address fe80::1%25missing0: no such network interface");
        assert_eq!(shown("fe80::1%25missing0"), Some(Err(unknown)));
        // The C library parses "1234" and "10.1" as IPv4 addresses, but Go does not.
        for name in ["1234", "10.1", "10.0.0.1%lo", "fe80::1%", ""] {
            assert_eq!(shown(name), None, "{name}");
        }
    }
}
