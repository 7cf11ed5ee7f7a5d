//! Opens one connection: TCP or a Unix socket, with or without TLS, then HTTP/2.
//!
//! A connection counts as open only when the server's SETTINGS have arrived. A port with another protocol, or
//! a stopped process, must not get a request whose outcome would then be unknown.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use etch_net::{DialOptions, Stream, keepalive};
use etch_tls::{DialFault, LastGood};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tonic::body::Body;

use crate::config::address::Address;
use crate::config::{Config, Policy, Tls};
use crate::error::Error;

/// The ALPN protocol names.
const HTTP_2: &[u8] = b"h2";
pub(super) const HTTP_1: &[u8] = b"http/1.1";

/// The sending half of a connection.
pub(crate) type Sender = http2::SendRequest<Body>;
/// The future that drives a connection until it ends.
pub(crate) type Driver = http2::Connection<TokioIo<Sniff>, Body, TokioExecutor>;

/// An open connection.
pub(crate) struct Connection {
    pub sender: Sender,
    pub driver: Driver,
    /// Whether the server closed a first connection attempt, as an etch member without a quorum
    /// does. The balancer then prefers other endpoints.
    pub is_last_resort: bool,
}

/// How TCP connections reach their host.
#[derive(Clone, Copy, Debug)]
pub enum Route {
    /// Through the proxy in `HTTPS_PROXY`, if the environment sets one for the host.
    Environment,
    /// Without a proxy.
    Direct,
}

/// The settings of all connections of a client.
#[derive(Debug)]
pub(crate) struct Dialer {
    pub policy: Policy,
    tls: Tls,
    /// The last valid TLS configuration.
    last_good: LastGood<Arc<ClientConfig>>,
    keep_alive_time: Duration,
    keep_alive_timeout: Duration,
    keep_alive_while_idle: bool,
}

impl Dialer {
    pub fn new(config: &Config, policy: Policy) -> Dialer {
        Dialer {
            policy,
            tls: config.tls.clone().unwrap_or_default(),
            last_good: LastGood::default(),
            keep_alive_time: config.dial_keep_alive_time,
            keep_alive_timeout: config.dial_keep_alive_timeout,
            keep_alive_while_idle: config.permit_without_stream,
        }
    }

    /// Builds the "no endpoint is available" error from each endpoint's connection failure.
    pub fn no_endpoint(&self, failures: Vec<(String, DialFault)>) -> Error {
        let (texts, faults): (Vec<_>, _) = failures.into_iter().unzip();
        let why = texts.join("; ");
        if self.policy.reports_dial_faults {
            Error::Unreachable { why, faults }
        } else {
            Error::NoEndpoint(why)
        }
    }

    /// Opens an HTTP/2 connection. The caller must apply a timeout.
    pub async fn dial(&self, address: &Address) -> io::Result<Connection> {
        let stream = self.stream(address, HTTP_2).await?;
        let error = match self.greet(address, stream, false).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        if !matches!(DialFault::of(&error), DialFault::Other | DialFault::ClosedAfterHandshake) {
            return Err(error);
        }
        // An etch member that has had no quorum since its start closes the connection if the client
        // waits for the server's SETTINGS. It still serves its status or a snapshot to a client
        // that sends a request first, so try again that way.
        let again = async { self.greet(address, self.stream(address, HTTP_2).await?, true).await };
        again.await.or(Err(error))
    }

