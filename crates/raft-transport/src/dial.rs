//! Connections to other members over TCP and Unix sockets. For TLS, the server supplies its own
//! [`Dialer`].

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use etch_net::{Address, DialOptions, Target};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

/// A boxed future that is `Send`.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Opens connections to peers. An implementation must not negotiate HTTP/2, because peer ports use
/// only HTTP/1.1.
pub trait Dialer: Send + Sync + 'static {
    /// Connects to `url`. `timeout` covers only the TCP connect; the DNS lookup and the TLS
    /// handshake have their own timeouts.
    fn dial<'a>(
        &'a self,
        url: &'a Address,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// How many connections a [`Client`](crate::Client) may have to one URL. Further requests wait
    /// for a free connection.
    fn max_connections(&self) -> usize {
        256
    }
}

/// A [`Dialer`] that connects without TLS.
#[derive(Clone, Copy, Debug, Default)]
pub struct Plain;

impl Plain {
    /// Opens the TCP or Unix socket of a URL. Performs no TLS handshake, even if the URL requires
    /// TLS.
    pub async fn open(url: &Address, options: DialOptions) -> io::Result<Box<dyn Stream>> {
        Ok(match &url.target {
            Target::Tcp(host, port) => Box::new(etch_net::dial(host, *port, options).await?),
            Target::Unix(path) => Box::new(UnixStream::connect(path).await?),
        })
    }
}

impl Dialer for Plain {
    fn dial<'a>(
        &'a self,
        url: &'a Address,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            if url.tls {
                let why = format!("{url}: this connection needs TLS");
                return Err(io::Error::new(io::ErrorKind::Unsupported, why));
            }
            Plain::open(url, DialOptions { local: None, timeout: Some(timeout) }).await
        })
    }
}
