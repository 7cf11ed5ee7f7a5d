//! Makes clients leave a member that does not serve, although its port stays open for the health
//! pages. Most clients stay where they get an answer, even an error, so their connections must end.
//!
//! A call that only another member can serve ends its connection. Most clients do not repeat a
//! refused write, so gRPC clients get no connection before the member's first quorum.
//!
//! Other calls are refused with `Unavailable: there is no connection available`, the only status
//! after which Go's client retries a write elsewhere. The ports open only after the request
//! timeout, so that clients of a starting cluster wait as with etcd.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::pending;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_rpc::stop::Stage;
use etch_rpc::{Peer, Rewind};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::AsyncRead;
use tokio::sync::Notify;
use tokio::time::timeout;

/// The rate limit for GOAWAY frames. Each GOAWAY can cost two TLS handshakes, and a member without
/// a quorum has all clients retrying.
const GOAWAYS_PER_SECOND_MAX: u32 = 100;
/// How long a client's address is remembered after a GOAWAY, so that its reconnect can be refused.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client may take for bytes that it sends without waiting for the server.
pub(super) const FIRST_BYTES_TIMEOUT: Duration = Duration::from_millis(100);

/// Tracks the gRPC clients that were recently sent a GOAWAY to move them to another member.
#[derive(Default)]
pub(super) struct Failover(Mutex<Recent>);

#[derive(Default)]
struct Recent {
    addresses: BTreeMap<IpAddr, Instant>,
    /// The start of the one-second window in which `goaways` is counted.
    second: Option<Instant>,
    goaways: u32,
}

impl Failover {
    fn recent(&self) -> MutexGuard<'_, Recent> {
        let mut recent = self.0.lock();
        if recent.second.is_none_or(|began| began.elapsed().as_secs() > 0) {
            (recent.second, recent.goaways) = (Some(Instant::now()), 0);
            recent.addresses.retain(|_, at| at.elapsed() < RETURN_TIMEOUT);
        }
        recent
    }

    /// Sends an HTTP/2 connection a GOAWAY once a call on it was refused. A load balancer can then route
    /// the client's next connection to another member. Never completes.
    pub(super) fn goaway(
        self: &Arc<Self>,
        peer: &Peer,
        dismissal: &Rc<Dismissal>,
    ) -> impl Future<Output = ()> + use<> {
        let this = Arc::clone(self);
        let remote = peer.remote;
        let stop = peer.stop.clone();
        let dismissal = Rc::clone(dismissal);
        async move {
            loop {
                dismissal.happened().await;
                let mut recent = this.recent();
                if recent.goaways < GOAWAYS_PER_SECOND_MAX {
                    recent.goaways += 1;
                    recent.addresses.extend(remote.map(|from| (from.ip(), Instant::now())));
                    break;
                }
            }
            stop.advance(Stage::Dismissed);
            pending().await
        }
    }

    /// Whether to close a new HTTP/2 connection unanswered, at a member that sends its clients away.
    ///
    /// A gRPC client waits for the server's settings, and sends calls to each endpoint that has sent
    /// them. So it gets none from a member that `is_starting`. After a GOAWAY gRPC dials the same
    /// address again, and only if that fails does it back off and try the next endpoint.
    ///
    /// A connection that sends a request without waiting is always served. Clients of the health
    /// pages do that, and so does `etch_client` after a closed connection.
    pub(super) async fn refuses(
        &self,
        peer: &Peer,
        io: &mut Rewind<impl AsyncRead + Unpin>,
        is_starting: bool,
    ) -> bool {
        let address = peer.remote.map(|remote| remote.ip());
        let was_sent_away = address.is_some_and(|it| self.recent().addresses.contains_key(&it));
        (is_starting || was_sent_away)
            && timeout(FIRST_BYTES_TIMEOUT, io.read_ahead_to_request()).await.is_err()
            && (address.and_then(|it| self.recent().addresses.remove(&it)).is_some() || is_starting)
    }
}

/// Records whether a call on a connection was refused because only another member can serve the call.
#[derive(Default)]
pub(super) struct Dismissal {
    is_set: Cell<bool>,
    changed: Notify,
}

impl Dismissal {
    pub(super) fn set(&self) {
        self.is_set.set(true);
        self.changed.notify_one();
    }

    /// Completes when a call on this connection is refused because only another member can serve
    /// it.
    pub(super) async fn happened(&self) {
        self.changed.notified().await;
    }

    /// Never completes if a call on this connection was refused, so that an HTTP/1 connection
    /// closes without a response. Nothing else makes Patroni 3.0 switch to another member.
    pub(super) async fn withhold_response(&self) {
        if self.is_set.get() {
            pending::<()>().await;
        }
    }
}
