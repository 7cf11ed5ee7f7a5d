//! The kinds of ports, and the settings of one.

use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use etch_tls::{Acceptor, SanCheck};

use crate::http::Pages;

/// The services of a listening socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// gRPC and the HTTP pages: a client URL.
    Everything,
    /// gRPC only: a client URL, if the HTTP pages have their own.
    Grpc,
    /// The HTTP pages only: `--listen-client-http-urls`.
    Pages,
    /// Metrics and health only: `--listen-metrics-urls`.
    Metrics,
    /// The console: `--listen-console-urls`.
    Console,
    /// Requests of other members: `--listen-peer-urls`.
    Peer,
}

impl PortKind {
    /// Whether the port serves gRPC.
    pub fn has_grpc(self) -> bool {
        matches!(self, PortKind::Everything | PortKind::Grpc)
    }

    /// Whether the port serves the client API, over gRPC or JSON.
    pub fn has_api(self) -> bool {
        self.has_grpc() || self == PortKind::Pages
    }

    /// Whether the port opens before the member has published its attributes through raft. Health
    /// probes and other members cannot wait that long.
    pub fn opens_early(self) -> bool {
        matches!(self, PortKind::Metrics | PortKind::Peer)
    }

    /// The HTTP pages that the port serves.
    pub fn pages(self) -> Pages {
        match self {
            PortKind::Everything | PortKind::Pages => Pages::Client,
            PortKind::Grpc => Pages::None,
            PortKind::Metrics => Pages::Metrics,
            PortKind::Console => Pages::Console,
            PortKind::Peer => Pages::Peer,
        }
    }

    /// The `traffic` field of log lines.
    pub fn traffic(self) -> &'static str {
        match self {
            PortKind::Everything => "grpc+http",
            PortKind::Grpc => "grpc",
            PortKind::Pages | PortKind::Metrics | PortKind::Console | PortKind::Peer => "http",
        }
    }

    /// The log message for a rejected connection.
    pub fn rejected(self) -> &'static str {
        match self {
            PortKind::Peer => "rejected connection on peer endpoint",
            _ => "rejected connection on client endpoint",
        }
    }

    /// Whether a client certificate's SANs must match the remote address. etcd requires that only on peer and metrics
    /// ports.
    pub fn san(self, skip: bool) -> SanCheck {
        match self {
            PortKind::Metrics | PortKind::Peer if !skip => SanCheck::Demand,
            _ => SanCheck::Skip,
        }
    }
}

/// The settings of a listening socket.
#[derive(Debug)]
pub struct Port {
    /// The services that the port offers.
    pub kind: PortKind,
    /// Whether the port accepts plaintext.
    pub plain: bool,
    /// The TLS acceptor, if the port accepts TLS.
    pub tls: Option<Arc<Acceptor>>,
    /// `skip-client-san-verification` of the peer or client TLS settings, whichever apply.
    pub skip_san: bool,
}

/// A TCP or Unix socket.
pub enum Socket {
    /// TCP.
    Tcp(TcpStream),
    /// A Unix socket.
    Unix(UnixStream),
}
