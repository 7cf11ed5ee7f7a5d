//! Client connections: accepts them, with TLS if configured, and serves the protocol that they
//! speak.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use etch_os::logging::Refusal;
use etch_os::{UnixSocket, log_warn, tcp};
use etch_rpc::stop::{Client, Stage};
use etch_rpc::{Peer, Protocol, serve_connection, sniff};
use etch_tls::{Acceptor, Refused, SanCheck};
use etch_transcode::{Http1Limits, serve_http1};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::OwnedSemaphorePermit;

use super::forward::Front;
use super::pages;
use super::relay::PAGES_AT_ONCE;
use super::{Proxy, Shared};
use crate::sockets::{self, ConnectionLimit};

/// The pause after a failed accept, such as for a lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// The timeout for a client's first bytes, which show its protocol.
const SNIFF_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of file descriptors reserved for certificate files, name lookups, listeners and
/// fetching members' HTTP pages.
const OWN_FILES: usize = 32 + PAGES_AT_ONCE;
/// The number of file descriptors reserved for each thread's runtime and its connections to the
/// cluster.
pub(super) const FILES_PER_THREAD: usize = 12;

/// The settings of a port.
#[derive(Clone)]
pub(super) struct Port {
    /// If set, the port accepts only TLS.
    pub(super) tls: Option<Arc<Acceptor>>,
    /// Whether this is the metrics port, which serves only HTTP pages and no gRPC.
    pub(super) pages_only: bool,
}

impl Port {
    /// Returns this port's share of the process's file descriptors. The metrics port has a separate
    /// share, so that health probes succeed while the client port is full.
    fn limit(&self, files: usize, threads: usize) -> ConnectionLimit {
        let metrics = (files / 256).max(16);
        let clients = files.saturating_sub(OWN_FILES + threads * FILES_PER_THREAD + metrics);
        ConnectionLimit::new(if self.pages_only { metrics } else { clients })
    }
}

pub(super) enum Listener {
    Tcp(TcpListener),
    /// A listener on a Unix socket. The socket's file is removed on drop.
    Unix {
        listener: UnixListener,
        _file: UnixSocket,
    },
}

enum Socket {
    Tcp(std::net::TcpStream, SocketAddr),
    Unix(std::os::unix::net::UnixStream),
}

/// An accepted client connection, as it is passed to the thread that will serve it.
pub(super) struct Accepted {
    accepted_socket: Socket,
    port: Port,
    permit: Option<OwnedSemaphorePermit>,
    load: Arc<()>,
    client: Client,
}

impl Listener {
    /// Listens on a Unix socket.
    ///
    /// # Errors
    /// Returns the bind error, worded as in Go.
    pub(super) fn unix(path: &str) -> anyhow::Result<Self> {
        let failed = |error: io::Error| {
            anyhow!("listen unix {path}: bind: {}", etch_gotext::os_error_text(&error))
        };
        let socket = UnixSocket::bind(Path::new(path)).map_err(failed)?;
        let listener = socket.listener().and_then(UnixListener::from_std).map_err(failed)?;
        Ok(Self::Unix { listener, _file: socket })
    }

    async fn accept(&self) -> io::Result<Socket> {
        Ok(match self {
            Listener::Tcp(listener) => {
                let (stream, remote) = listener.accept().await?;
                Socket::Tcp(stream.into_std()?, remote)
            }
            Listener::Unix { listener, .. } => Socket::Unix(listener.accept().await?.0.into_std()?),
        })
    }
}

/// Accepts connections until the proxy stops, and hands each to the thread with the fewest
/// connections. `files` is the process's limit of open files.
pub(super) async fn accept(shared: Arc<Shared>, port: Port, listener: Listener, files: usize) {
    let mut limit = port.limit(files, shared.threads.len());
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok(accepted_socket) => {
                    let permit = limit.admit(&shared.log).await;
                    if let Some(thread) =
                        shared.threads.iter().min_by_key(|thread| thread.connections())
                    {
                        let port = port.clone();
                        let load = Arc::clone(&thread.load);
                        let client = shared.clients.add();
                        // The send cannot fail, because the receiving thread runs until the process
                        // exits.
                        let _ = thread.inbox.send(Accepted {
                            accepted_socket,
                            port,
                            permit,
                            load,
                            client,
                        });
                    }
                }
                Err(error) => {
                    log_warn!(shared.log, "accept failed", "error" => error.to_string());
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    };
    tokio::select! {
        () = accepting => {}
        () = shared.clients.ports_close() => {}
    }
}