    /// Performs the HTTP/2 handshake. With `is_last_resort`, sends a request that has no effect
    /// before the server's SETTINGS have arrived.
    async fn greet(
        &self,
        address: &Address,
        stream: Box<dyn Stream>,
        is_last_resort: bool,
    ) -> io::Result<Connection> {
        let (seen, settings) = oneshot::channel();
        let fault = Arc::default();
        let io = TokioIo::new(Sniff { stream, head: Head::new(seen), fault: Arc::clone(&fault) });
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new());
        // `h2` refills a stream's window when a third is used, so a download gets at least 4 MiB in
        // each round trip. The connection's window is far larger, so that unread streams cannot
        // starve the other streams. `h2` also closes a connection whose unread small frames cost
        // more than half of that window. A stream full of the smallest responses costs 42 MiB.
        builder.initial_stream_window_size(6 << 20).initial_connection_window_size(1 << 30);
        if !self.keep_alive_time.is_zero() {
            builder
                .keep_alive_interval(self.keep_alive_time)
                .keep_alive_timeout(self.keep_alive_timeout)
                .keep_alive_while_idle(self.keep_alive_while_idle);
        }
        let (mut sender, mut driver) = builder.handshake(io).await.map_err(io::Error::other)?;
        // Keep the response future until the handshake ends, because dropping it would cancel the
        // request before it is sent.
        let _response = is_last_resort.then(|| {
            let mut request = http::Request::new(Body::empty());
            *request.uri_mut() = http::Uri::from_static("http://localhost/livez");
            sender.send_request(request)
        });
        tokio::select! {
            biased;
            ended = &mut driver => {
                Err(not_greeted(ended.err(), fault.get().copied(), address.tls))
            }
            _ = settings => Ok(Connection { sender, driver, is_last_resort }),
        }
    }

    /// Opens a TCP or Unix socket. If the address uses TLS, also performs the handshake and offers
    /// `protocol` through ALPN.
    pub(super) async fn stream(
        &self,
        address: &Address,
        protocol: &[u8],
    ) -> io::Result<Box<dyn Stream>> {
        let route = match self.policy.route {
            Route::Environment => etch_net::Route::Environment,
            Route::Direct => etch_net::Route::Direct(DialOptions::default()),
        };
        // The request for a page has no pings and may have no timeout. It is too small to wait for a
        // server that has stopped reading, so the limit ends only the wait for a failed machine.
        let tune: fn(&TcpStream) = match protocol {
            HTTP_1 => |socket| keepalive::limit_unacknowledged(socket, keepalive::IDLE),
            _ => |_| {},
        };
        let handshake = |socket| self.handshake(address, protocol, socket);
        etch_net::connect_tuned(address, route, tune, handshake).await
    }

    /// Performs the TLS handshake with the current certificates.
    async fn handshake(
        &self,
        address: &Address,
        protocol: &[u8],
        socket: Box<dyn Stream>,
    ) -> io::Result<impl Stream + use<>> {
        let warn = |why: &str| {
            tracing::warn!(why, "failed to reload TLS files; those of before are kept");
        };
        let loaded = self.tls.reload().await;
        let config = self.last_good.or_last(loaded, warn).map_err(io::Error::other)?;
        let mut config = ClientConfig::clone(&config);
        config.alpn_protocols = vec![protocol.to_vec()];
        let host = self.tls.server_name.as_ref().unwrap_or(&address.host);
        let stream = etch_tls::handshake(Arc::new(config), host, socket).await?;
        if protocol == HTTP_2 && stream.get_ref().1.alpn_protocol() != Some(HTTP_2) {
            return Err(io::Error::other("the server does not offer HTTP/2"));
        }
        Ok(stream)
    }
}

/// Builds the error for a connection that has ended before the server's SETTINGS. A TLS server
/// answers a plaintext preface with an alert, but the connection may close before the alert
/// arrives.
fn not_greeted(error: Option<hyper::Error>, fault: Option<DialFault>, tls: bool) -> io::Error {
    let fault = match fault.unwrap_or_default() {
        DialFault::Other if tls => DialFault::ClosedAfterHandshake,
        fault => fault,
    };
    let why = error.map_or_else(|| "closed".into(), text_of);
    // With TLS 1.3, a server checks the client's certificate after the client has finished its handshake.
    let hint = match tls {
        true => "after the TLS handshake, so it may require another client certificate",
        false => {
            "at once: the endpoint is a peer port and not a client port, or it is a proxy that reaches no member, or it speaks TLS (the endpoint then needs https)"
        }
    };
    fault.error(io::ErrorKind::Other, format!("the server closed the connection {hint}: {why}"))
}

