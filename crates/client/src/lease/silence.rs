//! Dials a new connection when a client's only endpoint leaves renewals unanswered. That endpoint may
//! be a load balancer, which can send the new connection to another member.

use std::future::pending;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::until;
use crate::net::balancer::Balancer;

/// The wait for any response to a renewal. Unlike the timeout of a renewal, this wait does not start
/// again when the stream breaks.
#[derive(Default)]
pub(super) struct Silence {
    /// When the endpoint counts as silent, unless it answers first.
    silent_at: Option<Instant>,
    /// The running `Endpoint::redial`.
    redial: Option<BoxFuture<'static, bool>>,
}

impl Silence {
    /// Records that a response must arrive by `time`.
    pub fn expect_by(&mut self, time: Instant) {
        self.silent_at = Some(self.silent_at.map_or(time, |earlier| earlier.min(time)));
    }

    /// Records that the server has answered, so that no new connection is needed.
    pub fn end(&mut self) {
        *self = Silence::default();
    }

    /// Starts to dial if the client has only one endpoint, unless a dial is running.
    pub fn redial(&mut self, balancer: &Balancer) {
        self.silent_at = None;
        if self.redial.is_none()
            && let [only] = &*balancer.endpoints()
        {
            let endpoint = only.clone();
            self.redial = Some(Box::pin(async move { endpoint.redial().await }));
        }
    }

    /// Dials whenever a response is overdue, and completes when the endpoint has a new connection.
    /// Cancel-safe.
    pub async fn redialed(&mut self, balancer: &Balancer) {
        loop {
            let dialing = async {
                match &mut self.redial {
                    Some(redial) => redial.await,
                    None => pending().await,
                }
            };
            tokio::select! {
                is_connected = dialing => {
                    self.redial = None;
                    if is_connected {
                        return;
                    }
                }
                () = until(self.silent_at) => self.redial(balancer),
            }
        }
    }
}
