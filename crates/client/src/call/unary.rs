//! Unary calls: attempts, retries and the timeout.
//!
//! As in etcd's client, a call that is safe to repeat is retried if the server is unavailable or
//! the connection breaks. Other calls are retried only if they certainly had no effect: the request
//! was not sent, or was refused before it was processed (because of a refused HTTP/2 stream, a
//! stale token or an old auth revision, or by a learner).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use etch_api::{Code, Method};
use futures_util::future::BoxFuture;
use http::uri::PathAndQuery;
use prost::Message;
use tokio::time::Instant;
use tracing::Instrument;

use super::erased::{Erased, ErasedResponse, typed};
use super::method::Call;
use super::token::RENEWALS;
use super::{CallOptions, Core, Token, broken};
use crate::config::DURATION_MAX;
use crate::error::{Error, EtcdError, Refusal, Result};
use crate::header::HasHeader;
use crate::net::balancer::Picked;
use crate::net::endpoint::Endpoint;
use crate::net::wire::WireError;

/// How long a call with [`CallOptions::repeats`] waits for a member before it tries another member.
/// The time doubles with each silent attempt, so that the call also succeeds on a slow cluster.
const FIRST_PATIENCE: Duration = Duration::from_secs(2);

tokio::task_local! {
    /// Set in a task that outlives its caller. Once the caller has dropped the `Arc`, the task still
    /// gets the response to a request that was sent, but sends no further request.
    pub(crate) static CALLER: Weak<()>;
}

/// Which endpoint a call goes to.
#[derive(Clone, Copy)]
pub(crate) enum Via<'a> {
    /// The load balancer chooses the endpoint.
    Any,
    /// The call goes only to this endpoint.
    One(&'a Arc<Endpoint>),
}

/// Why an attempt has failed.
#[derive(Debug)]
pub(crate) enum Attempt {
    /// The request was certainly not processed.
    NotSent(String),
    /// The request was not processed, because the member is not serving clients.
    NotServing,
    /// The request was sent, and no response arrived.
    Lost(String),
    /// The server returned an error, or the response exceeds the client's size limit.
    Refused(Error),
}

/// The state of a call across its attempts.
struct RetryState<'a> {
    /// Set once a request may have been sent.
    sent: &'a AtomicBool,
    /// Set once a member has answered that it is not serving clients.
    dismissed: &'a AtomicBool,
    attempts: u32,
    renewals: u32,
    /// How long the next attempt may wait for its response, if that time is limited.
    patience: Option<Duration>,
    avoid: Option<Arc<Endpoint>>,
    /// The call's span, which records each attempt's endpoint.
    span: &'a tracing::Span,
}

impl RetryState<'_> {
    /// Completes when the attempt on `picked` has used up its time.
    async fn until_impatient(&mut self, picked: &Picked) -> Attempt {
        let Some(patience) = self.patience else { return std::future::pending().await };
        tokio::time::sleep(patience).await;
        self.patience = Some(patience * 2);
        picked.endpoint.suspect();
        Attempt::Lost("no response in time".into())
    }
}

impl Core {
    /// Calls any endpoint, with retries.
    pub async fn call<Q, A>(
        &self,
        options: &CallOptions,
        call: impl Into<Call>,
        request: Q,
    ) -> Result<A>
    where
        Q: Message + Clone + Send + Sync + 'static,
        A: Message + Default + HasHeader + Send + 'static,
    {
        self.call_via(Via::Any, options, call.into(), request).await
    }

    /// Calls the endpoint that `via` selects, with retries.
    pub async fn call_via<Q, A>(
        &self,
        via: Via<'_>,
        options: &CallOptions,
        call: Call,
        request: Q,
    ) -> Result<A>
    where
        Q: Message + Clone + Send + Sync + 'static,
        A: Message + Default + HasHeader + Send + 'static,
    {
        Ok(typed(self.traced(via, options, call, Erased::new::<A>(request)).await?))
    }

