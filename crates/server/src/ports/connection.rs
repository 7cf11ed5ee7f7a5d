//! One connection: detects its protocol and chooses the handler.

use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etch_member::clock::unix_ms;
use etch_member::serving::Serving;
use etch_os::logging::{Logger, Refusal, Refusals};
use etch_os::tcp;
use etch_raft_transport::Deadline;
use etch_rpc::stop::{Stage, StopSignal};
use etch_rpc::{Limits, Peer, PlainBody, Protocol, serve_connection, sniff};
use etch_tls::{Acceptor, Bounds, ClientCertificate, HandshakeLimiter, Refused};
use http::Response;
use http::request::Parts;
use http_body_util::BodyExt as _;

use super::accept::{Accepted, Slot};
use super::failover::Dismissal;
use super::port::{Port, PortKind, Socket};
use super::probes::answers_probe;
use super::router::{HttpApis, HttpRouter, NetHandler};
use super::stream::Stream;
use crate::calls::NetThreadState;
use crate::http::{TlsInfo, serve_port};

/// How long a client may take to send the first bytes, which identify its protocol.
const SNIFF_TIMEOUT: Duration = Duration::from_secs(30);
/// The idle time before TCP keepalive probes, as in etcd.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

/// The state that the connections of one network thread share.
pub struct Connections {
    net: Rc<NetThreadState>,
    apis: Arc<HttpApis>,
    limits: Rc<Limits>,
    opener: Opener,
}

impl Connections {
    /// The state for the thread of `net`.
    pub fn new(net: Rc<NetThreadState>, apis: Arc<HttpApis>, limits: Limits) -> Self {
        let opener = Opener { net: Some(Rc::clone(&net)), ..Opener::new(&net.member.log) };
        Self { net, apis, limits: Rc::new(limits), opener }
    }
}

/// Serves a connection until it ends.
pub async fn serve(accepted: Accepted, thread: Rc<Connections>) {
    let protocol = async |established, kind, slot| {
        serve_protocol(established, kind, &slot, &thread).await;
    };
    let is_serving = thread.net.member.serving() == Serving::Ready;
    thread.opener.serve(accepted, is_serving, protocol).await;
}

/// Takes the connections of one thread through their handshakes.
pub(super) struct Opener {
    handshakes: Rc<HandshakeLimiter>,
    refusals: Refusals,
    /// The state of the thread, if a member runs behind the ports.
    net: Option<Rc<NetThreadState>>,
}

impl Opener {
    pub(super) fn new(log: &Logger) -> Self {
        Self {
            handshakes: HandshakeLimiter::new(Bounds::default()),
            refusals: Refusals::new(log),
            net: None,
        }
    }

    /// Establishes the connection, and runs `protocol` on it until that ends or the connection is evicted.
    pub(super) async fn serve(
        &self,
        accepted: Accepted,
        is_serving: bool,
        protocol: impl AsyncFnOnce(Established, PortKind, Arc<Slot>),
    ) {
        let Accepted { socket, port, slot, client } = accepted;
        // Ignore errors: a failed connection affects only its client.
        let Ok((mut stream, peer)) = open(socket, client.signal.clone()) else { return };
        let has_lost_leader = self.net.as_ref().is_some_and(|net| net.has_lost_leader());
        if port.kind.has_api()
            && let Stream::Tcp(socket) = &mut stream
            && answers_probe(socket, is_serving, has_lost_leader).await
        {
            return;
        }
        let remote = peer.remote;
        let establishing = async {
            if let Some(socket) = stream.tcp().filter(|_| port.kind.has_grpc())
                && !client.admit(socket).await
            {
                return Err(hung_up(&io::ErrorKind::UnexpectedEof.into()));
            }
            establish(stream, peer, &port, &self.handshakes).await
        };
        let established = tokio::select! {
            // Boxed, so that the memory for the handshake is freed afterwards.
            established = Box::pin(establishing) => established,
            () = client.signal.reached(Stage::Finishing) => return,
            () = slot.evicted() => return,
        };
        match established.and_then(|established| established.check_protocol(port.kind)) {
            // Boxed, so that a connection still in its handshake does not take the memory of one that is served.
            Ok(established) => tokio::select! {
                () = Box::pin(protocol(established, port.kind, Arc::clone(&slot))) => {}
                () = slot.evicted() => {}
            },
            Err(Refused { ref why, hung_up, ref server_name, ref ip_addresses, ref dns_names }) => {
                let refusal =
                    Refusal { remote, why, hung_up, server_name, ip_addresses, dns_names };
                self.refusals.log(port.kind.rejected(), &refusal);
            }
        }
    }
}

