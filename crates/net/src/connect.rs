//! Connects to an [`Address`]: opens its TCP or Unix socket, and then runs the caller's TLS
//! handshake if the address requires TLS.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::address::endpoint::{Address, Target};
use crate::dial::{DialOptions, dial};
use crate::tunnel::dial_as_client;

/// A byte stream: a socket, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// How a TCP connection reaches its host. Unix sockets ignore the route.
#[derive(Clone, Copy, Debug)]
pub enum Route {
    /// Without a proxy.
    Direct(DialOptions),
    /// Through the proxy in `HTTPS_PROXY`, if the environment sets one for the host.
    Environment,
}

impl Route {
    /// A direct route with a timeout for connecting.
    pub fn direct(timeout: Duration) -> Route {
        Route::Direct(DialOptions { local: None, timeout: Some(timeout) })
    }
}

/// Opens the socket of `address`, without a TLS handshake even if the address requires TLS.
pub async fn open_socket(address: &Address, route: Route) -> io::Result<Box<dyn Stream>> {
    open_tuned(address, route, |_| {}).await
}

/// Opens the socket of `address`. If the address requires TLS, passes the socket to `handshake` and
/// returns the TLS stream. The caller must apply a timeout to the handshake.
pub async fn connect<S, F>(
    address: &Address,
    route: Route,
    handshake: impl FnOnce(Box<dyn Stream>) -> F,
) -> io::Result<Box<dyn Stream>>
where
    S: Stream + 'static,
    F: Future<Output = io::Result<S>>,
{
    connect_tuned(address, route, |_| {}, handshake).await
}

/// Like [`connect`], but calls `tune` to set the options of a TCP socket before it is used.
pub async fn connect_tuned<S, F>(
    address: &Address,
    route: Route,
    tune: fn(&TcpStream),
    handshake: impl FnOnce(Box<dyn Stream>) -> F,
) -> io::Result<Box<dyn Stream>>
where
    S: Stream + 'static,
    F: Future<Output = io::Result<S>>,
{
    let socket = open_tuned(address, route, tune).await?;
    if !address.tls {
        return Ok(socket);
    }
    Ok(Box::new(handshake(socket).await?))
}

async fn open_tuned(
    address: &Address,
    route: Route,
    tune: fn(&TcpStream),
) -> io::Result<Box<dyn Stream>> {
    match &address.target {
        Target::Tcp(host, port) => {
            let socket = match route {
                Route::Direct(options) => dial(host, *port, options).await?,
                Route::Environment => dial_as_client(host, *port).await?,
            };
            tune(&socket);
            Ok(Box::new(socket))
        }
        #[cfg(unix)]
        Target::Unix(path) => Ok(Box::new(tokio::net::UnixStream::connect(path).await?)),
        #[cfg(not(unix))]
        Target::Unix(path) => {
            let why = format!("{}: this system has no Unix sockets", path.display());
            Err(io::Error::new(io::ErrorKind::Unsupported, why))
        }
    }
}
