//! The signal by which one connection and its calls follow a stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::time::Duration;

use etch_api::Error;
use tokio::sync::Notify;

use super::StopLimits;
use crate::status::Status;

/// How far a connection has come in a stop. A connection can skip stages, but never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The connection takes no new calls. Running calls and streams go on.
    Finishing = 1,
    /// The client should leave. Quiet watchers learn their revision, and the streams that only wait
    /// end after a short time.
    Dismissed,
    /// The process is about to exit. A call that waits for a lock leaves the queue.
    Closing,
    /// The time is up, and the remaining calls fail.
    Expired,
}

/// The [`Stage`] of one connection. Clones share the stage.
#[derive(Clone)]
pub struct StopSignal(Arc<State>);

struct State {
    /// The number of the [`Stage`], or 0 before the first stage.
    stage: AtomicU8,
    has_hung_up: AtomicBool,
    changed: Notify,
    stream_grace: Duration,
    queue_grace: Option<Duration>,
    /// The open requests, apart from the gRPC streams that only wait. An HTTP/1.1 connection counts
    /// as one request until it closes, and so does an HTTP/2 connection until it has reported.
    requests: AtomicU32,
    /// How many of `requests` only wait.
    waiting_requests: AtomicU32,
    skips_drain: AtomicBool,
    returns_slowly: AtomicBool,
}

impl Default for StopSignal {
    /// Creates the signal of a connection that belongs to no [`Clients`](super::Clients).
    fn default() -> Self {
        Self::new(&StopLimits::default())
    }
}

impl StopSignal {
    pub(super) fn new(limits: &StopLimits) -> Self {
        Self(Arc::new(State {
            stage: AtomicU8::new(0),
            has_hung_up: AtomicBool::new(false),
            changed: Notify::new(),
            stream_grace: limits.streams,
            queue_grace: limits.queue,
            requests: AtomicU32::new(1),
            waiting_requests: AtomicU32::new(0),
            skips_drain: AtomicBool::new(false),
            returns_slowly: AtomicBool::new(false),
        }))
    }

    /// Moves the connection to `stage`, unless it has reached a later stage.
    pub fn advance(&self, stage: Stage) {
        if self.0.stage.fetch_max(stage as u8, Ordering::AcqRel) < stage as u8 {
            self.0.changed.notify_waiters();
        }
    }

    /// Returns whether the connection has reached `stage`.
    pub fn has_reached(&self, stage: Stage) -> bool {
        self.0.stage.load(Ordering::Acquire) >= stage as u8
    }

    /// Completes when the connection has reached `stage`.
    pub fn reached(&self, stage: Stage) -> impl Future<Output = ()> + use<> {
        self.clone().until(move |signal| signal.has_reached(stage))
    }

    /// Completes when the streams that only wait must end, and returns their status.
    pub fn streams_end(&self) -> impl Future<Output = Status> + use<> {
        let signal = self.clone();
        async move {
            signal.reached(Stage::Dismissed).await;
            // Boxed, since the future of every watch stream would otherwise have room for a timer.
            let grace = tokio::time::timeout(signal.stream_grace(), signal.reached(Stage::Expired));
            let _ = Box::pin(grace).await;
            Error::Stopped.into()
        }
    }

    /// Completes when the calls that wait for a lock must leave the queue.
    pub async fn queue_ends(&self) {
        let closing = self.reached(Stage::Closing);
        let Some(grace) = self.0.queue_grace else { return closing.await };
        self.reached(Stage::Finishing).await;
        let _ = tokio::time::timeout(grace, closing).await;
    }

    /// Completes when all calls must end, and returns their status.
    pub fn calls_end(&self) -> impl Future<Output = Status> + use<> {
        let expired = self.reached(Stage::Expired);
        async move {
            expired.await;
            Error::Stopped.into()
        }
    }

    /// Records that the client has closed its sending side, and dismisses the connection. The client
    /// may still read: a gateway ends its connections in this way.
    pub fn hang_up(&self) {
        self.note_hang_up();
        self.0.stage.fetch_max(Stage::Dismissed as u8, Ordering::AcqRel);
        self.0.changed.notify_waiters();
    }

    /// Like [`StopSignal::hang_up`], but the connection still serves the requests that it has received.
    pub fn note_hang_up(&self) {
        self.0.has_hung_up.store(true, Ordering::Release);
        self.0.changed.notify_waiters();
    }

    /// Returns whether the client has closed its sending side.
    pub fn has_hung_up(&self) -> bool {
        self.0.has_hung_up.load(Ordering::Acquire)
    }

    /// Completes when the client has closed its sending side.
    pub fn hung_up(&self) -> impl Future<Output = ()> + use<> {
        self.clone().until(Self::has_hung_up)
    }

    /// Keeps the connection during the drain phase, because it carries the streams of many clients.
    pub fn skip_drain(&self) {
        self.0.skips_drain.store(true, Ordering::Relaxed);
    }

    /// Records the `user-agent` of a stream on this connection. Node.js's client waits 5 s before it
    /// connects again, so it gets its turn in a drain only if there is time for its return.
    pub fn note_user_agent(&self, user_agent: Option<&str>) {
        if user_agent.is_some_and(|name| name.contains("grpc-node")) {
            self.0.returns_slowly.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn returns_slowly(&self) -> bool {
        self.0.returns_slowly.load(Ordering::Relaxed)
    }

    /// Marks one HTTP request of the connection as only waiting, until the result is dropped. A stop
    /// does not wait for such a request.
    pub fn waiting_request(&self) -> impl Sized + use<> {
        self.0.waiting_requests.fetch_add(1, Ordering::Relaxed);
        WaitingRequest(self.clone())
    }

    pub(super) fn skips_drain(&self) -> bool {
        self.0.skips_drain.load(Ordering::Relaxed)
    }

    pub(crate) fn stream_grace(&self) -> Duration {
        self.0.stream_grace
    }

    /// Reports the number of open requests, apart from the gRPC streams that only wait.
    pub(crate) fn set_requests(&self, requests: u32) {
        self.0.requests.store(requests, Ordering::Relaxed);
    }

    /// Returns whether the connection has a request that a stop should wait for.
    pub(crate) fn is_busy(&self) -> bool {
        self.0.requests.load(Ordering::Relaxed) > self.0.waiting_requests.load(Ordering::Relaxed)
    }

    async fn until(self, holds: impl Fn(&Self) -> bool) {
        loop {
            let changed = self.0.changed.notified();
            if holds(&self) {
                return;
            }
            changed.await;
        }
    }
}

struct WaitingRequest(StopSignal);

impl Drop for WaitingRequest {
    fn drop(&mut self) {
        self.0.0.waiting_requests.fetch_sub(1, Ordering::Relaxed);
    }
}