/// Formats an error and its sources on one line.
pub(crate) fn text_of(error: impl std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let more = cause.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        source = cause.source();
    }
    text
}

/// A stream wrapper that checks that the server's first bytes begin an HTTP/2 SETTINGS frame.
pub(crate) struct Sniff {
    stream: Box<dyn Stream>,
    head: Head,
    /// The cause of the first failed read. It is saved here because h2 keeps only the message and
    /// kind of an I/O error.
    fault: Arc<OnceLock<DialFault>>,
}

/// Collects the header of the server's first HTTP/2 frame, to check that it is a SETTINGS frame.
struct Head {
    bytes: [u8; 9],
    have: usize,
    seen: Option<oneshot::Sender<()>>,
}

impl Head {
    fn new(seen: oneshot::Sender<()>) -> Head {
        Head { bytes: [0; 9], have: 0, seen: Some(seen) }
    }

    /// Adds received bytes. Fails unless they begin a SETTINGS frame (type 4, no flags, stream 0).
    fn take(&mut self, came: &[u8]) -> io::Result<()> {
        if self.seen.is_none() {
            return Ok(());
        }
        let take = came.len().min(self.bytes.len() - self.have);
        self.bytes[self.have..self.have + take].copy_from_slice(&came[..take]);
        self.have += take;
        // Detect a TLS alert by its first two bytes, because an alert is shorter than a frame
        // header. No valid first frame has a length that begins with these bytes.
        if self.have >= 2 && self.bytes[..2] == [21, 3] {
            return Err(DialFault::Protocol.error(
                io::ErrorKind::InvalidData,
                "the server speaks TLS: the endpoint needs https".into(),
            ));
        }
        if self.have < self.bytes.len() {
            return Ok(());
        }
        if self.bytes[3..] != [4, 0, 0, 0, 0, 0] {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the server does not speak HTTP/2",
            ));
        }
        if let Some(seen) = self.seen.take() {
            let _ = seen.send(());
        }
        Ok(())
    }
}

impl Sniff {
    /// Reports a write to a connection that the server has closed as `done`, so that `h2` goes on to
    /// read until the end. The server's last GOAWAY tells which requests can be sent again.
    fn unless_closed<T>(&self, written: Poll<io::Result<T>>, done: T) -> Poll<io::Result<T>> {
        let is_greeted = self.head.seen.is_none();
        match ready!(written) {
            Err(error) if is_greeted && error.kind() == io::ErrorKind::BrokenPipe => {
                Poll::Ready(Ok(done))
            }
            other => Poll::Ready(other),
        }
    }
}

impl AsyncRead for Sniff {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        let read = read.and_then(|()| self.head.take(&buf.filled()[before..]));
        Poll::Ready(read.inspect_err(|error| _ = self.fault.set(DialFault::of(error))))
    }
}

impl AsyncWrite for Sniff {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.unless_closed(written, buf.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.unless_closed(written, bufs.iter().map(|buf| buf.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.unless_closed(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_seen_however_they_arrive() {
        let frame = [0, 0, 6, 4, 0, 0, 0, 0, 0, 1, 2, 3];
        for cut in 1..frame.len() {
            let (seen, mut came) = oneshot::channel();
            let mut head = Head::new(seen);
            head.take(&frame[..cut]).expect("a good start");
            assert_eq!(came.try_recv().is_ok(), cut >= 9, "{cut}");
            head.take(&frame[cut..]).expect("good");
            assert!(cut >= 9 || came.try_recv().is_ok(), "{cut}");
        }
    }

    #[test]
    fn another_protocol_is_an_error() {
        let (seen, mut came) = oneshot::channel();
        let mut head = Head::new(seen);
        assert!(head.take(b"HTTP/1.1 400 Bad Request").is_err());
        assert!(came.try_recv().is_err());
        // A TLS server's response to a plaintext preface.
        let alert = Head::new(oneshot::channel().0).take(&[21, 3, 1, 0, 2, 2, 70]);
        assert!(alert.is_err_and(|e| e.to_string().contains("https")));
    }
}