fn open(socket: Socket, stop: StopSignal) -> io::Result<(Stream, Peer)> {
    match socket {
        Socket::Tcp(socket) => {
            let peer = Peer {
                remote: socket.peer_addr().ok().map(tcp::plain),
                local: socket.local_addr().ok().map(tcp::plain),
                stop,
                ..Peer::default()
            };
            tcp::tune(&socket, KEEPALIVE_IDLE);
            Ok((Stream::Tcp(tokio::net::TcpStream::from_std(socket)?), peer))
        }
        Socket::Unix(unix) => {
            let peer = Peer { stop, ..Peer::default() };
            Ok((Stream::Unix(tokio::net::UnixStream::from_std(unix)?), peer))
        }
    }
}

/// A connection after protocol detection and any TLS handshake: its plaintext stream, and the client's identity.
pub(super) struct Established {
    pub(super) io: etch_rpc::Rewind<Stream>,
    pub(super) protocol: Protocol,
    pub(super) peer: Peer,
    pub(super) secured: Option<TlsInfo>,
    certificate: Option<ClientCertificate>,
}

impl Established {
    /// Refuses HTTP/2 on a peer port, as etcd does. A gRPC client that has the port among its
    /// endpoints would send calls to it as soon as it has received the server's settings.
    fn check_protocol(self, kind: PortKind) -> Result<Self, Refused> {
        if kind == PortKind::Peer && self.protocol == Protocol::Http2 {
            let why = "the client speaks HTTP/2 to a peer port; gRPC clients need a client port";
            return Err(Refused { why: why.to_owned(), ..Refused::default() });
        }
        Ok(self)
    }
}

/// Detects the protocol, and performs the handshake if it is TLS.
async fn establish(
    stream: Stream,
    peer: Peer,
    port: &Port,
    handshakes: &Rc<HandshakeLimiter>,
) -> Result<Established, Refused> {
    let plain = match &port.tls {
        Some(tls) if !port.plain => return handshake(stream, peer, port, tls, handshakes).await,
        tls => tls,
    };
    let (protocol, io) = sniff(stream, SNIFF_TIMEOUT).await.map_err(|error| hung_up(&error))?;
    match (protocol, plain) {
        (Protocol::Tls, Some(tls)) => {
            handshake(Stream::Sniffed(Box::new(io)), peer, port, tls, handshakes).await
        }
        (Protocol::Tls, None) => Err(Refused {
            why: "tls: the client speaks TLS to a port that does not".to_owned(),
            ..Refused::default()
        }),
        _ => Ok(Established { io, protocol, peer, secured: None, certificate: None }),
    }
}

async fn handshake(
    stream: Stream,
    mut peer: Peer,
    port: &Port,
    tls: &Acceptor,
    handshakes: &Rc<HandshakeLimiter>,
) -> Result<Established, Refused> {
    let san = port.kind.san(port.skip_san);
    let secured = tls.accept(stream, peer.remote, handshakes, san).await?;
    peer.common_name = secured.common_name;
    let named = peer.common_name.as_ref().is_some_and(|name| !name.is_empty());
    // The first bytes also show what ALPN negotiated. Go, too, serves clients without ALPN by their first bytes.
    let stream = Stream::Tls(Box::new(secured.io));
    let (protocol, io) = sniff(stream, SNIFF_TIMEOUT).await.map_err(|error| hung_up(&error))?;
    let certificate = secured.certificate;
    Ok(Established { io, protocol, peer, secured: Some(TlsInfo { named }), certificate })
}

fn hung_up(error: &io::Error) -> Refused {
    Refused { why: error.to_string(), hung_up: true, ..Refused::default() }
}