/// Serves one connection on this thread.
pub(super) async fn serve(proxy: Rc<Proxy>, accepted: Accepted) -> io::Result<()> {
    let Accepted { accepted_socket, port, permit, load: _load, client } = accepted;
    let peer = Peer { stop: client.signal.clone(), ..Peer::default() };
    match accepted_socket {
        Socket::Tcp(socket, remote) => {
            let stream = TcpStream::from_std(socket)?;
            sockets::tune(&stream);
            tokio::select! {
                biased;
                is_admitted = client.admit(&stream) => if !is_admitted { return Ok(()) },
                () = peer.stop.reached(Stage::Finishing) => return Ok(()),
            }
            let remote = Some(tcp::plain(remote));
            let local = stream.local_addr().ok().map(tcp::plain);
            connection(proxy, &port, stream, Peer { remote, local, ..peer }, permit).await;
        }
        Socket::Unix(socket) => {
            connection(proxy, &port, UnixStream::from_std(socket)?, peer, permit).await
        }
    }
    Ok(())
}

async fn connection<IO>(
    proxy: Rc<Proxy>,
    port: &Port,
    stream: IO,
    peer: Peer,
    permit: Option<OwnedSemaphorePermit>,
) where
    IO: AsFd + AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    // Each phase is boxed, so that a connection takes only the memory of its current phase.
    let Some(tls) = &port.tls else {
        return Box::pin(serve_protocol(proxy, port, stream, IO::as_fd, peer, permit)).await;
    };
    let letting_in = Box::pin(tls.accept(stream, peer.remote, &proxy.handshakes, SanCheck::Skip));
    let accepted_socket = tokio::select! {
        accepted_socket = letting_in => accepted_socket,
        () = peer.stop.reached(Stage::Finishing) => return,
    };
    match accepted_socket {
        Ok(secured) => {
            let io = secured.io;
            Box::pin(serve_protocol(
                proxy,
                port,
                io,
                |io| io.get_ref().get_ref().0.as_fd(),
                peer,
                permit,
            ))
            .await;
        }
        Err(Refused { ref why, hung_up, ref server_name, .. }) => {
            let refusal =
                Refusal { remote: peer.remote, why, hung_up, server_name, ..Refusal::default() };
            proxy.refusals.log("rejected connection on client endpoint", &refusal);
        }
    }
}

/// Detects a connection's protocol, and serves it. `socket` returns the socket under `io`.
async fn serve_protocol<IO>(
    proxy: Rc<Proxy>,
    port: &Port,
    io: IO,
    socket: fn(&IO) -> BorrowedFd<'_>,
    peer: Peer,
    permit: Option<OwnedSemaphorePermit>,
) where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    // If the protocol cannot be detected, close the connection without an error: only this client
    // is affected.
    let sniffed = tokio::select! {
        sniffed = sniff(io, SNIFF_TIMEOUT) => sniffed,
        () = peer.stop.reached(Stage::Finishing) => return,
    };
    let Ok((protocol, mut io)) = sniffed else { return };
    io.keep(permit);
    let limits = Rc::clone(&proxy.limits);
    let front = Rc::new(Front { proxy, pages_only: port.pages_only });
    match protocol {
        Protocol::Http2 => {
            sockets::limit_unacknowledged(socket(io.get_ref()));
            serve_connection(io, front, peer, limits).await;
        }
        Protocol::Http1 => {
            let peer = Rc::new(peer);
            let answer = async |head, body| pages::answer(&front, &peer, head, body).await;
            // Ignore errors: a failed connection affects only its client.
            let _ = Box::pin(serve_http1(io, &Http1Limits::default(), &peer.stop, answer)).await;
        }
        // TLS on a plain port: the connection is closed.
        Protocol::Tls => {}
    }
}
