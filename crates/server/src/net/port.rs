//! One connection: detects its protocol and chooses the handler. Not here: accepting (`accept`), gRPC methods
//! (`services`), pages (`http`).

use std::io;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etch_host::tcp;
use etch_peer::Deadline;
use etch_rpc::{Limits, Peer, PlainBody, Protocol, serve_connection, sniff};
use etch_tls::{Acceptor, Refused, SanCheck};
use http::Response;
use http::request::Parts;
use http_body_util::BodyExt as _;
use tokio::sync::watch;

use super::accept::Slot;
use super::stream::Stream;
use super::{Net, NetHandler};
use crate::gateway::Front;
use crate::http::{Pages, Secured, serve_port};

/// What a listening socket offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// gRPC and the pages: a client URL.
    Everything,
    /// gRPC alone: a client URL where the pages have their own.
    Grpc,
    /// The pages alone: `--listen-client-http-urls`.
    Pages,
    /// Metrics and health alone: `--listen-metrics-urls`.
    Metrics,
    /// The console: `--listen-console-urls`.
    Console,
    /// What peers ask over HTTP.
    Peer,
}

impl PortKind {
    /// True if gRPC calls are answered.
    pub fn has_grpc(self) -> bool {
        matches!(self, PortKind::Everything | PortKind::Grpc)
    }

    /// Which pages are answered.
    pub fn pages(self) -> Pages {
        match self {
            PortKind::Everything | PortKind::Pages => Pages::Client,
            PortKind::Grpc => Pages::None,
            PortKind::Metrics => Pages::Metrics,
            PortKind::Console => Pages::Console,
            PortKind::Peer => Pages::Peer,
        }
    }

    /// What its traffic is called in logs.
    pub fn traffic(self) -> &'static str {
        match self {
            PortKind::Everything => "grpc+http",
            PortKind::Grpc => "grpc",
            PortKind::Pages | PortKind::Metrics | PortKind::Console | PortKind::Peer => "http",
        }
    }

    /// What is logged of a connection that is not let in.
    fn rejected(self) -> &'static str {
        match self {
            PortKind::Peer => "rejected connection on peer endpoint",
            _ => "rejected connection on client endpoint",
        }
    }

    /// etcd asks on these ports that a certificate stands for the address it comes from, and on others not.
    fn san(self, skip: bool) -> SanCheck {
        match self {
            PortKind::Metrics | PortKind::Peer if !skip => SanCheck::Demand,
            _ => SanCheck::Skip,
        }
    }
}

/// A listening socket's side of its connections.
#[derive(Debug)]
pub struct Port {
    /// What is answered.
    pub offer: PortKind,
    /// Whether clients may speak plain text.
    pub plain: bool,
    /// Their TLS, if they may speak it.
    pub tls: Option<Arc<Acceptor>>,
    /// `skip-client-san-verification` of the port's side.
    pub skip_san: bool,
}

/// A connection that was accepted, on its way to its net thread.
pub struct Accepted {
    /// The socket, not blocking.
    pub socket: Socket,
    /// What the port offers.
    pub port: Arc<Port>,
    /// Its part of the port's descriptors.
    pub slot: Arc<Slot>,
}

/// A socket of either kind.
pub enum Socket {
    /// TCP.
    Tcp(TcpStream),
    /// A Unix socket.
    Unix(UnixStream),
}

/// Time for a client to say what it speaks.
const SNIFF: Duration = Duration::from_secs(30);
/// A connection without traffic is probed after so long, as in etcd.
const PROBE_AFTER: Duration = Duration::from_secs(30);

/// Serves a connection until it ends.
pub async fn serve(
    accepted: Accepted,
    net: Rc<Net>,
    limits: Rc<Limits>,
    stop: watch::Receiver<bool>,
) {
    let Accepted { socket, port, slot } = accepted;
    // A connection that fails concerns nobody but its client.
    let Ok((stream, peer)) = open(socket) else { return };
    let remote = peer.remote;
    let letting_in = let_in(stream, peer, &port, &net);
    let mut stopping = stop.clone();
    let come = tokio::select! {
        come = letting_in => come,
        _ = stopping.wait_for(|stopped| *stopped) => return,
        () = slot.evicted() => return,
    };
    match come {
        // On the heap, so that who is shaking hands does not take the room of who is served.
        Ok(come) => tokio::select! {
            () = Box::pin(speak(come, port.offer, &slot, net, limits, stop)) => {}
            () = slot.evicted() => {}
        },
        Err(refused) => net.refusals.log(&net.member, port.offer.rejected(), remote, &refused),
    }
}

