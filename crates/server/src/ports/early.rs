//! Serves the peer ports during startup checks, before the member's threads run. Also runs the
//! checks in which members that start at the same time must answer each other.

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use etch_config::Config;
use etch_member::Member;
use etch_member::cluster::corruption;
use etch_member::cluster::routes::HASH;
use etch_member::start::{ListCheck, StartError, Stopped};
use etch_os::tcp;
use etch_rpc::stop::StopSignal;
use etch_rpc::{Protocol, sniff};
use etch_tls::{Bounds, HandshakeLimiter, SanCheck};
use etch_transcode::{Http1Limits, serve_http1};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::header::{CONNECTION, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use super::accept::Listener;
use super::peer;
use super::port::{Port, PortKind, Socket};
use crate::http::error;

/// How long an accepted connection may still take to finish its request after the startup check has
/// ended.
const REQUEST_GRACE: Duration = Duration::from_secs(1);
const ACCEPT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The limit of connections that are read concurrently. Others wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 64;

/// Runs the [`ListCheck`] if the member is the only voter of its cluster.
///
/// # Errors
/// Another member in the flags runs as a separate cluster.
pub fn check_listed(
    config: &Config,
    stopped: &Stopped<'_>,
    listeners: &[Arc<Listener>],
) -> anyhow::Result<()> {
    let rows = stopped.sole_voter_members.as_deref();
    let Some(check) = rows.and_then(|rows| ListCheck::new(config, &stopped.member, rows)) else {
        return Ok(());
    };
    serve_during(check.run(), listeners, |request| ready(check.answer(request.uri())))?
}

/// Runs the initial corruption check, if it is on. Members that start at the same time wait for each other's hashes, so
/// this one answers with its own meanwhile.
///
/// # Errors
/// The hashes differ.
pub fn check_hashes(
    config: &Config,
    member: &Member,
    listeners: &[Arc<Listener>],
) -> Result<(), StartError> {
    if member.members().len() <= 1 || !config.feature_gates.enabled("InitialCorruptCheck") {
        return Ok(());
    }
    // A member with a damaged database cannot compute a hash, and needs no comparison to know of
    // the damage.
    if member.backend.is_damaged() {
        return Ok(());
    }
    let handler = |request: Request<Bytes>| async move {
        let (head, body) = request.into_parts();
        if head.method != Method::GET || head.uri.path() != HASH {
            return None;
        }
        Some(peer::hash(member, &head, &body).await)
    };
    let check = corruption::check_at_start(
        member,
        config.mode().joins_by_itself() && config.integrity.is_on(),
    );
    serve_during(check, listeners, handler)?
}

/// Blocks until `task` is done, and passes the requests of other members to `handler` meanwhile. Those that it does not
/// answer get status 503.
pub(super) fn serve_during<T, F: Future<Output = Option<Response<Bytes>>>>(
    task: impl Future<Output = T>,
    listeners: &[Arc<Listener>],
    handler: impl Fn(Request<Bytes>) -> F,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|why| anyhow!("cannot start a runtime: {why}"))?;
    Ok(runtime.block_on(async {
        let reader = Reader { handshakes: HandshakeLimiter::new(Bounds::default()), handler };
        let mut task = pin!(task);
        let mut done = None;
        let mut connections = FuturesUnordered::new();
        let result = loop {
            for listener in listeners.iter().filter(|l| l.port.kind == PortKind::Peer) {
                while connections.len() < CONNECTIONS_MAX
                    && let Ok(socket) = listener.try_accept()
                {
                    connections.push(reader.read(socket, Arc::clone(&listener.port)));
                }
            }
            // Exit only after the accept pass above, so that every connection that arrived before
            // the task finished is served.
            if let Some(result) = done {
                break result;
            }
            tokio::select! {
                result = &mut task => done = Some(result),
                // Ignore connection errors, since the peer retries.
                Some(_) = connections.next() => {}
                () = tokio::time::sleep(ACCEPT_POLL_INTERVAL) => {}
            }
        };
        let _ = tokio::time::timeout(REQUEST_GRACE, connections.count()).await;
        result
    }))
}

/// Reads one request from each connection.
struct Reader<H> {
    handshakes: Rc<HandshakeLimiter>,
    handler: H,
}

impl<H: Fn(Request<Bytes>) -> F, F: Future<Output = Option<Response<Bytes>>>> Reader<H> {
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

    /// Verifies certificates as the running member does, so that only members are answered.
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
        let respond = async |request| {
            let starting = || error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
            let mut response = (self.handler)(request).await.unwrap_or_else(starting);
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            response
        };
        let limits = Http1Limits::default();
        let answer = async |head, body| {
            limits
                .with_whole_body(body, async |body| respond(Request::from_parts(head, body)).await)
                .await
        };
        serve_http1(io, &limits, &StopSignal::default(), answer).await.map_err(io::Error::other)
    }
}
