//! The [`Dialer`] trait, through which the caller decides on routes and TLS.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use crate::{Address, Route, Stream};

/// A boxed future that is `Send`.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Opens the connections of an HTTP/1.1 client. An implementation must not negotiate HTTP/2.
pub trait Dialer: Send + Sync + 'static {
    /// Connects to `url`. `timeout` covers only the TCP connect; the DNS lookup and the TLS
    /// handshake have their own timeouts.
    fn dial<'a>(
        &'a self,
        url: &'a Address,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// How many connections a [`Client`](crate::http_client::Client) may have to one URL. Further requests wait
    /// for a free connection.
    fn max_connections(&self) -> usize {
        256
    }
}

/// A [`Dialer`] that connects without TLS.
#[derive(Clone, Copy, Debug, Default)]
pub struct Plain;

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
            crate::open_socket(url, Route::direct(timeout)).await
        })
    }
}
