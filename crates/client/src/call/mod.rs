//! The state and metadata that all calls share.
//!
//! The module `net` keeps one connection to each endpoint, and knows for each request whether it
//! was sent. This module uses that to decide on retries: a read is always retried, and a write only
//! if it was certainly not sent.
//!
//! Each service is a set of request builders over a small trait (`Kv`, `Watcher`, `Lease`).
//! Namespaces, ordered reads and leasing wrap these traits, so they can be combined. Watches and
//! lease renewals each run in a task, and resume after a lost connection.

pub(crate) mod cluster_id;
mod erased;
pub(crate) mod hub;
pub(crate) mod link;
mod login;
pub(crate) mod method;
mod retry;
mod survey;
pub(crate) mod token;
mod unary;

pub(crate) use unary::{CALLER, Via};

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use etch_api::{API_VERSION, Method};
use etch_tls::DialFault;
use http::uri::PathAndQuery;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Streaming};
use tracing::Instrument;

use crate::config::Config;
use crate::error::{Error, NOT_SERVING, Result};
use crate::net::balancer::{Balancer, Picked};
use crate::net::wire::Wire;
use cluster_id::{ClusterId, Epoch};
use token::Tokens;

/// The options of a call. `Debug` hides the token.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct CallOptions {
    /// The call's timeout, for all its attempts together. Streams have no timeout.
    pub timeout: Option<Duration>,
    /// Whether the call fails on a member without a leader.
    pub require_leader: bool,
    /// A token to send instead of the client's own.
    pub token: Option<Arc<str>>,
    pub(crate) skip_damaged: bool,
    /// Whether reads and watches move from a member without a leader to another member.
    pub(crate) seeks_leader: bool,
    /// Whether even a write is safe to repeat, and moves from a silent member to another member.
    pub(crate) repeats: bool,
    /// For the task of a stream: the epoch with which the task ends.
    pub(crate) epoch: Epoch,
    /// A limit for the size of a unary response, in addition to the limit in the configuration.
    pub(crate) max_response_bytes: Option<usize>,
    /// The W3C headers `traceparent` and `tracestate`.
    pub(crate) trace_context: Option<Arc<[Option<MetadataValue<Ascii>>; 2]>>,
}

debug_fields!(CallOptions { timeout, require_leader, skip_damaged; token });

impl CallOptions {
    /// Sets the timeout.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> CallOptions {
        self.timeout = Some(timeout);
        self
    }

    /// Sets whether a leader is required.
    #[must_use]
    pub fn require_leader(mut self, require: bool) -> CallOptions {
        self.require_leader = require;
        self
    }

    /// Sends this token instead of the client's own.
    #[must_use]
    pub fn token(mut self, token: impl Into<Arc<str>>) -> CallOptions {
        self.token = Some(token.into());
        self
    }

    /// Passes on the W3C trace context of the gRPC proxy's client. It may change in any release.
    #[doc(hidden)]
    #[must_use]
    pub fn trace_context(mut self, parent: &str, state: Option<&str>) -> CallOptions {
        self.trace_context = Some(Arc::new([Some(parent), state].map(|text| text?.parse().ok())));
        self
    }
}

/// The state that all clones of a client share.
pub(crate) struct Core {
    pub config: Config,
    pub balancer: Balancer,
    pub tokens: Tokens,
    pub cluster: ClusterId,
    /// The length of the whole list, if the endpoints are a selection from a list. Otherwise zero.
    pub listed_endpoints: AtomicUsize,
    /// The runtime that has created the client, and runs all its tasks.
    pub runtime: Handle,
    closed: watch::Sender<bool>,
}

impl Core {
    pub fn new(config: Config, balancer: Balancer) -> Core {
        Core {
            tokens: Tokens::new(&config),
            config,
            cluster: ClusterId::new(balancer.dialer.policy.has_fixed_cluster_id),
            listed_endpoints: AtomicUsize::new(0),
            runtime: balancer.runtime.clone(),
            balancer,
            closed: watch::channel(false).0,
        }
    }

    /// Ends all calls, streams and connections.
    pub fn close(&self) {
        self.closed.send_replace(true);
        self.balancer.replace(Vec::new());
    }

    /// Waits until the client is closed.
    pub async fn until_closed(&self) {
        let mut closed = self.closed.subscribe();
        // The wait cannot fail, because `self` owns the channel's sender.
        let _ = closed.wait_for(|closed| *closed).await;
    }

