//! One endpoint: its health, and the task that reconnects to it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use etch_tls::DialFault;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::Instrument;

use super::dial::{Connection, Dialer, text_of};
use super::redial::first_to_connect;
use super::wire::Wire;
use crate::config::address::Address;

/// The first pause between attempts to connect.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
/// The longest pause between attempts to connect.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The factor by which the pause grows after each failed attempt.
const PAUSE_GROWTH: f64 = 1.6;
/// The jitter of a pause, so that clients do not reconnect together.
const PAUSE_JITTER: f64 = 0.2;
/// If a connection has lasted this long, the first attempt to reconnect has no backoff.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(1);
/// How long the balancer prefers other endpoints after an endpoint has answered "unavailable".
const SUSPECT_PERIOD: Duration = Duration::from_secs(1);
/// The timeout of one connection attempt if no dial timeout is configured.
const DEFAULT_DIAL_TIMEOUT: Duration = Duration::from_secs(20);

/// An endpoint, with its connection if there is one.
pub(crate) struct Endpoint {
    pub address: Address,
    state: Mutex<State>,
    /// Notified when the connection state changes. All endpoints of a balancer share this `Notify`.
    changed: Arc<Notify>,
    born: Instant,
    /// The time until which the balancer avoids this endpoint, in milliseconds after `born`.
    suspect_until: AtomicU64,
    /// Whether the server closed a first connection attempt, so that other endpoints are preferred.
    /// See [`Connection::is_last_resort`].
    is_last_resort: AtomicBool,
    /// Whether the endpoint was removed from the client.
    is_removed: watch::Sender<bool>,
    dialing: Dialing,
    /// Passes the connections of [`Endpoint::redial`] to the task.
    replacements: mpsc::Sender<Connection>,
    /// A lock that is held during [`Endpoint::redial`], so that concurrent callers share the
    /// attempts.
    redialing: tokio::sync::Mutex<()>,
    /// Notified when the endpoint has a new connection.
    connected: Notify,
    task: Mutex<Option<JoinHandle<()>>>,
}

/// The settings of an endpoint's connection attempts.
#[derive(Clone)]
struct Dialing {
    address: Address,
    dialer: Arc<Dialer>,
    /// The timeout of one attempt.
    limit: Duration,
}

impl Dialing {
    async fn attempt(&self) -> Result<Connection, (String, DialFault)> {
        let span = tracing::debug_span!("etch_client.dial", endpoint = self.address.text);
        let dialing = tokio::time::timeout(self.limit, self.dialer.dial(&self.address));
        match dialing.instrument(span).await {
            Err(_) => Err(("timed out".to_owned(), DialFault::Other)),
            Ok(dialed) => dialed.map_err(|error| (text_of(&error), DialFault::of(&error))),
        }
    }
}

#[derive(Default)]
struct State {
    sender: Option<Wire>,
    /// Why the last attempt failed, or the last connection ended.
    why: (String, DialFault),
}

impl Endpoint {
    /// Creates an endpoint, and spawns the task that keeps it connected.
    pub fn start(
        address: Address,
        dialer: Arc<Dialer>,
        limit: Duration,
        changed: Arc<Notify>,
        runtime: &Handle,
    ) -> Arc<Endpoint> {
        let limit = if limit.is_zero() { DEFAULT_DIAL_TIMEOUT } else { limit };
        let dialing = Dialing { address: address.clone(), dialer, limit };
        let (replacements, replaced) = mpsc::channel(1);
        let endpoint = Arc::new(Endpoint {
            address,
            state: Mutex::default(),
            changed,
            born: Instant::now(),
            suspect_until: AtomicU64::new(0),
            is_last_resort: AtomicBool::new(false),
            is_removed: watch::Sender::new(false),
            dialing: dialing.clone(),
            replacements,
            redialing: tokio::sync::Mutex::new(()),
            connected: Notify::new(),
            task: Mutex::new(None),
        });
        // The reference is weak, so that dropping the endpoint ends the task.
        let keep = keep(Arc::downgrade(&endpoint), dialing, replaced);
        *endpoint.task.lock().unwrap_or_else(PoisonError::into_inner) = Some(runtime.spawn(keep));
        endpoint
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection, if it is open.
    pub fn sender(&self) -> Option<Wire> {
        self.state().sender.clone().filter(|sender| !sender.is_closed())
    }

    /// Why there is no connection.
    pub fn why(&self) -> (String, DialFault) {
        self.state().why.clone()
    }

    /// Prefers other endpoints for a while, because this one was unavailable.
    pub fn suspect(&self) {
        let until = self.born.elapsed() + SUSPECT_PERIOD;
        self.suspect_until.store(until.as_millis() as u64, Ordering::Relaxed);
    }

    /// Returns whether the endpoint was recently unavailable or has turned a connection away, so
    /// that other endpoints are preferred.
    pub fn is_suspect(&self) -> bool {
        self.is_last_resort.load(Ordering::Relaxed)
            || self.suspect_until.load(Ordering::Relaxed) > self.born.elapsed().as_millis() as u64
    }

    /// Marks the endpoint as removed, so that its watch and keep-alive streams move to another
    /// endpoint.
    pub fn mark_removed(&self) {
        self.is_removed.send_replace(true);
    }

    /// Completes when the endpoint is removed.
    pub fn until_removed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_removed = self.is_removed.subscribe();
        async move {
            // A dropped endpoint counts as removed.
            let _ = is_removed.wait_for(|is_removed| *is_removed).await;
        }
    }

