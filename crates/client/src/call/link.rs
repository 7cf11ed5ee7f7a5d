//! The connection state of a bidirectional gRPC stream, shared by the watch and keep-alive tasks.

use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};

use etch_api::Method;
use prost::Message;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::Instant;
use tonic::Streaming;

use super::{CallOptions, Core, broken};
use crate::error::{Error, Result};
use crate::net::endpoint::Endpoint;
use crate::requests::Requests;

/// The result of opening a stream, with the endpoint and the auth token generation that were used.
pub(crate) struct Opened<A> {
    pub result: Result<Link<A>>,
    /// The endpoint that was picked. The reference is weak, so that it does not keep the connection
    /// of a removed endpoint open.
    pub endpoint: Option<Weak<Endpoint>>,
    pub generation: u64,
}

/// Whether a bidirectional stream is closed, opening or open.
pub(crate) enum Link<A> {
    /// The stream is closed, and should be opened at this time.
    Down(Instant),
    /// The stream waits for a connection or for the server's response headers. The cell has the
    /// endpoint as soon as one is picked.
    Opening(Pin<Box<dyn Future<Output = Opened<A>> + Send>>, Arc<OnceLock<Weak<Endpoint>>>),
    /// The stream is open. The future completes when the endpoint is removed from the client,
    /// because the removal alone does not end the stream.
    Up(Box<Streaming<A>>, Pin<Box<dyn Future<Output = ()> + Send>>),
}

/// An event of a stream.
pub(crate) enum LinkEvent<A> {
    /// The backoff has elapsed, and the caller should now open the stream.
    Open,
    Opened(Opened<A>),
    /// A message, or the error that has ended the stream.
    Message(Result<A>),
}

impl<A: Message + Default + Send + 'static> Link<A> {
    /// Creates a closed stream that is due to be opened immediately.
    pub fn new() -> Link<A> {
        Link::Down(Instant::now())
    }

    /// Starts to open a stream that sends `requests`. The endpoint `avoid` is used only if no other
    /// endpoint is connected.
    pub fn open<Q: Message + Send + 'static>(
        core: &Arc<Core>,
        options: &CallOptions,
        method: Method,
        requests: UnboundedReceiver<Q>,
        avoid: Option<Weak<Endpoint>>,
    ) -> Link<A> {
        let core = core.clone();
        let options = options.clone();
        let endpoint = Arc::<OnceLock<_>>::default();
        let chosen = endpoint.clone();
        let opening = Box::pin(async move {
            let generation = core.tokens.generation();
            let avoid = avoid.and_then(|endpoint| endpoint.upgrade());
            let picked = match core.balancer.pick(avoid.as_ref()).await {
                Ok(picked) => picked,
                Err(error) => return Opened { result: Err(error), endpoint: None, generation },
            };
            drop(avoid);
            let endpoint = Some(chosen.get_or_init(|| Arc::downgrade(&picked.endpoint)).clone());
            let stream = core.stream(&picked, &options, method, Requests(requests)).await;
            let out = picked.endpoint.until_removed();
            let result = stream.map(|messages| Link::Up(Box::new(messages), Box::pin(out)));
            Opened { result, endpoint, generation }
        });
        Link::Opening(opening, endpoint)
    }

    /// Returns the endpoint whose response headers the stream still waits for.
    pub fn opening_on(&self) -> Option<Weak<Endpoint>> {
        match self {
            Link::Opening(_, endpoint) => endpoint.get().cloned(),
            Link::Down(_) | Link::Up(..) => None,
        }
    }

    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self) -> LinkEvent<A> {
        match self {
            Link::Down(until) => {
                tokio::time::sleep_until(*until).await;
                LinkEvent::Open
            }
            Link::Opening(opening, _) => LinkEvent::Opened(opening.await),
            Link::Up(messages, out) => LinkEvent::Message(tokio::select! {
                biased;
                message = messages.message() => match message {
                    Ok(Some(message)) => Ok(message),
                    Ok(None) => Err(Error::Unknown("the stream ended".into())),
                    Err(status) => Err(broken(&status)),
                },
                () = out => Err(Error::Unknown("the endpoint was taken out".into())),
            }),
        }
    }
}