    /// Runs the call in its own tracing span. The future is boxed so that calling crates do not
    /// compile it again.
    #[inline(never)]
    fn traced<'a>(
        &'a self,
        via: Via<'a>,
        options: &'a CallOptions,
        call: Call,
        request: Erased,
    ) -> BoxFuture<'a, Result<Box<dyn ErasedResponse>>> {
        let empty = tracing::field::Empty;
        let span = tracing::debug_span!(
            "etch_client.call",
            method = call.name(),
            endpoint = empty,
            attempts = empty,
            outcome = empty
        );
        Box::pin(async move {
            let started = Instant::now();
            let work = self.bounded(via, options, call, &request, &span);
            let result = work.instrument(span.clone()).await;
            span.record("outcome", record(call, started, result.as_ref().err()));
            result
        })
    }

    /// Runs the call until it times out or the client is closed.
    async fn bounded(
        &self,
        via: Via<'_>,
        options: &CallOptions,
        call: Call,
        request: &Erased,
        span: &tracing::Span,
    ) -> Result<Box<dyn ErasedResponse>> {
        self.check_size(request.message.len())?;
        let call = Call { is_repeatable: call.is_repeatable || options.repeats, ..call };
        let limit = options.timeout.map(|timeout| Instant::now() + timeout.min(DURATION_MAX));
        let sent = AtomicBool::new(false);
        let dismissed = AtomicBool::new(false);
        let retry = RetryState {
            sent: &sent,
            dismissed: &dismissed,
            attempts: 0,
            renewals: 0,
            patience: (options.repeats && self.balancer.endpoints().len() > 1)
                .then_some(FIRST_PATIENCE),
            avoid: None,
            span,
        };
        let work = self.attempts(via, options, call, request, limit, retry);
        let bounded = async {
            match limit {
                None => work.await,
                Some(limit) => tokio::time::timeout_at(limit, work).await.unwrap_or_else(|_| {
                    Err(match (sent.load(Ordering::Relaxed), dismissed.load(Ordering::Relaxed)) {
                        // A member that is not serving clients closes each connection, so the call
                        // times out before it runs out of attempts. Report the cause instead of the
                        // timeout.
                        (false, true) => self.not_serving(),
                        (false, false) => self.unsent(via),
                        (true, _) => Error::Deadline { sent: true },
                    })
                }),
            }
        };
        tokio::select! {
            biased;
            () = self.until_closed() => {
                // Closing the client does not undo a write that was already sent.
                if sent.load(Ordering::Relaxed) && !call.is_repeatable {
                    Err(Error::Unknown("the client was closed".into()))
                } else {
                    Err(Error::Closed)
                }
            }
            result = bounded => result,
        }
    }

    /// The error of a call that has timed out before its request was sent.
    fn unsent(&self, via: Via<'_>) -> Error {
        let failure = match via {
            Via::Any => self.balancer.dial_failure(&self.balancer.endpoints()),
            Via::One(endpoint) => self.balancer.dial_failure(std::slice::from_ref(endpoint)),
        };
        failure.unwrap_or(Error::Deadline { sent: false })
    }

    /// Refuses a request over the send limit, with the error message of Go's gRPC.
    fn check_size(&self, size: usize) -> Result<()> {
        let max = self.config.max_call_send_msg_size;
        if size <= max {
            return Ok(());
        }
        let why = format!("trying to send message larger than max ({size} vs. {max})");
        Err(Error::Refused(Refusal::new(Code::ResourceExhausted, why)))
    }

    async fn attempts(
        &self,
        via: Via<'_>,
        options: &CallOptions,
        call: Call,
        request: &Erased,
        limit: Option<Instant>,
        mut retry: RetryState<'_>,
    ) -> Result<Box<dyn ErasedResponse>> {
        loop {
            let picked = match via {
                Via::Any => {
                    let picked = self.pick(retry.avoid.as_ref()).await?;
                    // Another cluster would store a write, and its refusals have no ID.
                    self.recheck(&picked).await?;
                    picked
                }
                Via::One(endpoint) => self.balancer.pick_one(endpoint).await?,
            };
            let is_abandoned =
                CALLER.try_with(|caller| caller.strong_count() == 0).unwrap_or(false);
            // Nothing is sent after the deadline, nor with a timeout of zero.
            if is_abandoned || limit.is_some_and(|limit| limit <= Instant::now()) {
                return Err(Error::Deadline { sent: retry.sent.load(Ordering::Relaxed) });
            }
            retry.span.record("endpoint", picked.endpoint.address.text.as_str());
            retry.span.record("attempts", retry.attempts + 1);
            let generation = self.tokens.generation();
            let token = self.token_for(options)?;
            // Once each endpoint has had its turn, the cluster may be electing a leader. A read then
            // waits at a member, as a write always does.
            let seeks_leader = options.seeks_leader
                && call.is_repeatable
                && (retry.attempts as usize) < self.balancer.endpoints().len();
            let options = &CallOptions { seeks_leader, ..options.clone() };
            // Mark the request as sent before the attempt, so that a timeout during the attempt
            // reports that a write may have happened.
            let before = retry.sent.swap(true, Ordering::Relaxed);
            let attempt =
                self.attempt(&picked, options, token.as_ref(), call.method, request, limit);
            let answer = tokio::select! {
                biased;
                answer = attempt => answer,
                silent = retry.until_impatient(&picked) => Err(silent),
            };
            let failed = match answer {
                Ok(answer) => return self.accept(answer, &picked).await,
                Err(failed) => failed,
            };
            if matches!(failed, Attempt::NotSent(_) | Attempt::NotServing) {
                retry.dismissed.fetch_or(matches!(failed, Attempt::NotServing), Ordering::Relaxed);
                retry.sent.store(before, Ordering::Relaxed);
            }
            self.after(failed, &picked, options, call, generation, &mut retry).await?;
        }
    }

    /// Returns the response, or an error if it has the ID of a different cluster.
    async fn accept(
        &self,
        answer: Box<dyn ErasedResponse>,
        picked: &Picked,
    ) -> Result<Box<dyn ErasedResponse>> {
        let header = answer.header().copied();
        let accepted = self.check_cluster(header.as_ref(), &picked.endpoint.address.text).await;
        accepted.inspect_err(|_| picked.endpoint.suspect())?;
        Ok(answer)
    }

    /// Handles a failed attempt. If the call should be retried, backs off or renews the token and
    /// returns `Ok`. Otherwise returns the call's error.
    async fn after(
        &self,
        failed: Attempt,
        picked: &Picked,
        options: &CallOptions,
        call: Call,
        generation: u64,
        retry: &mut RetryState<'_>,
    ) -> Result<()> {
        retry.attempts += 1;
        let repeatable = call.is_repeatable;
        let (error, again) = match failed {
            Attempt::NotSent(why) => (Error::NoEndpoint(why), true),
            Attempt::NotServing => (self.not_serving(), true),
            Attempt::Lost(why) => (Error::Unknown(why), repeatable),
            // The auth revision changed after the server had authenticated the client by its
            // certificate. The server authenticates a retry at the new auth revision.
            Attempt::Refused(error)
                if error.is(EtcdError::AuthOldRevision)
                    && options.token.is_none()
                    && self.tokens.are_none() =>
            {
                (error, true)
            }
            Attempt::Refused(error) if error.wants_token() => {
                if retry.renewals == RENEWALS || !self.renew_token(options, generation).await? {
                    return Err(error);
                }
                retry.renewals += 1;
                return Ok(());
            }
            Attempt::Refused(error) => {
                let unavailable = error.code() == Code::Unavailable;
                // A refusal has no cluster ID, so the caller may want to hear another member.
                if unavailable || options.repeats {
                    picked.endpoint.suspect();
                }
                let again = self.is_for_voters(&error) || (unavailable && repeatable);
                (error, again)
            }
        };
        if !again {
            return Err(error);
        }
        retry.avoid = Some(picked.endpoint.clone());
        self.before_retry(retry.attempts, error).await
    }

    /// Sends the request once.
    pub(super) async fn attempt(
        &self,
        picked: &Picked,
        options: &CallOptions,
        token: Option<&Token>,
        method: Method,
        request: &Erased,
        limit: Option<Instant>,
    ) -> Result<Box<dyn ErasedResponse>, Attempt> {
        let codec = request.codec;
        let mut request = self.request(request.message.clone(), options, token);
        if let Some(limit) = limit {
            request.set_timeout(limit.saturating_duration_since(Instant::now()));
        }
        let mut grpc = self.grpc(picked);
        if let Some(max) = options.max_response_bytes {
            grpc = grpc.max_decoding_message_size(max.min(self.config.max_call_recv_msg_size));
        }
        let path = PathAndQuery::from_static(method.path());
        match grpc.unary(request, path, codec).await {
            Ok(answer) => Ok(answer.into_inner()),
            Err(status) => Err(classify(&status)),
        }
    }
}

