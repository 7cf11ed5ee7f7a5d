//! Finds out whether a load balancer can have another gateway or proxy for this process's clients.
//! [`etch_rpc::stop::HealthChecks`] has the reason.
//!
//! A process whose health is checked announces itself and its checkers to the members. Each member
//! answers whether other processes of that kind have announced the same checkers.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use etch_rpc::probe::{Front, FrontKind, HAS_SIBLING, NO_SIBLING};
use etch_rpc::stop::{Checkers, HealthChecks};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::sockets;

/// The time between two announcements.
const INTERVAL: Duration = Duration::from_secs(3);
/// The time between two announcements if no endpoint supports them. etcd logs each announcement on a
/// TLS port.
const UNSUPPORTED_INTERVAL: Duration = Duration::from_secs(300);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a draining process asks whether a sibling is left.
const DRAINING_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stop waits for the members to answer the withdrawal of its announcement.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_millis(200);

/// This process as a [`Front`], with a function that returns the hosts and ports of its endpoints.
pub(crate) struct Siblings<E> {
    front: Front,
    endpoints: E,
}

impl<E: Fn() -> Vec<(String, u16)>> Siblings<E> {
    /// Identifies the process by its host name and its `listen` address.
    pub(crate) fn new(kind: FrontKind, listen: &str, endpoints: E) -> Self {
        let system = rustix::system::uname();
        let id =
            BuildHasherDefault::<DefaultHasher>::default().hash_one((system.nodename(), listen));
        Self { front: Front { kind, id, is_stopping: false, checkers: None }, endpoints }
    }

    /// Announces this process for as long as its health is checked. Never returns.
    pub(crate) async fn announce(&self, checks: &HealthChecks) {
        loop {
            while checks.recent().is_empty() {
                checks.new_checker().await;
            }
            let is_known = |answer: &[u8]| answer == HAS_SIBLING || answer == NO_SIBLING;
            let answers = self.ask(false, checks.recent()).await;
            let is_unsupported = !answers.is_empty() && !answers.iter().any(|a| is_known(a));
            if is_unsupported {
                sleep(UNSUPPORTED_INTERVAL).await;
            } else {
                let _ = timeout(INTERVAL, checks.new_checker()).await;
            }
        }
    }

    /// Tells the members that this process is stopping.
    pub(crate) async fn withdraw(&self) {
        // After a timeout, the announcement expires by itself.
        let _ = timeout(WITHDRAWAL_TIMEOUT, self.ask(true, Checkers::default())).await;
    }

    /// Completes when no member knows other running processes of this kind for all `balancers`.
    pub(crate) async fn until_none_is_left(&self, balancers: Checkers) {
        while self.ask(true, balancers).await.iter().any(|answer| answer == HAS_SIBLING) {
            sleep(DRAINING_INTERVAL).await;
        }
    }

    /// Returns the answers that arrive in time.
    async fn ask(&self, is_stopping: bool, checkers: Checkers) -> Vec<Vec<u8>> {
        let request = Front { is_stopping, checkers: Some(checkers), ..self.front }.request();
        let ask = async |(host, port): (String, u16)| {
            let answer = sockets::probe(&host, port, request.as_bytes());
            timeout(ANSWER_TIMEOUT, answer).await.ok()?
        };
        join_all((self.endpoints)().into_iter().map(ask)).await.into_iter().flatten().collect()
    }
}
