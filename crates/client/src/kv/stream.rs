//! Reads a range in chunks, with the `RangeStream` RPC or, if the server lacks it, with paginated
//! `Range` calls.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use etch_api::Code;
use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use futures_core::Stream;
use pb::range_request::SortTarget;

use super::pages::pages;
use super::{BoxStream, Kv};
use crate::call::{CallOptions, Core, broken};
use crate::error::{Error, Result};
use crate::kv::CoreKv;
use crate::net::balancer::Picked;
use crate::net::endpoint::Endpoint;

/// The default limit for the number of keys in each page of a paginated read.
const PAGE: i64 = 1000;

/// The chunks of a range, all at one revision.
///
/// Take `header`, `more` and `count` from the last chunk. A chunk may have no keys.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let mut pieces = client.get("logs/").prefix().limit(10_000).stream().page(500);
/// while let Some(piece) = pieces.next().await {
///     println!("{} keys", piece?.kvs.len());
/// }
/// # Ok(()) }
/// ```
#[must_use = "nothing happens until it is read"]
pub struct RangeStream {
    state: State,
}

debug_fields!(RangeStream {});

enum State {
    /// The stream has not been polled yet, so the page size can still be changed.
    New(Box<dyn FnOnce(i64) -> BoxStream<Result<pb::RangeResponse>> + Send>, i64),
    Begun(BoxStream<Result<pb::RangeResponse>>),
}

impl RangeStream {
    /// Creates a lazy stream. The first poll calls `begin` with the page size to start the read.
    pub fn new(
        begin: impl FnOnce(i64) -> BoxStream<Result<pb::RangeResponse>> + Send + 'static,
    ) -> RangeStream {
        RangeStream { state: State::New(Box::new(begin), PAGE) }
    }

    /// Reads from any [`Kv`] in pages.
    pub fn by_pages(
        kv: Arc<dyn Kv>,
        options: CallOptions,
        request: pb::RangeRequest,
    ) -> RangeStream {
        RangeStream::new(move |page| pages(kv, options, request, page))
    }

    pub(crate) fn from_server(
        core: Arc<Core>,
        options: CallOptions,
        request: pb::RangeRequest,
    ) -> RangeStream {
        // etcd accepts a sort target without an order, but then sorts each chunk separately.
        if request.sort_target != SortTarget::Key as i32 {
            return RangeStream::by_pages(Arc::new(CoreKv(core)), options, request);
        }
        RangeStream::new(move |page| {
            let source =
                RangeCall { core, options, request, page, state: RangeCallState::Closed, given: 0 };
            Box::pin(futures_util::stream::unfold(source, RangeCall::step))
        })
    }

    /// Sets the maximum number of keys per page, for a read that uses pages. The first pages have
    /// fewer keys, and so do pages with large values.
    pub fn page(mut self, keys: u32) -> RangeStream {
        if let State::New(_, page) = &mut self.state {
            *page = i64::from(keys.max(1));
        }
        self
    }

    /// The next chunk; `None` after the last.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. No chunk is lost.
    pub async fn next(&mut self) -> Option<Result<pb::RangeResponse>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for RangeStream {
    type Item = Result<pb::RangeResponse>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let State::New(..) = self.state {
            let empty: BoxStream<_> = Box::pin(futures_util::stream::empty());
            if let State::New(begin, page) = std::mem::replace(&mut self.state, State::Begun(empty))
            {
                self.state = State::Begun(begin(page));
            }
        }
        match &mut self.state {
            State::Begun(stream) => stream.as_mut().poll_next(cx),
            State::New(..) => Poll::Ready(None),
        }
    }
}

/// The state of a `RangeStream` call to the server, including the request in case of a retry.
struct RangeCall {
    core: Arc<Core>,
    options: CallOptions,
    request: pb::RangeRequest,
    page: i64,
    state: RangeCallState,
    /// The number of delivered chunks.
    given: u64,
}

enum RangeCallState {
    Closed,
    Open(Box<tonic::Streaming<pb::RangeStreamResponse>>, Arc<Endpoint>),
    Pages(BoxStream<Result<pb::RangeResponse>>),
    Done,
}

impl RangeCall {
    /// Returns the next chunk. Failures are retried only until the first chunk has been delivered.
    async fn step(mut self) -> Option<(Result<pb::RangeResponse>, RangeCall)> {
        let mut attempts = 0;
        let mut avoid = None;
        let mut renewed = false;
        loop {
            match self.state {
                RangeCallState::Done => return None,
                RangeCallState::Pages(ref mut pages) => {
                    let piece = std::future::poll_fn(|cx| pages.as_mut().poll_next(cx)).await?;
                    return Some((piece, self));
                }
                RangeCallState::Closed | RangeCallState::Open(..) => {}
            }
            let generation = self.core.tokens.generation();
            let picked = match self.state {
                RangeCallState::Closed => match self.core.pick(avoid.as_ref()).await {
                    Ok(picked) => Some(picked),
                    // The wait for an endpoint has timed out already, so there is no retry.
                    Err(error) => {
                        self.state = RangeCallState::Done;
                        return Some((Err(error), self));
                    }
                },
                _ => None,
            };
            let error = match self.piece(picked).await {
                Ok(Some(piece)) => {
                    self.given += 1;
                    return Some((Ok(piece), self));
                }
                Ok(None) => return None,
                Err(error) => error,
            };
            let open = std::mem::replace(&mut self.state, RangeCallState::Done);
            if self.given > 0 {
                return Some((Err(error), self));
            }
            if error.code() == Code::Unimplemented {
                let kv: Arc<dyn Kv> = Arc::new(CoreKv(self.core.clone()));
                let pages = pages(kv, self.options.clone(), self.request.clone(), self.page);
                self.state = RangeCallState::Pages(pages);
                continue;
            }
            if error.wants_token() && !renewed {
                match self.core.renew_token(&self.options, generation).await {
                    Ok(true) => {
                        renewed = true;
                        self.state = RangeCallState::Closed;
                        continue;
                    }
                    Ok(false) => return Some((Err(error), self)),
                    Err(error) => return Some((Err(error), self)),
                }
            }
            if !error.is_transient() && !self.core.is_for_voters(&error) {
                return Some((Err(error), self));
            }
            if let RangeCallState::Open(_, endpoint) = open {
                avoid = Some(endpoint);
            }
            attempts += 1;
            if let Err(error) = self.core.before_retry(attempts, error).await {
                return Some((Err(error), self));
            }
            self.state = RangeCallState::Closed;
        }
    }

    /// The next chunk. With `open`, the stream is first opened on that endpoint.
    async fn piece(&mut self, open: Option<Picked>) -> Result<Option<pb::RangeResponse>> {
        let core = self.core.clone();
        if let Some(picked) = open {
            let once = futures_util::stream::iter([self.request.clone()]);
            let stream = core.stream(&picked, &self.options, Method::RangeStream, once).await;
            let stream = stream.inspect_err(|error| {
                if error.is_transient() || core.is_for_voters(error) {
                    picked.endpoint.suspect();
                }
            })?;
            self.state = RangeCallState::Open(Box::new(stream), picked.endpoint);
        }
        let RangeCallState::Open(stream, endpoint) = &mut self.state else { return Ok(None) };
        let message = tokio::select! {
            () = core.until_closed() => return Err(Error::Closed),
            message = stream.message() => message.map_err(|status| broken(&status))?,
        };
        let Some(message) = message else { return Ok(None) };
        let piece = message.range_response.unwrap_or_default();
        core.check_cluster(piece.header.as_ref(), &endpoint.address.text).await?;
        Ok(Some(piece))
    }
}
