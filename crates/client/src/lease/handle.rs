//! The caller's handle of a lease that is being renewed.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use etch_api::pb::etcdserverpb as pb;
use futures_core::Stream;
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
    status: WatchStream<LeaseStatus>,
    ended: bool,
    /// The response to the first renewal.
    pub(super) first: pb::LeaseKeepAliveResponse,
    /// Declared after `status`, because the task must find the channel closed.
    probe: LeaseProbe,
}

debug_fields!(KeepAlive { id, ended });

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
        KeepAlive { id, status, ended: false, first: pb::LeaseKeepAliveResponse::default(), probe }
    }

    pub(crate) fn probe(&self) -> LeaseProbe {
        self.probe.clone()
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
    /// an error once and `None` afterwards.
    pub async fn next(&mut self) -> Option<Result<pb::LeaseKeepAliveResponse>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Resolves when the lease is lost, with the reason.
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
        if self.ended {
            return Poll::Ready(None);
        }
        let item = match ready!(Pin::new(&mut self.status).poll_next(cx)) {
            Some(LeaseStatus::Alive { response, .. }) => Ok(response),
            Some(LeaseStatus::Lost(error)) => Err(error),
            Some(LeaseStatus::Unconfirmed) | None => Err(Error::Closed),
        };
        self.ended = item.is_err();
        Poll::Ready(Some(item))
    }
}