    /// Completes when the endpoint has another open connection than `old`.
    pub async fn until_replaced(&self, old: &Wire) {
        loop {
            let connected = self.connected.notified();
            if self.sender().is_some_and(|current| !current.is_same(old)) {
                return;
            }
            connected.await;
        }
    }

    /// Dials a new connection for all later calls, because the member behind the present connection
    /// may have failed. Running calls stay on their connection. Returns whether the endpoint has a
    /// new connection. Dropping the future ends the attempts.
    pub async fn redial(&self) -> bool {
        let connected = self.connected.notified();
        let attempts = async {
            let _redialing = self.redialing.lock().await;
            // A member without a quorum is no better than the present connection.
            let attempt = || async {
                self.dialing.attempt().await.ok().filter(|connection| !connection.is_last_resort)
            };
            if let Some(connection) = first_to_connect(attempt).await
                && self.replacements.send(connection).await.is_ok()
            {
                // Hold the lock until the task has taken the connection into use.
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = connected => true,
            () = attempts => false,
        }
    }

    fn set(&self, sender: Option<Wire>, why: (String, DialFault)) {
        *self.state() = State { sender, why };
        self.changed.notify_waiters();
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        if let Some(task) = self.task.get_mut().unwrap_or_else(PoisonError::into_inner).take() {
            task.abort();
        }
    }
}

/// Keeps the endpoint connected, and switches to each connection from `replacements`.
async fn keep(
    endpoint: Weak<Endpoint>,
    dialing: Dialing,
    mut replacements: mpsc::Receiver<Connection>,
) {
    let mut first = None;
    loop {
        first = tokio::select! {
            () = reconnect(&endpoint, &dialing, first) => return,
            Some(connection) = replacements.recv() => Some(connection),
        };
    }
}

/// Connects, or begins with the connection `first`, and reconnects whenever the connection ends.
/// Returns when the endpoint is dropped.
async fn reconnect(endpoint: &Weak<Endpoint>, dialing: &Dialing, mut first: Option<Connection>) {
    let address = &dialing.address;
    let mut pause = PAUSE_FIRST;
    loop {
        let dialed = match first.take() {
            Some(connection) => Ok(connection),
            None => dialing.attempt().await,
        };
        let (why, fault) = match dialed {
            Err(failure) => failure,
            Ok(Connection { sender, driver, is_last_resort }) => {
                tracing::debug!(endpoint = address.text, "connected");
                metrics::counter!("etch_client_connections_total").increment(1);
                let Some(this) = endpoint.upgrade() else { return };
                this.is_last_resort.store(is_last_resort, Ordering::Relaxed);
                let (sender, ended) = Wire::spawn(sender, driver);
                this.set(Some(sender), Default::default());
                this.connected.notify_waiters();
                drop(this);
                let since = Instant::now();
                let why = ended.await;
                if since.elapsed() >= STABLE_CONNECTION_AGE {
                    pause = Duration::ZERO;
                }
                (why, DialFault::Other)
            }
        };
        tracing::debug!(endpoint = address.text, why, "not connected");
        let Some(this) = endpoint.upgrade() else { return };
        this.set(None, (why, fault));
        drop(this);
        tokio::time::sleep(jittered(pause)).await;
        pause = longer(pause, dialing.limit);
    }
}

/// Returns the next, longer backoff. The backoff stays below the dial timeout `limit`, so that a
/// new connection attempt is made while a call waits.
fn longer(pause: Duration, limit: Duration) -> Duration {
    pause.mul_f64(PAUSE_GROWTH).clamp(PAUSE_FIRST, (limit / 4).clamp(PAUSE_FIRST, PAUSE_MAX))
}

fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(1.0 + PAUSE_JITTER * (2.0 * fastrand::f64() - 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_waits_sees_several_attempts() {
        for limit in [200, 500, 2000, 5000, 20_000].map(Duration::from_millis) {
            let mut pause = PAUSE_FIRST;
            for _ in 0..50 {
                pause = longer(pause, limit);
            }
            assert!(pause.mul_f64(1.0 + PAUSE_JITTER) * 3 <= limit, "{limit:?}: {pause:?}");
            assert!(pause >= PAUSE_FIRST && pause <= PAUSE_MAX, "{limit:?}: {pause:?}");
        }
    }
}
