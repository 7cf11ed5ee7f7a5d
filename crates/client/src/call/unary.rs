//! One question, one answer: attempts, the rules of repeating them, the time limit.
//!
//! The rules are etcd's. A call that may be repeated is, whenever the server is unavailable or the connection broke.
//! Any other is sent a second time only if the first surely was not carried out: it never left, the server refused
//! the stream unseen, or refused the request before looking at it (a stale token, changed users, a learner).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etch_api::{Code, Method};
use futures_util::future::BoxFuture;
use http::uri::PathAndQuery;
use prost::Message;
use tokio::time::Instant;
use tracing::Instrument;

use super::erased::{Answer, Erased, typed};
use super::method::Call;
use super::token::RENEWALS;
use super::{CallOptions, Core, Token, broken};
use crate::error::{Error, EtcdError, NOT_SERVING, Refusal, Result};
use crate::header::HasHeader;
use crate::net::balancer::Picked;
use crate::net::endpoint::Endpoint;
use crate::net::wire::WireError;

/// Which endpoint a call goes to.
#[derive(Clone, Copy)]
pub(crate) enum Via<'a> {
    /// Any.
    Any,
    /// This one alone.
    One(&'a Arc<Endpoint>),
}

/// How one attempt ended, if not well.
#[derive(Debug)]
pub(crate) enum Attempt {
    /// The request surely was not seen.
    NeverLeft(String),
    /// The request left; the answer did not come.
    Lost(String),
    /// The server said no.
    Refused(Error),
}

/// What a call remembers between its attempts.
struct Course<'a> {
    /// Set once a request may have left.
    sent: &'a AtomicBool,
    /// Set once a member has answered that it does not serve.
    dismissed: &'a AtomicBool,
    attempts: u32,
    renewals: u32,
    avoid: Option<Arc<Endpoint>>,
    /// The call's own, told where each attempt went.
    span: &'a tracing::Span,
}

impl Core {
    /// Asks, by the rules.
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

    /// Asks a given endpoint, or any.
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

