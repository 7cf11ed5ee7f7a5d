//! Finds out whether a load balancer can have another gateway or proxy for the clients of this one.
//! [`etch_rpc::stop::HealthChecks`] has the reason.
//!
//! A process whose health is checked announces itself to the members. Each member answers whether
//! another process of that kind has done the same.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use etch_rpc::probe::{Front, FrontKind, HAS_SIBLING, NO_SIBLING};
use etch_rpc::stop::HealthChecks;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::sockets;

/// The shortest time between two announcements.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same time if no endpoint knows the request. etcd logs each such request on a TLS port.
const UNSUPPORTED_INTERVAL: Duration = Duration::from_secs(300);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// This process as a [`Front`], with a function that returns the hosts and ports of its endpoints.
pub(crate) struct Siblings<E> {
    request: String,
    endpoints: E,
}

impl<E: Fn() -> Vec<(String, u16)>> Siblings<E> {
    /// Identifies the process by its host name and its `listen` address.
    pub(crate) fn new(kind: FrontKind, listen: &str, endpoints: E) -> Self {
        let system = rustix::system::uname();
        let id =
            BuildHasherDefault::<DefaultHasher>::default().hash_one((system.nodename(), listen));
        Self { request: Front { kind, id }.request(), endpoints }
    }

    /// Announces this process for as long as its health is checked. Never returns.
    pub(crate) async fn announce(&self, checks: &HealthChecks) {
        loop {
            checks.next().await;
            let is_known = |answer: &[u8]| answer == HAS_SIBLING || answer == NO_SIBLING;
            let answers = self.ask().await;
            let is_unsupported = !answers.is_empty() && !answers.iter().any(|a| is_known(a));
            sleep(if is_unsupported { UNSUPPORTED_INTERVAL } else { INTERVAL }).await;
        }
    }

    /// Whether a member knows another process of this kind.
    pub(crate) async fn exist(&self) -> bool {
        self.ask().await.iter().any(|answer| answer == HAS_SIBLING)
    }

    /// Returns the answers that arrive in time.
    async fn ask(&self) -> Vec<Vec<u8>> {
        let ask = async |(host, port): (String, u16)| {
            let answer = sockets::probe(&host, port, self.request.as_bytes());
            timeout(ANSWER_TIMEOUT, answer).await.ok()?
        };
        join_all((self.endpoints)().into_iter().map(ask)).await.into_iter().flatten().collect()
    }
}
