//! The caller's handle of a lease that is being renewed.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use etch_api::pb::etcdserverpb as pb;
use futures_core::Stream;
use futures_timer::Delay;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_stream::wrappers::WatchStream;

use super::stream::Command;
use crate::error::{Error, Result};

/// What the renewal task knows about a lease.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum LeaseStatus {
    /// The server has not confirmed a renewal yet.
    Unconfirmed,
    /// The latest response, and the earliest time at which the lease can expire.
    Alive { response: pb::LeaseKeepAliveResponse, deadline: Instant },
    /// The lease is lost, or can no longer be renewed.
    Lost(Error),
}

/// The renewal task's end of the channel to one [`KeepAlive`]. The lease is renewed while the channel
/// has a receiver. If the task drops this end, the handle reports [`Error::Closed`].
pub(super) type Holder = watch::Sender<LeaseStatus>;

/// A handle that keeps a lease alive until the handle is dropped. Renewals continue even if the
/// handle is never polled.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let lease = client.lease_grant(10).await?;
/// let mut alive = client.lease_keep_alive(lease.id).await?;
/// while let Some(event) = alive.next().await {
///     match event {
///         Ok(response) => println!("for {} s more", response.ttl),
///         Err(error) => println!("{error}"),
///     }
///     # break;
/// }
/// # Ok(()) }
/// ```
#[must_use = "dropping it no longer keeps the lease alive"]
pub struct KeepAlive {
    id: i64,
    /// `None` once the handle has reported the loss of the lease, which also ends its renewals.
    renewals: Option<Renewals>,
    /// The response to the first renewal.
    pub(super) first: pb::LeaseKeepAliveResponse,
}

debug_fields!(KeepAlive { id });

// `WatchStream` hides its future's type, but a panic cannot leave a `watch` channel inconsistent.
impl UnwindSafe for KeepAlive {}
impl RefUnwindSafe for KeepAlive {}

/// Reads the status of a lease without waiting for a task. Like a [`KeepAlive`], a probe keeps the
/// lease alive.
#[derive(Clone)]
pub(crate) struct LeaseProbe {
    status: watch::Receiver<LeaseStatus>,
    /// Declared after `status`, because the task must find the channel closed.
    release: Release,
}

impl LeaseProbe {
    /// Returns the time until which the lease is certainly alive. Fails if that time has passed, even
    /// if the renewal task has not noticed.
    pub fn deadline(&self) -> Result<Instant> {
        match &*self.status.borrow() {
            LeaseStatus::Alive { deadline, .. } if Instant::now() < *deadline => Ok(*deadline),
            LeaseStatus::Lost(error) => Err(error.clone()),
            _ => Err(Error::LeaseLost(self.release.0)),
        }
    }

    /// Waits until the lease's deadline is later than `time`, and returns that deadline with the TTL.
    /// Does not notice that the deadline passes.
    pub async fn deadline_after(&mut self, time: Instant) -> Result<(Instant, Duration)> {
        loop {
            match &*self.status.borrow_and_update() {
                LeaseStatus::Alive { response, deadline } if *deadline > time => {
                    return Ok((*deadline, Duration::from_secs(response.ttl.unsigned_abs())));
                }
                LeaseStatus::Lost(error) => return Err(error.clone()),
                _ => {}
            }
            self.status.changed().await.map_err(|_| Error::Closed)?;
        }
    }
}

/// Tells the renewal task that a handle of this lease was dropped.
#[derive(Clone)]
struct Release(i64, UnboundedSender<Command>);

impl Drop for Release {
    fn drop(&mut self) {
        let _ = self.1.send(Command::Release(self.0));
    }
}

impl KeepAlive {
    /// Asks the task behind `commands` to renew the lease `id`.
    pub(super) fn start(id: i64, commands: &UnboundedSender<Command>) -> KeepAlive {
        let (holder, status) = watch::channel(LeaseStatus::Unconfirmed);
        let probe = LeaseProbe { status: status.clone(), release: Release(id, commands.clone()) };
        let status = WatchStream::from_changes(status);
        let _ = commands.send(Command::Keep(id, holder));
        let renewals = Some(Renewals { status, expiry: None, probe });
        KeepAlive { id, renewals, first: pb::LeaseKeepAliveResponse::default() }
    }

    /// Returns a probe, unless the handle has reported the loss of the lease.
    pub(crate) fn probe(&self) -> Result<LeaseProbe> {
        let renewals = self.renewals.as_ref().ok_or(Error::LeaseLost(self.id))?;
        Ok(renewals.probe.clone())
    }

    /// Returns the ID of the lease.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// The response to the first renewal; [`KeepAlive::next`] returns later ones.
    pub fn first(&self) -> &pb::LeaseKeepAliveResponse {
        &self.first
    }

    /// Waits for a renewal, and returns the newest unread response. If the lease is lost, returns
    /// an error once and `None` afterwards. A lease counts as lost as soon as it may have expired.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The renewals continue, and the error is not lost.
    pub async fn next(&mut self) -> Option<Result<pb::LeaseKeepAliveResponse>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Resolves when the lease is lost, with the reason.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The renewals continue, and a later call returns the reason.
    pub async fn lost(&mut self) -> Error {
        loop {
            match self.next().await {
                Some(Ok(_)) => {}
                Some(Err(error)) => return error,
                None => return Error::LeaseLost(self.id),
            }
        }
    }
}

impl Stream for KeepAlive {
    type Item = Result<pb::LeaseKeepAliveResponse>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(renewals) = &mut self.renewals else { return Poll::Ready(None) };
        let item = ready!(renewals.poll_next(cx));
        if item.is_err() {
            self.renewals = None;
        }
        Poll::Ready(Some(item))
    }
}

/// Returns a timer for a lease's deadline. The timer runs on a thread of its own, because the client's
/// runtime may be blocked, and the caller's executor may have no timers.
pub(crate) fn expiry_timer(deadline: Instant) -> Delay {
    Delay::new(deadline.saturating_duration_since(Instant::now()))
}

/// The receiving side of a lease's renewals.
struct Renewals {
    status: WatchStream<LeaseStatus>,
    /// Wakes the reader at the lease's deadline.
    expiry: Option<Delay>,
    /// Declared after `status`, because the task must find the channel closed.
    probe: LeaseProbe,
}

impl Renewals {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<pb::LeaseKeepAliveResponse>> {
        Poll::Ready(match Pin::new(&mut self.status).poll_next(cx) {
            Poll::Ready(Some(LeaseStatus::Alive { response, .. })) => {
                self.probe.deadline().map(|_| response)
            }
            Poll::Ready(Some(LeaseStatus::Lost(error))) => Err(error),
            Poll::Ready(Some(LeaseStatus::Unconfirmed) | None) => Err(Error::Closed),
            Poll::Pending => Err(ready!(self.poll_expiry(cx))),
        })
    }

    /// Completes when the lease's deadline has passed.
    fn poll_expiry(&mut self, cx: &mut Context<'_>) -> Poll<Error> {
        if *self.probe.status.borrow() == LeaseStatus::Unconfirmed {
            return Poll::Pending;
        }
        loop {
            let deadline = match self.probe.deadline() {
                Ok(deadline) => deadline,
                Err(error) => return Poll::Ready(error),
            };
            ready!(Pin::new(self.expiry.insert(expiry_timer(deadline))).poll(cx));
        }
    }
}
