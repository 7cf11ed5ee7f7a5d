//! A bidirectional gRPC stream that can be opened again, shared by the watch and keep-alive tasks.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::token::RENEWALS;
use super::{CallOptions, Core, broken};
use crate::error::{Error, Result};
use crate::net::endpoint::Endpoint;

/// A stream with requests `Q` and responses `A`. Its owner decides what an error means.
pub(crate) struct Link<Q, A> {
    core: Arc<Core>,
    options: CallOptions,
    method: Method,
    state: State<Q, A>,
    /// The endpoint of the current or last stream, as soon as one is picked. The reference is weak,
    /// so that it does not keep the connection of a removed endpoint open.
    endpoint: Arc<OnceLock<Weak<Endpoint>>>,
    /// The generation of the auth token of the current or last stream.
    generation: u64,
    /// The number of token renewals since the server has last accepted a request.
    renewals: Arc<AtomicU32>,
}

/// The queues of requests are unbounded, but the number of watches or leases limits their length.
enum State<Q, A> {
    /// The stream is closed, and opens at this time.
    Down(Instant),
    /// The stream waits for a connection or for the server's response headers.
    Opening(UnboundedSender<Q>, BoxFuture<'static, Result<Responses<A>>>),
    Up(UnboundedSender<Q>, Responses<A>),
}

/// The receiving side of an open stream.
struct Responses<A> {
    messages: Box<Streaming<A>>,
    address: String,
    /// Completes when the endpoint is removed from the client, which alone does not end the stream.
    removed: BoxFuture<'static, ()>,
}

/// An event of a stream.
pub(crate) enum LinkEvent<A> {
    /// A new stream accepts requests. The owner should now send its requests again.
    Opening,
    Message(A),
    /// The stream has ended. It opens again at once, unless the owner calls [`Link::reopen_after`].
    Broken(Error),
}

impl<Q: Message + Send + 'static, A: Message + Default + Send + 'static> Link<Q, A> {
    /// Creates a closed stream that opens at the first call of [`Link::next`].
    pub fn new(core: Arc<Core>, options: CallOptions, method: Method) -> Link<Q, A> {
        Link {
            core,
            options,
            method,
            state: State::Down(Instant::now()),
            endpoint: Arc::default(),
            generation: 0,
            renewals: Arc::default(),
        }
    }

    /// Whether the stream is closed, so that [`Link::send`] discards requests.
    pub fn is_down(&self) -> bool {
        matches!(self.state, State::Down(_))
    }

    /// Queues a request, unless the stream is closed.
    pub fn send(&self, request: Q) {
        if let State::Opening(out, _) | State::Up(out, _) = &self.state {
            let _ = out.send(request);
        }
    }

    /// Closes the stream, and opens a new stream after `pause`. The new stream uses the same
    /// endpoint only if no other endpoint is connected.
    pub fn reopen_after(&mut self, pause: Duration) {
        self.state = State::Down(Instant::now() + pause);
    }

    /// Makes all calls of the client prefer other endpoints to the stream's endpoint for a while.
    pub fn suspect_endpoint(&self) {
        if let Some(endpoint) = self.endpoint.get().and_then(Weak::upgrade) {
            endpoint.suspect();
        }
    }

    /// Lets the next stream use the endpoint of the last stream.
    pub fn forget_endpoint(&mut self) {
        self.endpoint = Arc::default();
    }

    /// Gets a new auth token for the next stream. The result is false if the client cannot log in,
    /// or if the server has refused [`RENEWALS`] new tokens in a row.
    pub fn renew_token(&self) -> impl Future<Output = Result<bool>> + use<Q, A> {
        let core = self.core.clone();
        let options = self.options.clone();
        let generation = self.generation;
        let renewals = self.renewals.clone();
        async move {
            let is_renewed = renewals.load(Ordering::Relaxed) < RENEWALS
                && core.renew_token(&options, generation).await?;
            renewals.fetch_add(u32::from(is_renewed), Ordering::Relaxed);
            Ok(is_renewed)
        }
    }

    /// Records that the server has accepted the stream's auth token.
    pub fn on_accepted(&self) {
        self.renewals.store(0, Ordering::Relaxed);
    }

    /// Checks the header of the last message. Fails if the message is from another cluster than that
    /// of the owner's epoch, even if the client takes the new ID. The error is transient if another
    /// endpoint may still lead to the owner's cluster.
    pub async fn check_cluster(&mut self, header: Option<&pb::ResponseHeader>) -> Result<()> {
        if let State::Up(_, Responses { address, .. }) = &mut self.state
            && let Err(error) = self.core.check_cluster(header, address).await
        {
            let is_transient = Box::pin(self.core.has_cluster_elsewhere(address)).await;
            self.suspect_endpoint();
            return Err(if is_transient { Error::Unknown(error.to_string()) } else { error });
        }
        self.core.cluster.check(self.options.epoch)
    }

    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self) -> LinkEvent<A> {
        let error = loop {
            match &mut self.state {
                State::Down(until) => {
                    tokio::time::sleep_until(*until).await;
                    self.open();
                    return LinkEvent::Opening;
                }
                State::Opening(out, opening) => match opening.await {
                    Ok(responses) => self.state = State::Up(out.clone(), responses),
                    Err(error) => break error,
                },
                State::Up(_, responses) => match responses.next().await {
                    Ok(message) => return LinkEvent::Message(message),
                    Err(error) => break error,
                },
            }
        };
        self.reopen_after(Duration::ZERO);
        LinkEvent::Broken(error)
    }

    fn open(&mut self) {
        let core = self.core.clone();
        let options = self.options.clone();
        let method = self.method;
        let avoid = std::mem::take(&mut self.endpoint).get().and_then(Weak::upgrade);
        let endpoint = self.endpoint.clone();
        let (out, requests) = unbounded_channel();
        let opening = async move {
            let picked = core.pick(avoid.as_ref()).await?;
            drop(avoid);
            endpoint.get_or_init(|| Arc::downgrade(&picked.endpoint));
            let requests = UnboundedReceiverStream::new(requests);
            let messages = Box::new(core.stream(&picked, &options, method, requests).await?);
            let address = picked.endpoint.address.text.clone();
            Ok(Responses { messages, address, removed: Box::pin(picked.endpoint.until_removed()) })
        };
        self.generation = self.core.tokens.generation();
        self.state = State::Opening(out, Box::pin(opening));
    }
}

impl<A> Responses<A> {
    /// Returns the next message, or the error that has ended the stream. Cancel-safe.
    async fn next(&mut self) -> Result<A> {
        tokio::select! {
            biased;
            message = self.messages.message() => match message {
                Ok(Some(message)) => Ok(message),
                Ok(None) => Err(Error::Unknown("the stream ended".into())),
                Err(status) => Err(broken(&status)),
            },
            () = &mut self.removed => Err(Error::Unknown("the endpoint was taken out".into())),
        }
    }
}