/// Classifies the status of a failed attempt as a server error or a transport error.
fn classify(status: &tonic::Status) -> Attempt {
    let cause = std::error::Error::source(status);
    let wire = cause.and_then(|cause| cause.downcast_ref::<WireError>());
    match broken(status) {
        Error::Unknown(why) if wire.is_some_and(|wire| wire.never_left) => Attempt::NotSent(why),
        Error::Unknown(why) => Attempt::Lost(why),
        Error::NoEndpoint(_) => Attempt::NotServing,
        refused => Attempt::Refused(refused),
    }
}

/// Updates the metrics of a call, and returns its outcome label.
fn record(call: Call, started: Instant, error: Option<&Error>) -> &'static str {
    let outcome = match error {
        None => "ok",
        Some(Error::Refused(_)) => "refused",
        Some(Error::NoEndpoint(_) | Error::Unreachable { .. }) => "no_endpoint",
        Some(Error::Deadline { .. }) => "deadline",
        Some(Error::Unknown(_)) => "unknown",
        Some(_) => "other",
    };
    let seconds = Duration::as_secs_f64(&started.elapsed());
    metrics::counter!("etch_client_calls_total", "method" => call.name(), "outcome" => outcome)
        .increment(1);
    metrics::histogram!("etch_client_call_seconds", "method" => call.name()).record(seconds);
    if let Some(error) = error {
        tracing::debug!(method = call.name(), seconds, %error, "call failed");
    }
    outcome
}
