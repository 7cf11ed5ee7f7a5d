//! An HTTP client with a connection pool for each URL, and buffered responses.
//!
//! A server can have several URLs, of which some drop all packets. A call begins with the URL that
//! has last worked, and races the connection attempts. A URL can also fail while a connection to it
//! is open, so a request that stays unanswered is sent to the next URL too.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::{Address, race};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::{Request, Response, StatusCode};
use http_body::Body;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};

use crate::http_client::body::Content;
use crate::http_client::connection::{Connection, Timeouts, explain};
use crate::http_client::dial::{BoxFuture, Dialer};
use crate::http_client::pool::{Pool, Pooled};
use crate::http_client::{BoxError, lock};

/// A request is also sent to the next URL after its timeout, divided by this number.
const RESEND_DIVISOR: u32 = 4;
/// The maximum number of servers whose working URL is remembered.
const WORKING_URLS_MAX: usize = 256;

/// The time and size limits of one HTTP request.
#[derive(Clone, Copy, Debug)]
pub struct CallLimits {
    /// The timeout for all URLs together. It covers everything from waiting for a connection to the
    /// end of the response.
    pub time: Duration,
    /// The maximum size of the response body, in bytes.
    pub body: usize,
}

impl Default for CallLimits {
    fn default() -> CallLimits {
        CallLimits { time: Duration::from_secs(5), body: 1 << 20 }
    }
}

