//! Opens a TCP connection to the first address of a host that answers.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::{TcpSocket, TcpStream};

use crate::error::{Cause, Error};
use crate::keepalive;
use crate::race::race;
use crate::resolver::resolve;

/// Options for opening a TCP connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct DialOptions {
    /// The source address to bind, or `None` to let the system choose.
    pub local: Option<IpAddr>,
    /// The timeout for connecting. It starts after the lookup, which has the timeouts of `resolv.conf`: otherwise a slow
    /// name server would make every attempt fail.
    pub timeout: Option<Duration>,
}

/// Connects to a host name or IP address. The connection has `TCP_NODELAY` and [`keepalive`].
pub fn dial(
    host: &str,
    port: u16,
    options: DialOptions,
) -> BoxFuture<'_, Result<TcpStream, Error>> {
    Box::pin(async move {
        let addresses = resolve(host, port).await.map_err(|error| error.within("dial tcp"))?;
        connect_any(addresses, options).await
    })
}

async fn connect_any(
    mut addresses: Vec<SocketAddr>,
    options: DialOptions,
) -> Result<TcpStream, Error> {
    if let Some(local) = options.local {
        addresses.retain(|address| address.is_ipv4() == local.is_ipv4());
    }
    if addresses.len() > 1 {
        addresses.sort_by_cached_key(|address| rank(address.ip(), source_for(*address)));
        addresses = alternate_families(addresses);
    }
    let Some(&first) = addresses.first() else {
        return Err(Error::other("dial tcp: no suitable address found"));
    };
    let mut attempts: Vec<BoxFuture<'_, _>> = Vec::new();
    for to in addresses {
        attempts.push(Box::pin(async move {
            connect(to, options.local).await.map_err(|e| e.within(format_args!("dial tcp {to}")))
        }));
    }
    let connected = race(attempts, |_| false);
    match tokio::time::timeout(options.timeout.unwrap_or(Duration::MAX), connected).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(mut errors)) => {
            // Prefer "connection refused", which is more informative than an error such as a
            // missing route to another of the addresses.
            let refused = Cause::Connect(ErrorKind::ConnectionRefused);
            Err(errors.swap_remove(errors.iter().position(|e| e.cause() == refused).unwrap_or(0)))
        }
        Err(_) => Err(Error::timeout().within(format_args!("dial tcp {first}"))),
    }
}

/// Opens a TCP connection. All outgoing connections begin here, so that each has keepalive.
pub(crate) async fn connect(to: SocketAddr, local: Option<IpAddr>) -> Result<TcpStream, Error> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let socket = socket.map_err(|error| Error::os("socket", &error))?;
    socket.set_nodelay(true).map_err(|error| Error::os("setsockopt", &error))?;
    keepalive::enable(&socket, keepalive::IDLE);
    if let Some(local) = local {
        socket.bind(SocketAddr::new(local, 0)).map_err(|error| Error::os("bind", &error))?;
    }
    socket.connect(to).await.map_err(|error| Error::os("connect", &error))
}

/// Returns the wildcard address with port 0 in the address family of `to`, for binding a client
/// socket.
pub(crate) fn any_port_for(to: SocketAddr) -> SocketAddr {
    if to.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() }
}

/// The source address that the kernel would choose; `None` without a route. No packet is sent.
fn source_for(to: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(any_port_for(to)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Ranks a destination address; lower ranks are dialed first. The choice between IPv6 and IPv4
/// follows RFC 6724, as in Go and the C library. That choice determines our source address, which
/// other members check against our certificate.
fn rank(to: IpAddr, source: Option<IpAddr>) -> u8 {
    let is_global = |ip: Ipv6Addr| ip.segments()[0] >> 13 == 1;
    match (to, source) {
        (_, None) => 3,
        (IpAddr::V6(to), _) if to.is_loopback() || to.is_unicast_link_local() => 0,
        (IpAddr::V6(to), Some(IpAddr::V6(source))) if is_global(to) && is_global(source) => 0,
        (IpAddr::V4(_), _) => 1,
        (IpAddr::V6(_), _) => 2,
    }
}

/// Interleaves IPv6 and IPv4 addresses. If the network drops all packets of one family, the first
/// attempt with the other family then waits for only one attempt.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut seen = [0, 0];
    let numbered = addresses.into_iter().map(|address| {
        let count = &mut seen[usize::from(address.is_ipv4())];
        *count += 1;
        (*count, address)
    });
    let mut numbered: Vec<(usize, SocketAddr)> = numbered.collect();
    numbered.sort_by_key(|(count, _)| *count);
    numbered.into_iter().map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn ipv6_goes_first_only_between_global_addresses() {
        let rank = |to: &str, source: &str| rank(to.parse().expect(to), source.parse().ok());
        let ipv4 = rank("10.0.0.2", "10.0.0.1");
        assert!(rank("2001:db8::2", "2001:db8::1") < ipv4);
        assert!(rank("2001:db8::2", "fe80::1") > ipv4);
        assert!(rank("fd00::2", "fd00::1") > ipv4);
        assert!(rank("10.0.0.2", "no route") > rank("fd00::2", "fd00::1"));
        let [a, b, c, d] =
            ["[::1]:1", "[::2]:1", "[::3]:1", "10.0.0.1:1"].map(|a| a.parse().expect(a));
        assert_eq!(alternate_families(vec![a, b, c, d]), [a, d, b, c]);
    }

    #[tokio::test]
    async fn a_silent_address_is_passed_over() {
        // The kernel drops connection requests while a listener's queue is full.
        let full = TcpSocket::new_v4().expect("a socket");
        full.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let full = full.listen(0).expect("it listens");
        let silent = full.local_addr().expect("bound");
        let short = DialOptions { timeout: Some(Duration::from_millis(100)), local: None };
        let mut queued = vec![TcpStream::connect(silent).await.expect("there is room for one")];
        let error = loop {
            match connect_any(vec![silent], short).await {
                Ok(stream) => queued.push(stream),
                Err(error) => break error,
            }
        };
        assert_eq!(error.to_string(), format!("dial tcp {silent}: i/o timeout"));
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let open = listener.local_addr().expect("bound");
        let stream = connect_any(vec![silent, open], DialOptions::default()).await;
        assert_eq!(stream.expect("connected").peer_addr().expect("connected"), open);
    }

    #[tokio::test]
    async fn a_refusal_names_the_address_and_keeps_its_kind() {
        let reserved = TcpSocket::new_v4().expect("a socket");
        reserved.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let closed = reserved.local_addr().expect("bound");
        let error =
            dial("127.0.0.1", closed.port(), DialOptions::default()).await.expect_err("closed");
        assert_eq!(error.to_string(), format!("dial tcp {closed}: connect: connection refused"));
        assert_eq!(std::io::Error::from(error).kind(), ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn i17068_a_connection_comes_from_the_address_that_was_chosen() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("it binds");
        let port = listener.local_addr().expect("it is bound").port();
        let options = DialOptions { local: Some([127, 0, 0, 7].into()), timeout: None };
        let _connection = dial("127.0.0.1", port, options).await.expect("it connects");
        assert_eq!(Some(listener.accept().expect("it came").1.ip()), options.local);
        let other_family = dial("::1", port, options).await.expect_err("no address");
        assert_eq!(other_family.to_string(), "dial tcp: no suitable address found");
    }
}