async fn serve_protocol(
    established: Established,
    kind: PortKind,
    slot: &Arc<Slot>,
    thread: &Connections,
) {
    let Established { mut io, protocol, peer, secured, certificate } = established;
    io.keep(Arc::clone(slot));
    let Connections { net, apis, limits, .. } = thread;
    let usage = &net.shared.usage;
    let _recorded = kind.has_api().then(|| {
        let now = (unix_ms() / 1000).cast_signed();
        let certificate =
            certificate.map(|certificate| usage.certificates.connect(certificate, now));
        (usage.traffic.holders.add_connection(&peer), certificate)
    });
    let dismissal = Rc::new(Dismissal::default());
    let handler = NetHandler {
        dismissal: kind.has_api().then(|| Rc::clone(&dismissal)),
        net: Rc::clone(net),
        apis: Arc::clone(apis),
        kind,
        secured,
    };
    if protocol == Protocol::Http2 {
        // Use the lifecycle instead of the serving state, since a starting member can also be damaged or outvoted.
        let is_starting = || !net.member.lifecycle.progress().is_published;
        if kind.has_grpc()
            && net.member.serving().sends_clients_away()
            && apis.failover.refuses(&peer, &mut io, is_starting()).await
        {
            return;
        }
        if let Some(socket) = io.get_ref().tcp() {
            tcp::limit_unacknowledged(socket, KEEPALIVE_IDLE);
        }
        // Enforce no ping policy over TLS, unless the port is for gRPC only. On such connections etcd has Go's HTTP/2
        // server in front of gRPC's server, so gRPC's ping policy does not apply.
        let limits = match secured {
            Some(_) if kind != PortKind::Grpc => Rc::new(limits.without_ping_policy()),
            _ => Rc::clone(limits),
        };
        let failover = apis.failover.goaway(&peer, &dismissal);
        either(pin!(serve_connection(io, Rc::new(handler), peer, limits)), failover).await;
    } else {
        let pages = kind.pages();
        let stop = peer.stop.clone();
        let router = HttpRouter::new(handler, Rc::new(peer));
        let first = async |head, body| {
            let handled = while_busy(slot, router.respond(head, body)).await;
            let has_failed =
                handled.as_ref().is_ok_and(|response| response.status().is_server_error());
            if has_failed && kind.has_api() && net.member.serving() == Serving::Removed {
                dismissal.set();
            }
            dismissal.withhold_response().await;
            handled
        };
        // A peer that stops reading, or whose host is gone, would hold its streams for as long as TCP retransmits.
        let write = (kind == PortKind::Peer).then(|| net.member.peers.transport.write_timeout());
        if let (Some(_), Some(socket)) = (write, io.get_ref().tcp()) {
            etch_os::system::limit_unsent(socket);
        }
        let io = Deadline::new(io, None, write);
        // Boxed, so that gRPC connections do not reserve the memory for HTTP/1.1.
        let serving = Box::pin(serve_port(io, &apis.site, pages, first, &stop));
        // Ignore errors: a failed connection affects only its client.
        either(serving, dismissal.happened()).await;
    }
}

/// The result of routing an HTTP request: a response, or the unanswered request if it is for one of the port's pages.
type Handled = Result<Response<PlainBody>, (Parts, PlainBody)>;

/// Protects a connection from eviction until the body of its response has ended.
async fn while_busy(slot: &Arc<Slot>, respond: impl Future<Output = Handled>) -> Handled {
    let busy = slot.busy();
    match respond.await {
        Ok(response) => Ok(response.map(|body| {
            // `map_err` only serves to move the guard into the body. Unlike `map_frame`, it
            // preserves the body's size hint.
            Box::pin(body.map_err(move |error| {
                let _held = &busy;
                error
            })) as PlainBody
        })),
        Err(request) => {
            busy.end_soon();
            Err(request)
        }
    }
}

/// Completes when either future completes, and drops the other future.
pub(super) async fn either(a: impl Future, b: impl Future) {
    tokio::select! {
        biased;
        _ = a => {}
        _ = b => {}
    }
}
