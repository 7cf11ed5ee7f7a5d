//! An HTTP client with a connection pool for each URL, and buffered responses.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use etch_net::Address;
use http::{Request, Response};
use http_body::Body;

use crate::body::Content;
use crate::connection::{Connection, Timeouts, explain};
use crate::dial::Dialer;
use crate::pool::{Pool, Pooled};
use crate::{BoxError, lock};

/// The time and size limits of one HTTP request.
#[derive(Clone, Copy, Debug)]
pub struct CallLimits {
    /// The timeout for each URL that is tried. It covers everything from waiting for a connection
    /// to the end of the response.
    pub time: Duration,
    /// The maximum size of the response body, in bytes.
    pub body: usize,
}

impl Default for CallLimits {
    fn default() -> CallLimits {
        CallLimits { time: Duration::from_secs(5), body: 1 << 20 }
    }
}

/// Why a request got no response. The error messages include the URL.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The URL is missing or invalid.
    #[error("{0}")]
    Url(String),
    /// The connection could not be established.
    #[error("{0}")]
    Dial(#[source] std::io::Error),
    /// The connection to this URL broke before the end of the response.
    #[error("{url}: {why}", url = .0, why = explain(.1))]
    Broken(String, #[source] hyper::Error),
    /// The request has timed out.
    #[error("{0}: no answer in time")]
    Timeout(String),
    /// The response's body is too large.
    #[error("{0}: the answer is too large")]
    TooLarge(String),
}

/// An HTTP/1.1 client that reuses connections. It follows no redirects.
pub struct Client {
    dialer: Arc<dyn Dialer>,
    /// One connection pool per URL, so that an unresponsive server does not delay requests to other
    /// servers.
    pools: Mutex<HashMap<String, Arc<Pool>>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// A client that connects with this dialer.
    pub fn new(dialer: Arc<dyn Dialer>) -> Client {
        Client { dialer, pools: Mutex::default() }
    }

    /// Returns a client with the same dialer, and without this client's open connections.
    pub fn without_connections(&self) -> Client {
        Client::new(Arc::clone(&self.dialer))
    }

    /// Tries the URLs in order and returns the first response, whatever its status is. The
    /// request's URI must be only a path. If all URLs fail, returns the error of the last URL.
    pub async fn call(
        &self,
        urls: &[String],
        request: Request<Bytes>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, CallError> {
        let mut error = CallError::Url("there is no URL to ask".to_owned());
        for url in urls {
            let asked = match Address::of_url(url) {
                Ok(url) => self.ask(&url, &request, limits).await,
                Err(why) => Err(CallError::Url(why.to_string())),
            };
            match asked {
                Ok(answer) => return Ok(answer),
                Err(why) => error = why,
            }
        }
        Err(error)
    }

    /// Sends a request with a buffered body to one URL.
    pub async fn ask(
        &self,
        url: &Address,
        request: &Request<Bytes>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, CallError> {
        self.send(url, request.clone().map(Content::Whole), limits).await
    }

    /// Sends a request with a streamed body to one URL. The time limit covers the whole body.
    pub async fn upload(
        &self,
        url: &str,
        request: Request<impl Body<Data = Bytes, Error = BoxError> + Send + 'static>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, CallError> {
        let url = Address::of_url(url).map_err(|why| CallError::Url(why.to_string()))?;
        self.send(&url, request.map(|body| Content::Streamed(Box::pin(body))), limits).await
    }

    /// Returns the dialer, for a [`Connection`] outside of the pools.
    pub fn dialer(&self) -> &dyn Dialer {
        &*self.dialer
    }

    async fn send(
        &self,
        url: &Address,
        request: Request<Content>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, CallError> {
        let asked = tokio::time::timeout(limits.time, self.exchange(url, request, limits));
        asked.await.unwrap_or_else(|_| Err(CallError::Timeout(url.to_string())))
    }

    async fn exchange(
        &self,
        url: &Address,
        request: Request<Content>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, CallError> {
        let pool = self.pool(url);
        let (_permit, idle) = pool.take().await;
        let mut pooled = match idle {
            Some(pooled) => pooled,
            None => {
                let timeouts = Timeouts { connect: limits.time, read: None, write: None };
                let opened = Connection::open(&*self.dialer, url, timeouts).await;
                Pooled::new(opened.map_err(CallError::Dial)?)
            }
        };
        let connection = &mut pooled.connection;
        let broken = |error| CallError::Broken(url.to_string(), error);
        let (head, mut body) = connection.send(url, request).await.map_err(broken)?.into_parts();
        let body = connection.read_to_end(&mut body, limits.body).await.map_err(broken)?;
        let body = body.ok_or_else(|| CallError::TooLarge(url.to_string()))?;
        pool.put(pooled);
        Ok(Response::from_parts(head, body))
    }

    /// Returns the connection pool for `url`. Also evicts unused pools.
    fn pool(&self, url: &Address) -> Arc<Pool> {
        let mut pools = lock(&self.pools);
        pools.retain(|_, pool| pool.prune() || Arc::strong_count(pool) > 1);
        let create = || Arc::new(Pool::new(self.dialer.max_connections()));
        Arc::clone(pools.entry(url.to_string()).or_insert_with(create))
    }
}
