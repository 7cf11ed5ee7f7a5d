//! Before a member bootstraps a cluster alone, it listens for a running cluster that already has it as a member. That
//! happens if it has lost its disk and its flags name only itself, as kubeadm writes them for the first member: it then
//! has its old ids, and would serve an empty store under them. Its flags name no member to ask, but the others keep
//! dialing it, with or without a leader. Not here: requests that arrive later (`etch_member::cluster::outsider`).

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_config::{Config, Url};
use etch_host::logging::Logger;
use etch_host::{log_info, tcp};
use etch_member::cluster::outsider::{Caller, SoleFounder};
use etch_rpc::{Protocol, sniff};
use etch_tls::{Bounds, HandshakeLimiter, SanCheck};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::{Request, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use super::accept::Listener;
use super::port::{Port, PortKind, Socket};
use crate::http::{Http1Limits, error, serve_http1};

/// The listening time on loopback. Members of etch and etcd retry a refused connection every 100 ms.
const LOOPBACK_LISTEN_TIME: Duration = Duration::from_millis(300);
/// While a machine is down its peers get no answer, and TCP retransmits their SYN after a second, then backs off. They
/// redial one second after the election timeout, so no pause is longer than that timeout.
const SYN_RETRANSMIT_TIMEOUT: Duration = Duration::from_secs(1);
const LISTEN_MARGIN: Duration = Duration::from_millis(500);
/// How much longer a connection that was accepted in time may take to send its request.
const REQUEST_GRACE: Duration = Duration::from_secs(1);
const ACCEPT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The limit of connections that are read concurrently. Others wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 64;

/// Listens for a request that shows this member to be part of a running cluster. Requests get status 503 meanwhile.
///
/// # Errors
/// Such a request arrived.
pub fn check_not_called(
    config: &Config,
    us: SoleFounder,
    listeners: &[Listener],
    log: &Logger,
) -> Result<(), String> {
    let Some(time) = listening_time(config) else { return Ok(()) };
    log_info!(log, "listening for members of an existing cluster before starting a new one", "timeout" => time);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|why| format!("cannot start a runtime: {why}"))?;
    let Some(caller) = runtime.block_on(listen(us, listeners, time)) else { return Ok(()) };
    Err(format!(
        "member {:x} has already been bootstrapped: {caller} has it in cluster {:x}, and its data is not in {}. \
         Remove it from the cluster, add it again, and start it on an empty directory with \
         --initial-cluster-state=existing. To begin a new cluster instead, stop the old members, or use another \
         --initial-cluster-token (also for the restore of a snapshot)",
        us.identity.member, caller.cluster, config.data_dir
    ))
}

/// The longest pause between two connection attempts of another member; `None` if no member can know the port.
fn listening_time(config: &Config) -> Option<Duration> {
    let is_random =
        |url: &Url| !url.is_unix() && url.split_host().is_some_and(|(_, port)| port == "0");
    if config.listen_peer_urls.iter().all(is_random) {
        return None;
    }
    let is_loopback =
        |host: &str| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let is_local =
        |url: &Url| url.is_unix() || url.split_host().is_some_and(|(host, _)| is_loopback(host));
    Some(if config.initial_advertise_peer_urls.iter().all(is_local) {
        LOOPBACK_LISTEN_TIME
    } else {
        Duration::from_millis(config.election_timeout).max(SYN_RETRANSMIT_TIMEOUT) + LISTEN_MARGIN
    })
}

async fn listen(us: SoleFounder, listeners: &[Listener], time: Duration) -> Option<Caller> {
    let reader = Reader {
        us,
        handshakes: HandshakeLimiter::new(Bounds::default()),
        caller: RefCell::default(),
    };
    let (began, mut connections) = (Instant::now(), FuturesUnordered::new());
    let mut is_accepting = true;
    while is_accepting || (!connections.is_empty() && began.elapsed() < time + REQUEST_GRACE) {
        // Read the clock first, so that the last round accepts all connections that arrived in time.
        let is_last = began.elapsed() >= time;
        for listener in listeners.iter().filter(|l| is_accepting && l.port.kind == PortKind::Peer) {
            while connections.len() < CONNECTIONS_MAX
                && let Ok(socket) = listener.try_accept()
            {
                connections.push(reader.read(socket, Arc::clone(&listener.port)));
            }
        }
        is_accepting = !is_last;
        tokio::select! {
            // A connection that fails says nothing about a cluster.
            Some(_) = connections.next() => {}
            () = tokio::time::sleep(ACCEPT_POLL_INTERVAL) => {}
        }
        if let Some(caller) = reader.caller.take() {
            return Some(caller);
        }
    }
    None
}

/// Reads one request from each connection.
struct Reader {
    us: SoleFounder,
    handshakes: Rc<HandshakeLimiter>,
    caller: RefCell<Option<Caller>>,
}

impl Reader {
    async fn read(&self, socket: Socket, port: Arc<Port>) -> io::Result<()> {
        match socket {
            Socket::Tcp(socket) => {
                let remote = socket.peer_addr().ok().map(tcp::plain);
                socket.set_nonblocking(true)?;
                self.read_any(TcpStream::from_std(socket)?, remote, &port).await
            }
            Socket::Unix(socket) => {
                socket.set_nonblocking(true)?;
                self.read_any(UnixStream::from_std(socket)?, None, &port).await
            }
        }
    }

    /// Verifies certificates as the running member does, so that only a member can stop the start.
    async fn read_any<IO>(&self, io: IO, remote: Option<SocketAddr>, port: &Port) -> io::Result<()>
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        match (sniff(io, REQUEST_GRACE).await?, &port.tls) {
            ((Protocol::Tls, io), Some(tls)) => {
                let san = if port.skip_san { SanCheck::Skip } else { SanCheck::Demand };
                let secured = tls.accept(io, remote, &self.handshakes, san).await;
                self.read_http(secured.map_err(|refused| io::Error::other(refused.why))?.io).await
            }
            ((_, io), _) if port.plain => self.read_http(io).await,
            _ => Ok(()),
        }
    }

    async fn read_http<IO>(&self, io: IO) -> io::Result<()>
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let answer = |request: Request<Bytes>| {
            if let Some(caller) = Caller::of(request.headers(), self.us.identity.member)
                && self.us.is_known_to(&caller)
            {
                self.caller.replace(Some(caller));
            }
            let mut response = error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
            response
                .headers_mut()
                .insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
            std::future::ready(response)
        };
        let limits = Http1Limits::default();
        serve_http1(io, &limits, std::future::pending(), answer).await.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etch_config::urls::parse_list;

    #[test]
    fn the_listening_time_depends_on_the_peer_urls() {
        for (listen, advertise, election_timeout, ms) in [
            ("http://127.0.0.1:0", "http://10.0.0.1:2380", 1000, None),
            ("http://localhost:2380", "http://localhost:2380", 5000, Some(300)),
            ("http://[::1]:2380", "http://[::1]:2380", 1000, Some(300)),
            ("http://0.0.0.0:2380", "http://127.0.0.1:2380,http://a:2380", 100, Some(1500)),
            ("http://0.0.0.0:2380", "http://10.0.0.1:2380", 5000, Some(5500)),
        ] {
            let config = Config {
                listen_peer_urls: parse_list(listen).expect("URLs"),
                initial_advertise_peer_urls: parse_list(advertise).expect("URLs"),
                election_timeout,
                ..Config::default()
            };
            assert_eq!(listening_time(&config), ms.map(Duration::from_millis), "{advertise}");
        }
    }
}
