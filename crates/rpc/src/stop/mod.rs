//! The rules of a graceful stop, for members, replicas, gRPC proxies and gateways.
//!
//! A stopping process reports that it is not ready, and runs three phases on its [`Clients`]:
//!
//! 1. **Drain.** With `--drain-timeout` and many clients, the process sends the clients away one at a
//!    time. Thousands of clients that reconnect and log in at the same instant would lose their leases.
//! 2. **Finish.** All connections stop taking new calls, and the running calls get time to finish.
//!    Watches and lease renewals go on.
//! 3. **Close.** The ports close, and everything that is still open ends soon afterwards.
//!
//! The ports stay open during the first two phases, so that a client without another endpoint can
//! come back. A new gRPC connection must wait first, so that other clients go elsewhere (`newcomer`).
//!
//! Each connection follows the phases through its own [`StopSignal`]. The phases' time limits are in this file.

mod clients;
mod newcomer;
mod signal;
#[cfg(test)]
mod tests;

use std::time::Duration;

use etch_api::Method;

pub use clients::{Client, Clients};
pub use signal::{Stage, StopSignal};

/// A `--drain-timeout` above this time slows the turns down in proportion.
const REFERENCE_DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The time between the turns of two clients in a drain. A move costs the client and its new server
/// about 5 ms of processor time.
const TURN_TIME: Duration = Duration::from_millis(10);
/// The time that a drain allows for each password, which another member must check with bcrypt.
const PASSWORD_TIME: Duration = Duration::from_millis(100);
/// A process with at most this many clients skips the drain, unless it knows many passwords.
const FEW_CLIENTS: usize = 200;
/// A process that knows at most this many passwords skips the drain, unless it has many clients.
const FEW_PASSWORDS: usize = 30;
/// How long a new gRPC connection waits at a stopping process. gRPC also tries its next endpoint
/// after 250 ms. A call with a deadline of 1 s still succeeds on a new connection.
const NEWCOMER_DELAY: Duration = Duration::from_millis(800);
/// How long after a client's turn the connections from its address are delayed. A client that comes
/// back later has no other endpoint, and has no time to lose.
const REDIAL_TIME: Duration = Duration::from_secs(2);
/// How long a drain goes on after the last turn. A client that has no other endpoint comes back and
/// renews its lease in this time. Otherwise its two interruptions would add up. The circuit breaker
/// of Node.js's client waits 5 s before that client connects again.
const SETTLE_TIME: Duration = Duration::from_secs(8);
/// The part of [`SETTLE_TIME`] that Go's client needs.
const MIN_SETTLE_TIME: Duration = Duration::from_millis(2500);
/// The time for sending the last responses of a connection.
pub(crate) const FLUSH_TIME: Duration = Duration::from_millis(100);
/// The gateway cannot see calls. It takes a connection for idle after this time without traffic.
pub const GATEWAY_IDLE_TIME: Duration = Duration::from_millis(250);

/// The time limits of a stop that differ between the kinds of processes.
#[derive(Clone, Copy, Debug)]
pub struct StopLimits {
    /// The longest time of the drain phase (`--drain-timeout`).
    drain: Duration,
    /// The part of [`SETTLE_TIME`] that remains if the turns need the rest.
    min_settle: Duration,
    /// How long the ports stay open for running calls to finish.
    finish: Duration,
    /// How long the remaining calls may run after the ports have closed. A client with one endpoint
    /// cannot connect in this time, and a service manager starts the next process only afterwards.
    close: Duration,
    /// How long watches and lease renewals go on after their connection is dismissed. A renewal in
    /// progress needs this time for its answer. Go's client opens its next renewal stream 0.5 s later,
    /// which should be before its new connection to this process has waited for [`NEWCOMER_DELAY`].
    streams: Duration,
    /// How long a call waits for a lock once its connection takes no new calls. With `None`, the call
    /// waits until the ports close.
    queue: Option<Duration>,
}

impl StopLimits {
    /// The limits of a member. Running calls get one `request_timeout` in all, as in
    /// etcd. A waiting `Lock` call needs the last second to delete its key.
    pub fn member(drain: Duration, request_timeout: Duration) -> Self {
        let close = Duration::from_secs(1);
        let finish = request_timeout.saturating_sub(close);
        Self {
            drain,
            min_settle: MIN_SETTLE_TIME,
            finish,
            close,
            streams: Duration::from_millis(200),
            queue: None,
        }
    }

    /// The limits of a replica, whose stop does not wait long for a lock.
    pub fn replica(drain: Duration, request_timeout: Duration) -> Self {
        Self { queue: Some(Duration::from_millis(500)), ..Self::member(drain, request_timeout) }
    }

    /// The limits of the gRPC proxy.
    pub fn proxy(drain: Duration) -> Self {
        let close = Duration::from_millis(500);
        Self {
            drain,
            min_settle: MIN_SETTLE_TIME,
            finish: Duration::ZERO,
            close,
            streams: Duration::from_millis(100),
            queue: None,
        }
    }

    /// The limits of the gateway. A connection that is never idle is forwarded for `streams`, and the
    /// rest of `close` is for the member's last responses.
    pub fn gateway(drain: Duration) -> Self {
        let close = Duration::from_millis(850);
        Self {
            drain,
            // The gateway cannot see which of its clients return slowly.
            min_settle: SETTLE_TIME,
            finish: Duration::ZERO,
            close,
            streams: Duration::from_millis(500),
            queue: None,
        }
    }

    /// Returns the time between two turns in a drain of `clients` that may have logged in with
    /// `passwords` different passwords. Returns `None` if so few clients need no drain.
    fn turn_time(&self, clients: usize, passwords: usize) -> Option<Duration> {
        let passwords = passwords.min(clients);
        if clients <= FEW_CLIENTS && passwords <= FEW_PASSWORDS {
            return None;
        }
        let needed = TURN_TIME.mul_f64(clients as f64) + PASSWORD_TIME.mul_f64(passwords as f64);
        // An operator raises the timeout because the default rate is too high for the machines.
        let slowdown = self.drain.div_duration_f64(REFERENCE_DRAIN_TIMEOUT).max(1.0);
        let available = self.drain - self.min_settle.min(self.drain / 2);
        let seconds = available.as_secs_f64().min(needed.as_secs_f64() * slowdown);
        Some(Duration::from_secs_f64(seconds / clients as f64))
    }

    /// Returns how long a drain goes on after its turns, which take `turns` in all.
    fn settle_time(&self, turns: Duration) -> Duration {
        SETTLE_TIME.min(self.drain.saturating_sub(turns))
    }
}

impl Default for StopLimits {
    /// The limits of a member with default flags.
    fn default() -> Self {
        Self::member(Duration::ZERO, Duration::from_secs(7))
    }
}

/// How long a removed member keeps its connections after it has closed its ports. No call can
/// complete there, so the time only lets quiet watchers learn their revision.
pub const REMOVED_CLOSE_TIME: Duration = Duration::from_millis(250);

/// Returns whether `method` is a stream that mostly waits, and that clients resume elsewhere. A stop
/// does not wait for such a stream to end by itself.
pub fn only_waits(method: Method) -> bool {
    matches!(method, Method::Watch | Method::LeaseKeepAlive | Method::Observe | Method::HealthWatch)
}

/// Returns whether a call of `method` waits in the queue of a lock or an election.
pub fn waits_in_queue(method: Method) -> bool {
    matches!(method, Method::Lock | Method::Campaign)
}
