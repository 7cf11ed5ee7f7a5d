//! The kinds of ports, and the settings of one. Not here: binding (`bind`), connections (`connection`).

use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use etch_tls::{Acceptor, SanCheck};

use crate::http::Pages;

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
    pub fn rejected(self) -> &'static str {
        match self {
            PortKind::Peer => "rejected connection on peer endpoint",
            _ => "rejected connection on client endpoint",
        }
    }

    /// etcd asks on these ports that a certificate stands for the address it comes from, and on others not.
    pub fn san(self, skip: bool) -> SanCheck {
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

/// A socket of either kind.
pub enum Socket {
    /// TCP.
    Tcp(TcpStream),
    /// A Unix socket.
    Unix(UnixStream),
}
