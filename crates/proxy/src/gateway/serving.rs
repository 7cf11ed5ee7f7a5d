//! Probes whether endpoints can serve requests. An etch member keeps its port open while it cannot
//! serve, so a successful connection proves nothing. Also fails the health checks of a stopping gateway.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use etch_rpc::probe::{LEADER_LOST, LEADER_REQUEST, NOT_SERVING, REQUEST, SERVING};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::remotes::{RemoteId, Remotes};
use crate::discover::Target;
use crate::sockets;

/// How long the gateway waits for a client's first bytes, before it connects to an endpoint anyway.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a probe's result is cached.
const ANSWER_LIFETIME: Duration = Duration::from_millis(500);
/// How long a probe timeout is cached. This is longer because each probe of a hung member delays a
/// client.
const SILENCE_LIFETIME: Duration = Duration::from_secs(5);
/// How long to wait before probing an endpoint again that does not support the probe. etcd does not
/// support it, and logs each probe on a TLS port.
const UNKNOWN_LIFETIME: Duration = Duration::from_secs(300);

/// Caches, for each endpoint, whether its last probe showed that it can serve requests. Clients
/// that connect at the same time share one probe.
pub(super) struct Serving(BTreeMap<RemoteId, Mutex<LastProbe>>);

struct LastProbe {
    /// Whether the endpoint can serve requests, or `None` if the probe got no valid response.
    serves: Option<bool>,
    until: Instant,
}

impl Serving {
    pub(super) fn new(remotes: &Remotes) -> Self {
        let unknown = || Mutex::new(LastProbe { serves: None, until: Instant::now() });
        Self(remotes.ids().map(|remote_id| (remote_id, unknown())).collect())
    }

    /// The endpoints that are known not to serve.
    pub(super) fn unavailable(&self) -> Vec<RemoteId> {
        let is_known = |last: &LastProbe| last.serves == Some(false) && Instant::now() < last.until;
        let known = self.0.iter().filter(|(_, last)| last.try_lock().is_ok_and(|l| is_known(&l)));
        known.map(|(remote_id, _)| *remote_id).collect()
    }

    /// Returns whether a new client connection should be forwarded to this endpoint. Probes the
    /// endpoint if the cached result has expired. A sole endpoint is always used.
    pub(super) async fn check(&self, remote_id: RemoteId, target: &Target) -> bool {
        if self.0.len() == 1 {
            return true;
        }
        self.serves(remote_id, target).await != Some(false)
    }

    /// Returns whether the endpoint serves, or `None` if it does not tell. Probes the endpoint if
    /// the cached result has expired.
    pub(super) async fn serves(&self, remote_id: RemoteId, target: &Target) -> Option<bool> {
        let mut last = self.0[&remote_id].lock().await;
        if Instant::now() >= last.until {
            let asked = sockets::probe(&target.host, target.port, REQUEST);
            let (serves, lifetime) = match timeout(PROBE_TIMEOUT, asked).await {
                Ok(Some(answer)) if answer == SERVING => (Some(true), ANSWER_LIFETIME),
                Ok(Some(answer)) if answer == NOT_SERVING => (Some(false), ANSWER_LIFETIME),
                Ok(Some(_)) if last.serves.is_none() => (None, UNKNOWN_LIFETIME),
                // The endpoint is down, or answered probes before and may have just stopped, so
                // probe again soon.
                Ok(_) => (None, ANSWER_LIFETIME),
                Err(_) => (Some(false), SILENCE_LIFETIME),
            };
            *last = LastProbe { serves, until: Instant::now() + lifetime };
        }
        last.serves
    }

    /// Returns whether the endpoint reports that it has had no leader for several election timeouts.
    pub(super) async fn has_lost_leader(&self, remote_id: RemoteId, target: &Target) -> bool {
        let asked = sockets::probe(&target.host, target.port, LEADER_REQUEST);
        self.serves(remote_id, target).await == Some(false)
            && matches!(timeout(PROBE_TIMEOUT, asked).await, Ok(Some(answer)) if answer == LEADER_LOST)
    }
}

/// Returns whether a new connection begins with a health check without TLS. Consumes no bytes.
pub(super) async fn is_health_check(socket: &TcpStream) -> bool {
    const CHECKS: [&[u8]; 3] = [b"GET /etch/serving ", b"GET /readyz", b"GET /health "];
    let mut first = [0; 32];
    let peeked = timeout(FIRST_BYTES_TIMEOUT, socket.peek(&mut first)).await;
    peeked.is_ok() && CHECKS.iter().any(|check| first.starts_with(check))
}

/// Answers a health check with status 503. A stopping gateway must not forward the check, because
/// the member's answer would make a load balancer send more clients.
pub(super) async fn refuse_health_check(mut socket: TcpStream) {
    // Unread bytes would turn the close into a reset.
    let _ = socket.try_read(&mut [0; 1024]);
    let _ = socket.write_all(NOT_SERVING).await;
}