    /// Whether the client is closed.
    pub fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Waits until the client is closed or `epoch` has ended, and returns the reason.
    pub async fn until_ended(&self, epoch: Epoch) -> Error {
        tokio::select! {
            biased;
            () = self.until_closed() => Error::Closed,
            why = self.cluster.until_ended(epoch) => why,
        }
    }

    /// Awaits a login or the first response of a stream, for at most `timeout`.
    pub async fn within<T>(
        &self,
        timeout: Option<Duration>,
        response: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let Some(timeout) = timeout else { return response.await };
        tokio::time::timeout(timeout, response).await.unwrap_or_else(|_| {
            let failure = self.balancer.dial_failure(&self.balancer.endpoints());
            Err(failure.unwrap_or(Error::Deadline { sent: true }))
        })
    }

    /// Wraps a message in a gRPC request, with metadata for the API version, options and auth
    /// token.
    fn request<Q>(&self, message: Q, options: &CallOptions, token: Option<&Token>) -> Request<Q> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("client-api-version", MetadataValue::from_static(API_VERSION));
        if options.require_leader || options.seeks_leader {
            metadata.insert("hasleader", MetadataValue::from_static("true"));
        }
        if options.skip_damaged {
            metadata.insert("etch-skip-damaged", MetadataValue::from_static("true"));
        }
        if let Some([Some(parent), state]) = options.trace_context.as_deref() {
            metadata.insert("traceparent", parent.clone());
            if let Some(state) = state {
                metadata.insert("tracestate", state.clone());
            }
        }
        if let Some(token) = token {
            metadata.insert("token", token.clone());
        }
        request
    }

    /// Returns the auth token in `options` if there is one, and otherwise the client's token.
    fn token_for(&self, options: &CallOptions) -> Result<Option<Token>> {
        match &options.token {
            Some(token) => token
                .parse()
                .map(Some)
                .map_err(|_| Error::Invalid("a token is made of visible characters".into())),
            None => Ok(self.tokens.current()),
        }
    }

    fn grpc(&self, picked: &Picked) -> tonic::client::Grpc<Wire> {
        let address = &picked.endpoint.address;
        let scheme = if address.tls { "https" } else { "http" };
        let origin = http::Uri::builder()
            .scheme(scheme)
            .authority(address.authority.as_str())
            .path_and_query("/")
            .build()
            .unwrap_or_default();
        tonic::client::Grpc::with_origin(picked.sender.clone(), origin)
            .max_encoding_message_size(self.config.max_call_send_msg_size)
            .max_decoding_message_size(self.config.max_call_recv_msg_size)
    }

    /// Opens a stream and waits for the response headers. It does not retry.
    pub async fn stream<S, Q, A>(
        &self,
        picked: &Picked,
        options: &CallOptions,
        method: Method,
        requests: S,
    ) -> Result<Streaming<A>>
    where
        S: futures_core::Stream<Item = Q> + Send + 'static,
        Q: Message + Send + 'static,
        A: Message + Default + Send + 'static,
    {
        let token = self.token_for(options)?;
        let request = self.request(requests, options, token.as_ref());
        let mut grpc = self.grpc(picked);
        let codec = tonic_prost::ProstCodec::<Q, A>::default();
        let path = PathAndQuery::from_static(method.path());
        let endpoint = picked.endpoint.address.text.as_str();
        let method = method::name(method);
        let span = tracing::debug_span!("etch_client.open", method, endpoint);
        let answered = grpc.streaming(request, path, codec).instrument(span).await;
        metrics::counter!("etch_client_streams_opened_total", "method" => method).increment(1);
        // `etchctl` prints these events together with those of the connections.
        const TARGET: &str = "etch_client::net::endpoint";
        match answered.map_err(|status| broken(&status)) {
            Ok(response) => {
                tracing::trace!(target: TARGET, endpoint, "serving");
                Ok(response.into_inner())
            }
            Err(Error::NoEndpoint(_)) => {
                tracing::debug!(target: TARGET, endpoint, why = NOT_SERVING, "not serving");
                Err(self.not_serving())
            }
            Err(error) => Err(error),
        }
    }

    fn not_serving(&self) -> Error {
        self.balancer.dialer.no_endpoint(vec![(NOT_SERVING.into(), DialFault::NotServing)])
    }
}

/// An auth token as a gRPC metadata value.
pub(crate) type Token = MetadataValue<Ascii>;

/// Converts the gRPC status of a failed stream or call to an `Error`. A transport failure becomes
/// `Error::Unknown`.
pub(crate) fn broken(status: &tonic::Status) -> Error {
    match std::error::Error::source(status) {
        Some(cause) => Error::Unknown(cause.to_string()),
        None => Error::from_status(status),
    }
}
