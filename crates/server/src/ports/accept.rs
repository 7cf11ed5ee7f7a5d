//! Accepts connections and gives each to a network thread.

mod shares;

use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use etch_member::Member;
use etch_os::logging::Logger;
use etch_os::{UnixSocket, log_warn, tcp};
use etch_rpc::stop::{Client, Clients};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use self::shares::Shares;
pub use self::shares::{Slot, check_threads};
use super::port::{Port, PortKind, Socket};
use crate::watchdog::{REPORT_INTERVAL, Watchdog};

/// A bound socket and its settings.
pub struct Listener {
    socket: Bound,
    /// The settings for this listener's connections.
    pub port: Arc<Port>,
}

enum Bound {
    Tcp(TcpListener),
    Unix(UnixSocket),
}

/// The pause after an accept error, such as running out of file descriptors.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(50);
/// The pause after a socket could not be registered with the runtime.
const REGISTER_ERROR_BACKOFF: Duration = Duration::from_secs(1);
/// The minimum time between two warnings that a port has reached its connection limit.
const FULL_WARNING_INTERVAL: Duration = Duration::from_secs(60);

impl Listener {
    /// Binds `host:port`. If `shared`, other sockets may bind it too (`SO_REUSEPORT`).
    pub fn tcp(address: &str, shared: bool, port: Arc<Port>) -> io::Result<Self> {
        Ok(Self { socket: Bound::Tcp(tcp::listen_on(address, shared)?), port })
    }

    /// Binds a Unix socket.
    pub fn unix(path: &Path, port: Arc<Port>) -> io::Result<Self> {
        Ok(Self { socket: Bound::Unix(UnixSocket::bind(path)?), port })
    }

    /// Returns the listener's URL, with a plaintext scheme if the port accepts plaintext.
    pub fn url(&self) -> String {
        let scheme = if matches!(self.socket, Bound::Unix(_)) { "unix" } else { "http" };
        format!("{scheme}{}://{}", if self.port.plain { "" } else { "s" }, self.address())
    }

    /// The listener's address or socket path, for display.
    pub fn address(&self) -> String {
        match &self.socket {
            Bound::Tcp(socket) => {
                socket.local_addr().map_or_else(|e| e.to_string(), |a| a.to_string())
            }
            Bound::Unix(socket) => socket.path().display().to_string(),
        }
    }
}

/// An accepted connection on its way to a network thread.
pub struct Accepted {
    /// The socket, non-blocking.
    pub socket: Socket,
    /// The settings of the port that accepted the connection.
    pub port: Arc<Port>,
    /// The connection's permit from the port's share of file descriptors.
    pub slot: Arc<Slot>,
    /// The connection's entry in the list that a stop works through.
    pub client: Client,
}

/// The channel to one network thread, and its connection count.
#[derive(Clone)]
pub struct NetThreadHandle {
    /// Sends accepted connections to the thread.
    pub sender: mpsc::UnboundedSender<Accepted>,
    /// The number of the thread's open connections, including those still in the channel.
    pub connections: Arc<AtomicUsize>,
}

/// Handles to all network threads.
pub struct NetThreads {
    /// The threads for clients. A connection goes to the one that has the fewest.
    pub clients: Vec<NetThreadHandle>,
    /// The thread for connections with other members.
    pub peers: NetThreadHandle,
    /// Receives the progress of the client ports' acceptors.
    pub watchdog: Watchdog,
}

impl NetThreads {
    fn choose(&self, kind: PortKind) -> Option<&NetThreadHandle> {
        match kind {
            PortKind::Peer => Some(&self.peers),
            _ => self.clients.iter().min_by_key(|l| l.connections.load(Ordering::Relaxed)),
        }
    }
}

/// Returns the body of a thread that accepts on these ports until `clients` closes them, or the member is halted. Ports
/// that draw on the same share of file descriptors, as all client ports do, must be passed to the same call.
///
/// This call takes all file descriptors that the thread needs, so that a member does not start without a port.
pub fn prepare(
    listeners: &[Arc<Listener>],
    threads: Arc<NetThreads>,
    member: &Member,
    clients: Arc<Clients>,
) -> anyhow::Result<impl FnOnce() + Send + use<>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|e| anyhow!("cannot accept connections: {e}"))?;
    let sockets = {
        let _context = runtime.enter();
        register(listeners)?
    };
    let lifecycle = Arc::clone(&member.lifecycle);
    let log = member.log.clone();
    Ok(move || {
        runtime.block_on(async {
            tokio::select! {
                () = accept_on(sockets, threads, log, clients) => {}
                () = lifecycle.halted() => {}
            }
        });
    })
}