/// An extension for a request that must not run twice at the same time. Such a request is sent to the
/// next URL only after an error.
#[derive(Clone, Copy, Debug)]
pub struct Exclusive;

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
    /// For each server with several URLs, the URL of its last successful response.
    working_urls: Mutex<HashSet<String>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// A client that connects with this dialer.
    pub fn new(dialer: Arc<dyn Dialer>) -> Client {
        Client { dialer, pools: Mutex::default(), working_urls: Mutex::default() }
    }

    /// Returns a client with the same dialer, and without this client's open connections.
    pub fn without_connections(&self) -> Client {
        Client::new(Arc::clone(&self.dialer))
    }

    /// Sends a request to the server that has these URLs, and returns the first response. Most
    /// error statuses may come from a load balancer, so the other URLs are tried before one is returned.
    /// The request's URI must be only a path. The server may get the request once for each URL. If
    /// all URLs fail, the error of a URL that has accepted a connection is preferred.
    pub async fn call(
        &self,
        urls: &[String],
        request: Request<Bytes>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, CallError> {
        let is_final = |status: StatusCode| {
            status.is_success()
                || [StatusCode::NOT_FOUND, StatusCode::PRECONDITION_FAILED].contains(&status)
        };
        self.call_until(urls, request, limits, is_final).await
    }

    /// Like [`Client::call`], but treats a response like an error unless `is_final` accepts its
    /// status.
    pub async fn call_until(
        &self,
        urls: &[String],
        request: Request<Bytes>,
        limits: CallLimits,
        is_final: fn(StatusCode) -> bool,
    ) -> Result<Response<Bytes>, CallError> {
        if let [url] = urls {
            return self.send(&parse(url)?, request.map(Content::Whole), limits).await;
        }
        // Boxed, so that the calls to a server with one URL do not carry this large future.
        let called =
            timeout(limits.time, Box::pin(self.try_urls(urls, &request, limits, is_final)));
        called.await.unwrap_or_else(|_| Err(CallError::Timeout(urls.join(","))))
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
        self.send(&parse(url)?, request.map(|body| Content::Streamed(Box::pin(body))), limits).await
    }

    /// Returns the dialer, for a [`Connection`] outside of the pools.
    pub fn dialer(&self) -> &dyn Dialer {
        &*self.dialer
    }

    async fn try_urls(
        &self,
        urls: &[String],
        request: &Request<Bytes>,
        limits: CallLimits,
        is_final: fn(StatusCode) -> bool,
    ) -> Result<Response<Bytes>, CallError> {
        let mut untried: Vec<&str> = urls.iter().map(String::as_str).collect();
        untried.sort_by_cached_key(|url| !lock(&self.working_urls).contains(*url));
        let is_exclusive = request.extensions().get::<Exclusive>().is_some();
        let mut sent = FuturesUnordered::new();
        let mut failure: Option<Result<_, _>> = None;
        let mut pause = None;
        loop {
            let may_send = !untried.is_empty() && (sent.is_empty() || !is_exclusive);
            let is_answered = sent.is_empty() && matches!(failure, Some(Ok(_)));
            let next = async {
                if let Some(pause) = pause {
                    sleep(pause).await;
                }
                self.reserve_any(&untried, limits.time).await
            };
            tokio::select! {
                biased;
                Some((url, answer)) = sent.next() => {
                    let status = Result::as_ref(&answer).ok().map(Response::status);
                    if status.is_some_and(|status| status.is_success()) {
                        self.set_working(url, urls);
                    }
                    if status.is_some_and(is_final) {
                        return answer;
                    }
                    // The first response is from the URL that has worked last, if any has.
                    (failure, pause) = (failure.filter(Result::is_ok).or(Some(answer)), None);
                }
                reserved = next, if may_send => match reserved {
                    Ok((at, reserved)) => {
                        let url = untried.remove(at);
                        let request = request.clone().map(Content::Whole);
                        sent.push(async move { (url, reserved.exchange(request, limits.body).await) });
                        pause = Some(limits.time / RESEND_DIVISOR);
                    }
                    Err(mut errors) => {
                        untried.clear();
                        failure = failure.or(errors.pop().map(Err));
                    }
                },
                // The response may be the server's own, so do not wait long for a dead URL.
                () = sleep(limits.time / RESEND_DIVISOR), if may_send && is_answered => break,
                else => break,
            }
        }
        failure.unwrap_or_else(|| Err(CallError::Url("there is no URL to ask".to_owned())))
    }

    /// Remembers that `url` is the URL to begin with among the `urls` of one server.
    fn set_working(&self, url: &str, urls: &[String]) {
        let mut working = lock(&self.working_urls);
        if working.contains(url) {
            return;
        }
        if working.len() >= WORKING_URLS_MAX {
            working.clear();
        }
        working.retain(|known| !urls.contains(known));
        working.insert(url.to_owned());
    }

    async fn send(
        &self,
        url: &Address,
        request: Request<Content>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, CallError> {
        let asked = timeout(limits.time, async {
            self.reserve(url.clone(), limits.time).await?.exchange(request, limits.body).await
        });
        asked.await.unwrap_or_else(|_| Err(CallError::Timeout(url.to_string())))
    }

    /// Returns the first connection that is ready, with the index of its URL, or else the error of
    /// each URL.
    async fn reserve_any(
        &self,
        urls: &[&str],
        connect: Duration,
    ) -> Result<(usize, Reserved), Vec<CallError>> {
        let mut attempts: Vec<BoxFuture<'_, _>> = Vec::new();
        for (at, url) in urls.iter().enumerate() {
            attempts
                .push(Box::pin(async move { Ok((at, self.reserve(parse(url)?, connect).await?)) }));
        }
        race(attempts, |_| false).await
    }

    /// Takes a connection from the pool of `url`, or opens one with the timeout `connect`.
    async fn reserve(&self, url: Address, connect: Duration) -> Result<Reserved, CallError> {
        let pool = self.pool(&url);
        let (permit, idle) = pool.take().await;
        let pooled = match idle {
            Some(pooled) => pooled,
            None => {
                let timeouts = Timeouts { connect, read: None, write: None };
                let opened = Connection::open(&*self.dialer, &url, timeouts).await;
                Pooled::new(opened.map_err(CallError::Dial)?)
            }
        };
        Ok(Reserved { url, pool, pooled, _permit: permit })
    }

    /// Returns the connection pool for `url`. Also evicts unused pools.
    fn pool(&self, url: &Address) -> Arc<Pool> {
        let mut pools = lock(&self.pools);
        pools.retain(|_, pool| pool.prune() || Arc::strong_count(pool) > 1);
        let create = || Arc::new(Pool::new(self.dialer.max_connections()));
        Arc::clone(pools.entry(url.to_string()).or_insert_with(create))
    }
}

fn parse(url: &str) -> Result<Address, CallError> {
    Address::of_url(url).map_err(|why| CallError::Url(why.to_string()))
}

/// A connection that one request may use.
struct Reserved {
    url: Address,
    pool: Arc<Pool>,
    pooled: Pooled,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Reserved {
    /// Sends the request, reads the response, and returns the connection to its pool.
    async fn exchange(
        mut self,
        request: Request<Content>,
        body_max: usize,
    ) -> Result<Response<Bytes>, CallError> {
        let (url, connection) = (&self.url, &mut self.pooled.connection);
        let broken = |error| CallError::Broken(url.to_string(), error);
        let (head, mut body) = connection.send(url, request).await.map_err(broken)?.into_parts();
        let body = connection.read_to_end(&mut body, body_max).await.map_err(broken)?;
        let body = body.ok_or_else(|| CallError::TooLarge(url.to_string()))?;
        self.pool.put(self.pooled);
        Ok(Response::from_parts(head, body))
    }
}
