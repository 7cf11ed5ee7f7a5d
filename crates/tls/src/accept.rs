//! The server side of a TLS handshake, with its timeout and the check of the client's source
//! address.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use rustls::server::Acceptor as Hello;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::acceptor::Acceptor;
use crate::anchors::{Tracked, with_anchor};
use crate::certificate::Certificate;
use crate::expiry::ClientCertificate;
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
    /// The name and the lifetime of the client's verified certificate.
    pub certificate: Option<ClientCertificate>,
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
        let mut start = match LazyConfigAcceptor::new(Hello::default(), io).await {
            Ok(start) => start,
            Err(error) => return Err(refused.by_io(&error)),
        };
        let server_name = start.client_hello().server_name().unwrap_or_default().to_owned();
        let refused = Refused { server_name, ..refused };
        // Wait for the files first, so that a slow volume does not hold up a turn.
        let loaded = self.files.fresh().await;
        // Do no cryptography for a client that leaves meanwhile. After 250 ms, a gRPC client also
        // tries its next endpoint, and closes the slower connection.
        let mut next_byte = None;
        let mut turn = pin!(limiter.first_turn(remote.map(|remote| remote.ip())));
        let turn = loop {
            tokio::select! {
                biased;
                byte = start.io.read_u8(), if next_byte.is_none() => match byte {
                    Ok(byte) => next_byte = Some(byte),
                    Err(error) => return Err(refused.by_io(&error)),
                },
                turn = &mut turn => break turn,
            }
        };
        let began = Instant::now();
        // This call already computes the key exchange and the server's signature.
        let accept = start.into_stream_with(Arc::clone(&loaded.config), |connection| {
            if let Some(byte) = next_byte {
                // If this fails, a byte is missing, and the handshake fails too.
                let _ = connection.read_tls(&mut [byte].as_slice());
            }
        });
        let (done, anchor) = limiter.run(turn, began, pin!(with_anchor(accept))).await;
        let io = match done {
            Ok(io) => io,
            Err(error) => return Err(refused.by_io(&error)),
        };
        let der = io.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let parsed = der.map(|der| {
            let certificate = Certificate::parse(der)?;
            Leaf::of(&certificate).map(|leaf| (leaf, ClientCertificate::of(&certificate)))
        });
        let (leaf, certificate) =
            parsed.transpose().map_err(|why| refused.clone().because(why))?.unzip();
        if let (Some(leaf), Some(remote), SanCheck::Demand) = (&leaf, remote, san)
            && let Err(why) = san::check(leaf, remote.ip()).await
        {
            let ip_addresses = leaf.addresses.iter().map(ToString::to_string).collect();
            let dns_names = leaf.dns_names.clone();
            return Err(Refused { ip_addresses, dns_names, ..refused.because(why) });
        }
        let has_list = !self.options().crl_file.is_empty();
        let chain = io.get_ref().1.peer_certificates().filter(|_| has_list);
        let revocable = chain.map(|chain| self.chains.add(chain));
        let mut io = Tracked::new(io, &self.connections, anchor, loaded.own.as_ref());
        io.revocable = revocable;
        Ok(Secured { io, common_name: leaf.map(|leaf| leaf.common_name), certificate })
    }
}