/// Accepts on the caller's runtime while no member serves these ports. Returns a future that accepts
/// until `clients` closes the ports, and the connections that it has accepted. The future waits for
/// file descriptors if there are none.
pub fn without_member(
    listeners: Vec<Arc<Listener>>,
    log: Logger,
    clients: Arc<Clients>,
) -> (impl Future<Output = ()>, mpsc::UnboundedReceiver<Accepted>) {
    let (sender, accepted) = mpsc::unbounded_channel();
    let handle = NetThreadHandle { sender, connections: Arc::default() };
    // A process without a member is reported as unhealthy anyway, so its watchdog is not read.
    let watchdog = Watchdog::default();
    let threads = Arc::new(NetThreads { clients: vec![handle.clone()], peers: handle, watchdog });
    let accepting = async move {
        loop {
            match register(&listeners) {
                Ok(sockets) => return accept_on(sockets, threads, log, clients).await,
                Err(error) => log_warn!(log, "cannot listen", "error" => error.to_string()),
            }
            if tokio::time::timeout(REGISTER_ERROR_BACKOFF, clients.ports_close()).await.is_ok() {
                return;
            }
        }
    };
    (accepting, accepted)
}

/// Registers the sockets with the current runtime.
fn register(listeners: &[Arc<Listener>]) -> anyhow::Result<Vec<(Arc<Listener>, AsyncListener)>> {
    let register = |listener: &Arc<Listener>| match AsyncListener::new(&listener.socket) {
        Ok(socket) => Ok((Arc::clone(listener), socket)),
        Err(error) => Err(anyhow!("cannot listen on {}: {error}", listener.address())),
    };
    listeners.iter().map(register).collect()
}

async fn accept_on(
    sockets: Vec<(Arc<Listener>, AsyncListener)>,
    threads: Arc<NetThreads>,
    log: Logger,
    clients: Arc<Clients>,
) {
    let shares = Arc::new(Shares::new(threads.clients.len() + 1));
    let mut ports = JoinSet::new();
    for (listener, socket) in sockets {
        let threads = Arc::clone(&threads);
        let shares = Arc::clone(&shares);
        let clients = Arc::clone(&clients);
        let acceptor =
            Acceptor { listener, threads, shares, clients, log: log.clone(), warned: None };
        ports.spawn(acceptor.run(socket));
    }
    // A replica may have neither a peer port nor one for metrics.
    if ports.is_empty() {
        clients.ports_close().await;
    }
    while ports.join_next().await.is_some() {}
}

/// A listening socket that is registered with the current runtime.
enum AsyncListener {
    Tcp(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener),
}

impl AsyncListener {
    fn new(bound: &Bound) -> io::Result<Self> {
        match bound {
            Bound::Tcp(tcp) => tokio::net::TcpListener::from_std(tcp.try_clone()?).map(Self::Tcp),
            Bound::Unix(unix) => {
                tokio::net::UnixListener::from_std(unix.listener()?).map(Self::Unix)
            }
        }
    }

    async fn accept(&self) -> io::Result<Socket> {
        match self {
            Self::Tcp(tcp) => tcp.accept().await?.0.into_std().map(Socket::Tcp),
            Self::Unix(unix) => unix.accept().await?.0.into_std().map(Socket::Unix),
        }
    }
}

/// The task of one listening socket.
struct Acceptor {
    listener: Arc<Listener>,
    threads: Arc<NetThreads>,
    shares: Arc<Shares>,
    clients: Arc<Clients>,
    log: Logger,
    /// When the last warning about the port's connection limit was logged.
    warned: Option<Instant>,
}

impl Acceptor {
    async fn run(mut self, socket: AsyncListener) {
        let closing = self.clients.ports_close();
        tokio::select! {
            () = self.accept_all(socket) => {}
            () = closing => {}
        }
    }

    async fn accept_all(&mut self, socket: AsyncListener) {
        let reporter = self.listener.port.kind.has_api().then(|| self.threads.watchdog.add());
        loop {
            match tokio::time::timeout(REPORT_INTERVAL, socket.accept()).await {
                Ok(Ok(socket)) => self.dispatch(socket).await,
                Ok(Err(error)) => {
                    log_warn!(self.log, "accept failed", "error" => error.to_string());
                    tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
                    continue;
                }
                // No client is waiting.
                Err(_) => {}
            }
            if let Some(reporter) = &reporter {
                reporter.report();
            }
        }
    }

    /// Waits until the port's connection limit allows another connection, then sends the connection to a network
    /// thread. Meanwhile further connections stay in the kernel's backlog, where they need no descriptor.
    async fn dispatch(&mut self, socket: Socket) {
        let port = Arc::clone(&self.listener.port);
        let share = self.shares.of(port.kind);
        if share.is_full() && self.warned.is_none_or(|at| at.elapsed() >= FULL_WARNING_INTERVAL) {
            self.warned = Some(Instant::now());
            log_warn!(
                self.log,
                "too many connections; close unused ones, or raise the limit of open files",
                "address" => self.listener.address(),
                "max-connections" => share.size,
            );
        }
        let slot = share.slot().await;
        let Some(handle) = self.threads.choose(port.kind) else { return };
        handle.connections.fetch_add(1, Ordering::Relaxed);
        // Fails only if the thread has stopped, and then the acceptor is stopping too.
        let _ = handle.sender.send(Accepted { socket, port, slot, client: self.clients.add() });
    }
}
