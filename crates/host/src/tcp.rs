//! TCP as Go's library sets it up: which address of a name is listened on, and how a peer that is gone without a word is
//! found out. Not here: accepting.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::{AddressFamily, bind, listen, sockopt};

use crate::system::{CAN_SHARE_A_BOUND_PORT, set_send_timeout, tcp_socket};

/// Connections that the kernel may have accepted and we have not yet; its own limit is below this, if at all. std asks for
/// 128, which is too few when all clients come back at once.
const BACKLOG: i32 = 4096;
/// Time between two probes of a quiet connection: Go's.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Unanswered probes in a row before the connection is closed, as in Go.
const PROBES: u32 = 9;

/// Listens on `host:port`, without blocking. Of a name's addresses Go takes the first of IPv4, and a wildcard, also that of IPv4,
/// is for both families. Where the port is shared, others may listen on it who share it as well.
///
/// # Errors
/// The system's.
pub fn listen_on(address: &str, shared: bool) -> io::Result<TcpListener> {
    let found = match etch_net::split_host_port(address) {
        Some(("", port)) => vec![SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))],
        Some((host, port)) => etch_net::resolve_blocking(host, port)?,
        None => return Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid host or port")),
    };
    let Some(address) = choose(&found) else {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    };
    if address.ip().is_unspecified() {
        match open((Ipv6Addr::UNSPECIFIED, address.port()).into(), false, shared) {
            // A system without IPv6.
            Err(_) if address.is_ipv4() => {}
            bound => return bound,
        }
    }
    open(address, address.is_ipv6(), shared)
}

/// A free port of the loopback address, which the kernel gives to no other socket that asks for any port. Connections to
/// it are refused until a listener binds it by its number, and again when that is closed. On macOS it is only free now.
pub struct ReservedPort {
    address: SocketAddr,
    _socket: Option<TcpListener>,
}

impl ReservedPort {
    /// Reserves one.
    ///
    /// # Errors
    /// The system's.
    pub fn new() -> io::Result<Self> {
        let socket = TcpListener::from(tcp_socket(AddressFamily::INET)?);
        sockopt::set_socket_reuseaddr(&socket, true)?;
        bind(&socket, &SocketAddr::from(([127, 0, 0, 1], 0)))?;
        Ok(Self {
            address: socket.local_addr()?,
            _socket: CAN_SHARE_A_BOUND_PORT.then_some(socket),
        })
    }

    /// Its URL without TLS.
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

/// A connection's other end as people know it: an IPv4 client of a socket for both families has an IPv4 address.
pub fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Nothing waits for more to send, and a peer that is gone without a word is noticed: after so long without traffic it is
/// probed. A socket that does not take this serves without.
pub fn tune(socket: impl AsFd, probe_after: Duration) {
    let socket = socket.as_fd();
    let _ = sockopt::set_tcp_nodelay(socket, true);
    let _ = sockopt::set_socket_keepalive(socket, true);
    let _ = sockopt::set_tcp_keepidle(socket, probe_after);
    let _ = sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL);
    let _ = sockopt::set_tcp_keepcnt(socket, PROBES);
}

/// Probes find a quiet peer that is gone; one that still has something to get is found out as soon by this, and not after
/// the quarter of an hour that the kernel sends it anew. It also ends who reads nothing for so long, so it is only for
/// protocols whose clients always read.
pub fn limit_unacknowledged(socket: impl AsFd, probe_after: Duration) {
    set_send_timeout(socket, probe_after + KEEPALIVE_INTERVAL * PROBES);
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
                // A system without IPv6: nothing to see.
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
        limit_unacknowledged(&socket, Duration::from_secs(30));
        assert_eq!(sockopt::socket_keepalive(&socket), Ok(true));
        assert_eq!(sockopt::tcp_keepidle(&socket), Ok(Duration::from_secs(30)));
        #[cfg(target_os = "linux")]
        assert_eq!(sockopt::tcp_user_timeout(&socket), Ok(165_000));
    }
}