fn open(socket: Socket) -> io::Result<(Stream, Peer)> {
    match socket {
        Socket::Tcp(socket) => {
            let peer = Peer {
                remote: socket.peer_addr().ok().map(tcp::plain),
                local: socket.local_addr().ok().map(tcp::plain),
                ..Peer::default()
            };
            tcp::tune(&socket, PROBE_AFTER);
            Ok((Stream::Tcp(tokio::net::TcpStream::from_std(socket)?), peer))
        }
        Socket::Unix(unix) => {
            Ok((Stream::Unix(tokio::net::UnixStream::from_std(unix)?), Peer::default()))
        }
    }
}

/// A connection that was let in: its bytes in plain, and what is known of who sends them.
struct Come {
    io: etch_rpc::Rewind<Stream>,
    protocol: Protocol,
    peer: Peer,
    secured: Option<Secured>,
}

/// Finds out what is spoken, and shakes hands where that is TLS.
async fn let_in(stream: Stream, peer: Peer, port: &Port, net: &Net) -> Result<Come, Refused> {
    let plain = match &port.tls {
        Some(tls) if !port.plain => return secure(stream, peer, port, tls, net).await,
        tls => tls,
    };
    let (protocol, io) = sniff(stream, SNIFF).await.map_err(|error| went_silent(&error))?;
    match (protocol, plain) {
        (Protocol::Tls, Some(tls)) => {
            secure(Stream::Seen(Box::new(io)), peer, port, tls, net).await
        }
        (Protocol::Tls, None) => Err(Refused {
            why: "tls: the client speaks TLS to a port that does not".to_owned(),
            ..Refused::default()
        }),
        _ => Ok(Come { io, protocol, peer, secured: None }),
    }
}

async fn secure(
    stream: Stream,
    mut peer: Peer,
    port: &Port,
    tls: &Acceptor,
    net: &Net,
) -> Result<Come, Refused> {
    let san = port.offer.san(port.skip_san);
    let secured = tls.accept(stream, peer.remote, &net.handshakes, san).await?;
    peer.common_name = secured.common_name;
    let named = peer.common_name.as_ref().is_some_and(|name| !name.is_empty());
    // What was agreed on by ALPN is what is said first: Go, too, serves those who ask for nothing by that.
    let stream = Stream::Tls(Box::new(secured.io));
    let (protocol, io) = sniff(stream, SNIFF).await.map_err(|error| went_silent(&error))?;
    Ok(Come { io, protocol, peer, secured: Some(Secured { named }) })
}

fn went_silent(error: &io::Error) -> Refused {
    Refused { why: error.to_string(), hung_up: true, ..Refused::default() }
}

async fn speak(
    come: Come,
    offer: PortKind,
    slot: &Arc<Slot>,
    net: Rc<Net>,
    limits: Rc<Limits>,
    stop: watch::Receiver<bool>,
) {
    let Come { mut io, protocol, peer, secured } = come;
    io.keep(Arc::clone(slot));
    if protocol == Protocol::Http2 {
        if let Some(socket) = io.get_ref().tcp() {
            tcp::limit_unacknowledged(socket, PROBE_AFTER);
        }
        // Over TLS etcd has Go's HTTP/2 server in front of gRPC's, unless gRPC has the port for itself.
        let limits = match secured {
            Some(_) if offer != PortKind::Grpc => Rc::new(limits.without_ping_policy()),
            _ => limits,
        };
        let handler = Rc::new(NetHandler { net, offer, secured, stop: stop.clone() });
        serve_connection(io, handler, peer, limits, stopped(stop)).await;
    } else {
        let pages = offer.pages();
        let front = Front::new(Rc::clone(&net), pages, Rc::new(peer), secured, stop.clone());
        let first = async |head, body| while_busy(slot, front.respond(head, body)).await;
        // A peer that reads no more, or whose host is gone, would hold its streams for as long as TCP tries.
        let write = (offer == PortKind::Peer).then(|| net.member.peers.transport.write_timeout());
        let io = Deadline::new(io, None, write);
        // A connection that fails concerns nobody but its client.
        let _ = serve_port(io, &net.member.site, pages, first, stopped(stop)).await;
    }
}

/// A response, or the request back if it is for one of the port's pages.
type Handled = Result<Response<PlainBody>, (Parts, PlainBody)>;

/// Protects a connection from eviction until the body of its response has ended.
async fn while_busy(slot: &Arc<Slot>, respond: impl Future<Output = Handled>) -> Handled {
    let busy = slot.busy();
    match respond.await {
        Ok(response) => Ok(response.map(|body| {
            // Unlike `map_frame`, this keeps the body's length.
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

/// Completes when the server stops.
async fn stopped(mut stop: watch::Receiver<bool>) {
    // The sender goes only when the server has stopped.
    let _ = stop.wait_for(|stopped| *stopped).await;
}
