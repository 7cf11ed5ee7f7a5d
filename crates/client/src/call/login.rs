//! The client's login request, which goes to a member that can answer it.
//!
//! Lease renewals wait for the login, so the login must not wait at a member that has no leader or
//! has failed. But a login can also be slow because the member hashes the passwords of a crowd, and
//! repeating every slow login would add to that work. The client therefore checks the member first.

use std::sync::Arc;
use std::time::Duration;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{sleep, timeout};

use super::erased::{Erased, ErasedResponse, typed};
use super::unary::Attempt;
use super::{CallOptions, Core};
use crate::error::{Error, EtcdError, Result};
use crate::net::balancer::Picked;
use crate::net::endpoint::Endpoint;

/// The pause after each endpoint has answered that it has no leader.
const LEADER_PAUSE: Duration = Duration::from_millis(100);
/// How often the client checks the member of an unanswered login, and the timeout of that check.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the other endpoints have to contradict a member that has authentication turned off.
const SECOND_OPINION_TIMEOUT: Duration = Duration::from_secs(1);

/// The response to a login, and the endpoint that has answered.
type Login = (pb::AuthenticateResponse, Arc<Endpoint>);

impl Core {
    /// Logs in as the configured user. The request is retried, because issuing a token twice is
    /// harmless. While no member has a leader, the login waits. With `require_leader`, each round
    /// over all endpoints then counts as one failed attempt.
    pub(super) async fn log_in(&self, options: &CallOptions) -> Result<Login> {
        let require_leader = options.require_leader || self.config.require_leader;
        // An attempt on a doubtful member keeps running, because that member may only be slow.
        let mut doubtful = Fuse::<BoxFuture<'_, Result<Login>>>::terminated();
        let mut failures = 0;
        let mut leaderless = 0_usize;
        let mut avoid = None;
        loop {
            let picked = self.pick(avoid.as_ref()).await?;
            avoid = Some(picked.endpoint.clone());
            let mut latest = self.try_log_in(picked.clone()).boxed();
            let error = tokio::select! {
                biased;
                () = self.until_closed() => return Err(Error::Closed),
                Ok(login) = &mut doubtful => return Ok(login),
                result = &mut latest => match result {
                    Ok(login) => return Ok(login),
                    Err(error) => error,
                },
                () = self.until_doubtful(&picked) => {
                    if doubtful.is_terminated() {
                        doubtful = latest.fuse();
                    }
                    continue;
                }
            };
            if error.is(EtcdError::AuthNotEnabled) {
                return self.log_in_elsewhere(&picked.endpoint).await.unwrap_or(Err(error));
            }
            if !error.is_transient() && !self.is_for_voters(&error) {
                return Err(error);
            }
            if error.is(EtcdError::NoLeader) {
                picked.endpoint.suspect();
                leaderless += 1;
                if !leaderless.is_multiple_of(self.balancer.endpoints().len()) {
                    continue;
                }
                sleep(LEADER_PAUSE).await;
                if !require_leader {
                    continue;
                }
            }
            failures += 1;
            self.before_retry(failures, error).await?;
        }
    }

    /// Tries the login at the other endpoints after `first` has answered that authentication is off,
    /// because a wiped member gives that answer too. Returns `None` if a majority agrees with `first`, or
    /// if no endpoint checks the password in time.
    async fn log_in_elsewhere(&self, first: &Arc<Endpoint>) -> Option<Result<Login>> {
        let endpoints = self.balancer.endpoints();
        let mut logins = FuturesUnordered::new();
        for endpoint in endpoints.iter() {
            if !Arc::ptr_eq(endpoint, first) && !self.cluster.is_foreign(&endpoint.address.text) {
                logins.push(async move {
                    Some(self.try_log_in(self.balancer.pick_unless_down(endpoint).await?).await)
                });
            }
        }
        let contradiction = async {
            let mut agreeing = 1;
            while 2 * agreeing <= endpoints.len() {
                match logins.next().await? {
                    Some(Err(error)) if error.is(EtcdError::AuthNotEnabled) => agreeing += 1,
                    Some(Err(error)) if !error.is(EtcdError::AuthFailed) => {}
                    None => {}
                    checked => return checked,
                }
            }
            None
        };
        // The dial timeout limits the first login, which a silent endpoint must not make fail.
        let limit = match self.config.dial_timeout {
            Duration::ZERO => SECOND_OPINION_TIMEOUT,
            dial_timeout => SECOND_OPINION_TIMEOUT.min(dial_timeout / 2),
        };
        timeout(limit, contradiction).await.ok()?
    }

    async fn try_log_in(&self, picked: Picked) -> Result<Login> {
        let request = Erased::new::<pb::AuthenticateResponse>(pb::AuthenticateRequest {
            name: self.config.username.clone(),
            password: self.config.password.clone(),
        });
        let response = self.ask_with_leader(&picked, Method::Authenticate, &request).await?;
        Ok((typed(response), picked.endpoint))
    }

    /// Completes when another attempt is more likely to succeed than the attempt on `picked`: the
    /// endpoint has a new connection, or its member fails a linearizable read, which a login needs too.
    /// The only endpoint is dialed again, because a load balancer may then choose another member.
    async fn until_doubtful(&self, picked: &Picked) {
        let request = pb::MemberListRequest { linearizable: true };
        let request = Erased::new::<pb::MemberListResponse>(request);
        let checks = async {
            loop {
                sleep(CHECK_INTERVAL).await;
                let check = self.ask_with_leader(picked, Method::MemberList, &request);
                // A member waits for its leader before it refuses this call for its missing token.
                match timeout(CHECK_INTERVAL, check).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) if !error.is_transient() => {}
                    _ => break,
                }
            }
            picked.endpoint.suspect();
            if self.balancer.endpoints().len() == 1 {
                picked.endpoint.redial().await;
            }
        };
        tokio::select! {
            () = picked.endpoint.until_replaced(&picked.sender) => {}
            () = checks => {}
        }
    }

    /// Sends a request once. A member without a leader refuses the request at once. The request has
    /// no token, because the server would refuse a stale token.
    async fn ask_with_leader(
        &self,
        picked: &Picked,
        method: Method,
        request: &Erased,
    ) -> Result<Box<dyn ErasedResponse>> {
        let options = CallOptions::default().require_leader(true);
        let response = self.attempt(picked, &options, None, method, request, None).await;
        response.map_err(|failed| match failed {
            Attempt::NotSent(why) => Error::NoEndpoint(why),
            Attempt::NotServing => self.not_serving(),
            Attempt::Lost(why) => Error::Unknown(why),
            Attempt::Refused(error) => error,
        })
    }
}