    /// Asks within a span of its own. The box keeps other crates from compiling the future again.
    #[inline(never)]
    fn traced<'a>(
        &'a self,
        via: Via<'a>,
        options: &'a CallOptions,
        call: Call,
        request: Erased,
    ) -> BoxFuture<'a, Result<Box<dyn Answer>>> {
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

    /// Asks within the time limit, as long as the client is open.
    async fn bounded(
        &self,
        via: Via<'_>,
        options: &CallOptions,
        call: Call,
        request: &Erased,
        span: &tracing::Span,
    ) -> Result<Box<dyn Answer>> {
        self.check_size(request.message.len())?;
        let limit = options.timeout.map(|timeout| Instant::now() + timeout);
        let (sent, dismissed) = (AtomicBool::new(false), AtomicBool::new(false));
        let course = Course {
            sent: &sent,
            dismissed: &dismissed,
            attempts: 0,
            renewals: 0,
            avoid: None,
            span,
        };
        let work = self.attempts(via, options, call, request, limit, course);
        let bounded = async {
            match limit {
                None => work.await,
                Some(limit) => tokio::time::timeout_at(limit, work).await.unwrap_or_else(|_| {
                    Err(match (sent.load(Ordering::Relaxed), dismissed.load(Ordering::Relaxed)) {
                        // A member that does not serve ends each connection, so the time is up before the attempts are.
                        (false, true) => Error::NoEndpoint(NOT_SERVING.into()),
                        (sent, _) => Error::Deadline { sent },
                    })
                }),
            }
        };
        tokio::select! {
            biased;
            () = self.until_closed() => {
                // What left is not called back by closing.
                if sent.load(Ordering::Relaxed) && !call.is_repeatable {
                    Err(Error::Unknown("the client was closed".into()))
                } else {
                    Err(Error::Closed)
                }
            }
            result = bounded => result,
        }
    }

    /// Refuses a request that is too large before it is begun, in gRPC's own words.
    fn check_size(&self, size: usize) -> Result<()> {
        let max = self.config.max_call_send_msg_size;
        if size <= max {
            return Ok(());
        }
        let why = format!("trying to send message larger than max ({size} vs. {max})");
        Err(Error::Refused(Refusal::new(Code::ResourceExhausted, why)))
    }

    /// Logs in: the one call that must not wait for a token. With the answer the endpoint that it came from. A lost
    /// login is repeated, unlike one that the user asks for: no caller learns of a token that is never shown.
    pub(super) async fn call_without_token<Q, A>(
        &self,
        method: Method,
        request: Q,
    ) -> Result<(A, Arc<Endpoint>)>
    where
        Q: Message + Clone + Send + Sync + 'static,
        A: Message + Default + HasHeader + Send + 'static,
    {
        let request = Erased::new::<A>(request);
        let mut attempts = 0;
        let mut avoid = None;
        loop {
            let picked = self.balancer.pick(avoid.as_ref()).await?;
            let options = CallOptions::default();
            let answer = tokio::select! {
                () = self.until_closed() => return Err(Error::Closed),
                answer = self.attempt(&picked, &options, None, method, &request, None) => answer,
            };
            let error = match answer {
                Ok(answer) => return Ok((typed(answer), picked.endpoint)),
                Err(Attempt::NeverLeft(why)) => Error::NoEndpoint(why),
                Err(Attempt::Lost(why)) => Error::Unknown(why),
                Err(Attempt::Refused(error)) => error,
            };
            attempts += 1;
            let again = error.is_transient() || self.is_for_voters(&error);
            if !again || attempts >= self.config.max_unary_retries {
                return Err(error);
            }
            avoid = Some(picked.endpoint);
            self.back_off(attempts).await;
        }
    }

    async fn attempts(
        &self,
        via: Via<'_>,
        options: &CallOptions,
        call: Call,
        request: &Erased,
        limit: Option<Instant>,
        mut course: Course<'_>,
    ) -> Result<Box<dyn Answer>> {
        loop {
            let picked = match via {
                Via::Any => self.balancer.pick(course.avoid.as_ref()).await?,
                Via::One(endpoint) => self.balancer.pick_one(endpoint).await?,
            };
            // A time limit that has passed by now, or of nothing, sends nothing.
            if limit.is_some_and(|limit| limit <= Instant::now()) {
                return Err(Error::Deadline { sent: course.sent.load(Ordering::Relaxed) });
            }
            course.span.record("endpoint", picked.endpoint.address.text.as_str());
            course.span.record("attempts", course.attempts + 1);
            let generation = self.tokens.generation();
            let token = self.token_for(options)?;
            // From here until the attempt says otherwise, a deadline must assume that the request left.
            let before = course.sent.swap(true, Ordering::Relaxed);
            let answer =
                self.attempt(&picked, options, token.as_ref(), call.method, request, limit).await;
            let failed = match answer {
                Ok(answer) => return self.accept(answer, &picked),
                Err(failed) => failed,
            };
            if let Attempt::NeverLeft(why) = &failed {
                course.dismissed.fetch_or(why == NOT_SERVING, Ordering::Relaxed);
                course.sent.store(before, Ordering::Relaxed);
            }
            self.after(failed, &picked, options, call, generation, &mut course).await?;
        }
    }

    /// An answer counts only if it comes from our cluster.
    fn accept(&self, answer: Box<dyn Answer>, picked: &Picked) -> Result<Box<dyn Answer>> {
        self.check_cluster(answer.header()).inspect_err(|_| picked.endpoint.suspect())?;
        Ok(answer)
    }

    /// Decides whether there is another attempt, and waits for its turn; otherwise returns the call's error.
    async fn after(
        &self,
        failed: Attempt,
        picked: &Picked,
        options: &CallOptions,
        call: Call,
        generation: u64,
        course: &mut Course<'_>,
    ) -> Result<()> {
        course.attempts += 1;
        let repeatable = call.is_repeatable;
        let (error, again) = match failed {
            Attempt::NeverLeft(why) => (Error::NoEndpoint(why), true),
            Attempt::Lost(why) => (Error::Unknown(why), repeatable),
            // Users have changed since the server has looked at the certificate, which says who calls: it looks again.
            Attempt::Refused(error)
                if error.is(EtcdError::AuthOldRevision)
                    && options.token.is_none()
                    && self.tokens.are_none() =>
            {
                (error, true)
            }
            Attempt::Refused(error) if error.wants_token() => {
                if course.renewals == RENEWALS || !self.renew_token(options, generation).await? {
                    return Err(error);
                }
                course.renewals += 1;
                return Ok(());
            }
            Attempt::Refused(error) => {
                let unavailable = error.code() == Code::Unavailable;
                if unavailable {
                    picked.endpoint.suspect();
                }
                let again = self.is_for_voters(&error) || (unavailable && repeatable);
                (error, again)
            }
        };
        if !again || course.attempts >= self.config.max_unary_retries {
            return Err(error);
        }
        tracing::debug!(method = call.name(), attempt = course.attempts, %error, "trying again");
        course.avoid = Some(picked.endpoint.clone());
        self.back_off(course.attempts).await;
        Ok(())
    }

    /// Sends the request once.
    async fn attempt(
        &self,
        picked: &Picked,
        options: &CallOptions,
        token: Option<&Token>,
        method: Method,
        request: &Erased,
        limit: Option<Instant>,
    ) -> Result<Box<dyn Answer>, Attempt> {
        let codec = request.codec;
        let mut request = self.request(request.message.clone(), options, token);
        if let Some(limit) = limit {
            request.set_timeout(limit.saturating_duration_since(Instant::now()));
        }
        let mut grpc = self.grpc(picked);
        let path = PathAndQuery::from_static(method.path());
        match grpc.unary(request, path, codec).await {
            Ok(answer) => Ok(answer.into_inner()),
            Err(status) => Err(sort(&status)),
        }
    }

    /// Whether a learner has refused, which has not looked at the request, and there is another member to ask.
    pub(crate) fn is_for_voters(&self, error: &Error) -> bool {
        error.is(EtcdError::NotSupportedForLearner) && self.balancer.endpoints().len() > 1
    }

    /// Waits a while each time a majority of the endpoints has been tried.
    pub(crate) async fn back_off(&self, attempt: u32) {
        let majority = self.balancer.endpoints().len() as u32 / 2 + 1;
        if attempt.is_multiple_of(majority) {
            let jitter = self.config.backoff_jitter_fraction * (2.0 * fastrand::f64() - 1.0);
            tokio::time::sleep(self.config.backoff_wait_between.mul_f64(1.0 + jitter)).await;
        }
    }
}

/// What a status means: a text from the server, or an accident on the way.
fn sort(status: &tonic::Status) -> Attempt {
    let cause = std::error::Error::source(status);
    let wire = cause.and_then(|cause| cause.downcast_ref::<WireError>());
    match broken(status) {
        Error::Unknown(why) if wire.is_some_and(|wire| wire.never_left) => Attempt::NeverLeft(why),
        Error::Unknown(why) => Attempt::Lost(why),
        Error::NoEndpoint(why) => Attempt::NeverLeft(why),
        refused => Attempt::Refused(refused),
    }
}

/// Counts a call; how it ended, in one word.
fn record(call: Call, started: Instant, error: Option<&Error>) -> &'static str {
    let outcome = match error {
        None => "ok",
        Some(Error::Refused(_)) => "refused",
        Some(Error::NoEndpoint(_)) => "no_endpoint",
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
