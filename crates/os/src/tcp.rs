//! TCP listeners and socket options that match Go's `net` package: which address of a host name is
//! bound, and how keepalive detects a dead peer.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::time::Duration;

pub use etch_net::keepalive::limit_unacknowledged;
use rustix::net::{AddressFamily, bind, listen, sockopt};

use crate::system::{CAN_SHARE_A_BOUND_PORT, tcp_socket};

/// The listen backlog, which the kernel may cap at a lower value. The standard library's 128 is too
/// small when all clients reconnect at once.
const BACKLOG: i32 = 4096;

/// Creates a non-blocking listener on `host:port`.
///
/// As in Go, a host name is bound to its first IPv4 address if it has one, and a wildcard address,
/// even `0.0.0.0`, accepts both IPv4 and IPv6. On a system without IPv6, every wildcard address
/// accepts IPv4. `shared` sets `SO_REUSEPORT`, so that other sockets with that option can listen on
/// the same port.
///
/// # Errors
/// Fails if the address is invalid, or cannot be resolved or bound.
pub fn listen_on(address: &str, shared: bool) -> io::Result<TcpListener> {
    let found = match etch_net::split_host_port(address) {
        Some(("", port)) => vec![SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))],
        Some((host, port)) => etch_net::resolve_blocking(host, port)?,
        None => return Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid host or port")),
    };
    let Some(address) = choose(&found) else {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    };
    if !address.ip().to_canonical().is_unspecified() {
        return open(address, address.is_ipv6(), shared);
    }
    match open((Ipv6Addr::UNSPECIFIED, address.port()).into(), false, shared) {
        // The system may lack IPv6. But if the IPv6 port that was asked for is in use, its clients
        // would reach another program.
        Err(error) if address.is_ipv4() || error.kind() != io::ErrorKind::AddrInUse => {
            open((Ipv4Addr::UNSPECIFIED, address.port()).into(), false, shared)
        }
        bound => bound,
    }
}

/// A reserved loopback port, which the kernel does not assign to sockets that bind port 0.
///
/// A listener can bind the port by its number. Connections are refused while there is no such
/// listener. On macOS the port is not reserved, but only free at the time of creation.
pub struct ReservedPort {
    address: SocketAddr,
    _socket: Option<TcpListener>,
}

impl ReservedPort {
    /// Reserves a free port.
    ///
    /// # Errors
    /// Fails if the socket cannot be created or bound.
    pub fn new() -> io::Result<Self> {
        let socket = TcpListener::from(tcp_socket(AddressFamily::INET)?);
        sockopt::set_socket_reuseaddr(&socket, true)?;
        bind(&socket, &SocketAddr::from(([127, 0, 0, 1], 0)))?;
        Ok(Self {
            address: socket.local_addr()?,
            _socket: CAN_SHARE_A_BOUND_PORT.then_some(socket),
        })
    }

    /// Returns the `http://` URL of the port.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

fn choose(found: &[SocketAddr]) -> Option<SocketAddr> {
    found.iter().find(|address| address.is_ipv4()).or(found.first()).copied()
}

fn open(address: SocketAddr, only_ipv6: bool, shared: bool) -> io::Result<TcpListener> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = tcp_socket(family)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if shared {
        sockopt::set_socket_reuseport(&socket, true)?;
    }
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, only_ipv6)?;
    }
    bind(&socket, &address)?;
    listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// Converts an IPv4-mapped IPv6 address, which a dual-stack socket reports for an IPv4 client, to
/// the plain IPv4 address.
pub fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Enables `TCP_NODELAY` and TCP keepalive on an accepted connection. Keepalive probes begin after
/// `probe_after` without traffic. Options that the socket rejects are skipped.
pub fn tune(socket: impl AsFd, probe_after: Duration) {
    let _ = sockopt::set_tcp_nodelay(&socket, true);
    etch_net::keepalive::enable(&socket, probe_after);
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, TcpStream};

    use super::*;

    #[test]
    fn a_names_first_ipv4_address_is_taken() {
        let all = ["[::1]:1", "127.0.0.1:1", "127.0.0.2:1"].map(|a| a.parse().expect("an address"));
        assert_eq!(choose(&all), Some(all[1]));
        assert_eq!(choose(&all[..1]), Some(all[0]));
        assert_eq!(choose(&[]), None);
    }

    #[test]
    fn a_wildcard_is_for_both_families() {
        for address in ["0.0.0.0:0", "[::]:0", ":0"] {
            let listener = listen_on(address, false).expect("it binds");
            let bound = listener.local_addr().expect("it is bound");
            if bound.is_ipv4() {
                // The system has no IPv6, so there is nothing to test.
                continue;
            }
            assert_eq!(bound.ip(), Ipv6Addr::UNSPECIFIED, "{address}");
            for client in ["127.0.0.1", "::1"] {
                let client: IpAddr = client.parse().expect("an address");
                TcpStream::connect((client, bound.port())).expect("it answers");
                let seen = loop {
                    match listener.accept() {
                        Ok((_, remote)) => break plain(remote),
                        Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
                    }
                };
                assert_eq!(seen.ip(), client);
            }
        }
    }

    #[test]
    fn an_ipv6_wildcard_does_not_fall_back_if_its_port_is_in_use() {
        // Without IPv6 there is nothing to test.
        let Ok(other) = listen_on("[::1]:0", false) else { return };
        let port = other.local_addr().expect("it is bound").port();
        let error = listen_on(&format!("[::]:{port}"), false).expect_err("the port is in use");
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn a_port_is_shared_by_those_who_all_want_it() {
        let first = listen_on("127.0.0.1:0", true).expect("it binds");
        let address = first.local_addr().expect("it is bound").to_string();
        listen_on(&address, true).expect("shared");
        let alone = listen_on(&address, false).map_err(|e| e.kind());
        assert_eq!(alone.err(), Some(io::ErrorKind::AddrInUse));
    }

    #[test]
    fn one_address_is_bound_alone() {
        let first = listen_on("127.0.0.1:0", false).expect("it binds");
        let port = first.local_addr().expect("it is bound").port();
        assert!(first.local_addr().is_ok_and(|address| address.is_ipv4()));
        assert_eq!(
            listen_on(&format!("127.0.0.1:{port}"), false).map_err(|e| e.kind()).err(),
            Some(io::ErrorKind::AddrInUse)
        );
    }

    #[test]
    fn a_peer_that_vanished_is_found_out() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("it binds");
        let socket =
            TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it answers");
        tune(&socket, Duration::from_secs(30));
        assert_eq!(sockopt::socket_keepalive(&socket), Ok(true));
        assert_eq!(sockopt::tcp_keepidle(&socket), Ok(Duration::from_secs(30)));
    }
}
