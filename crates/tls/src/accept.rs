//! The server side of a TLS handshake, with its timeout and the check of the client's source
//! address.

use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use rustls::server::Acceptor as Hello;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::acceptor::Acceptor;
use crate::anchors::{Tracked, with_anchor};
use crate::handshake_limiter::HandshakeLimiter;
use crate::leaf::Leaf;
use crate::reasons;
use crate::san;

/// Whether a client's certificate must match its source address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SanCheck {
    /// No check, as on etcd's client ports.
    Skip,
    /// The client's source address must match its certificate if the certificate has IP or DNS SANs, as on etcd's peer
    /// and metrics ports.
    Demand,
}

/// An accepted connection.
#[derive(Debug)]
pub struct Secured<IO> {
    /// The TLS stream.
    pub io: Tracked<TlsStream<IO>>,
    /// The common name in the client's verified certificate.
    pub common_name: Option<String>,
}

/// A rejected connection, with details for the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refused {
    /// The error message that says why the connection was rejected.
    pub why: String,
    /// The client closed the connection, which needs no warning.
    pub hung_up: bool,
    /// The server name that the client requested (SNI).
    pub server_name: String,
    /// The IP SANs of the client's certificate, if the check of its source address failed.
    pub ip_addresses: Vec<String>,
    /// The DNS SANs of the client's certificate, if the check of its source address failed.
    pub dns_names: Vec<String>,
}

impl Refused {
    fn because(mut self, why: impl std::fmt::Display) -> Refused {
        self.why = why.to_string();
        self
    }

    fn by_io(self, error: &io::Error) -> Refused {
        Refused { hung_up: reasons::hung_up(error), ..self.because(reasons::of_io(error)) }
    }
}

impl Acceptor {
    /// Runs the server handshake. Its state is boxed, so that it is freed when the handshake ends.
    pub async fn accept<IO>(
        &self,
        io: IO,
        remote: Option<SocketAddr>,
        limiter: &Rc<HandshakeLimiter>,
        san: SanCheck,
    ) -> Result<Secured<IO>, Refused>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let (_place, pushed_out) = limiter.enter();
        let handshake = Box::pin(self.handshake(io, remote, limiter, san));
        tokio::select! {
            biased;
            done = tokio::time::timeout(limiter.time(), handshake) => done.unwrap_or_else(|_| {
                let why = format!("tls: the handshake has taken longer than {:?}", limiter.time());
                Err(Refused::default().because(why))
            }),
            // The limiter evicts a handshake by dropping this channel's sender. No value is ever
            // sent.
            _ = pushed_out => {
                Err(Refused::default().because("tls: too many handshakes at a time"))
            }
        }
    }

    async fn handshake<IO>(
        &self,
        io: IO,
        remote: Option<SocketAddr>,
        limiter: &Rc<HandshakeLimiter>,
        san: SanCheck,
    ) -> Result<Secured<IO>, Refused>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let refused = Refused::default();
        let start = match LazyConfigAcceptor::new(Hello::default(), io).await {
            Ok(start) => start,
            Err(error) => return Err(refused.by_io(&error)),
        };
        let server_name = start.client_hello().server_name().unwrap_or_default().to_owned();
        let refused = Refused { server_name, ..refused };
        let loaded = self.current();
        let config = Arc::clone(&loaded.config);
        let mut accept = pin!(with_anchor(start.into_stream(config)));
        // The first poll of the handshake computes the server's signature, which is the expensive step. Only that poll
        // waits for its turn in the limiter.
        let first = async || poll_fn(|cx| Poll::Ready(accept.as_mut().poll(cx))).await;
        let (done, anchor) = match limiter.take_turn(first).await {
            Poll::Ready(done) => done,
            Poll::Pending => accept.await,
        };
        let io = match done {
            Ok(io) => io,
            Err(error) => return Err(refused.by_io(&error)),
        };
        let leaf = match io.get_ref().1.peer_certificates().and_then(<[_]>::first) {
            Some(der) => Some(Leaf::parse(der).map_err(|why| refused.clone().because(why))?),
            None => None,
        };
        if let (Some(leaf), Some(remote), SanCheck::Demand) = (&leaf, remote, san)
            && let Err(why) = san::check(leaf, remote.ip()).await
        {
            let ip_addresses = leaf.addresses.iter().map(ToString::to_string).collect();
            let dns_names = leaf.dns_names.clone();
            return Err(Refused { ip_addresses, dns_names, ..refused.because(why) });
        }
        let io = Tracked::new(io, &self.connections, anchor, loaded.own.as_ref());
        Ok(Secured { io, common_name: leaf.map(|leaf| leaf.common_name) })
    }
}
