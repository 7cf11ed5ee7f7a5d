//! A session: a lease that is renewed until the session is dropped.

use std::future::IntoFuture;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::Instrument;

use super::local::{LocalGuard, LocalLocks};
use super::queue::KeyChanges;
use crate::call::cluster_id::Epoch;
use crate::client::Client;
use crate::error::{Error, EtcdError, Result};
use crate::kv::BoxFuture;
use crate::lease::{LeaseProbe, expiry_timer};

/// The default TTL of a session's lease, in seconds.
const TTL: i64 = 60;

/// A lease that is renewed in the background. Its keys are deleted when the session is closed, when its last clone and
/// its last guard are dropped, or when the lease expires ([`Session::lost`]).
///
/// The renewals run on the runtime that has created the [`Client`], so that runtime must keep running.
///
/// ```
/// use etch_client::concurrency::Session;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let session = Session::new(&client).ttl(10).await?;
/// client.put("workers/7", "busy").lease(session.lease()).await?;
/// # async fn work() {}
/// tokio::select! {
///     () = work() => {}
///     why = session.lost() => eprintln!("stop at once: {why}"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Session(Arc<Inner>);

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("lease", &self.lease()).finish_non_exhaustive()
    }
}

struct Inner {
    client: Client,
    lease: i64,
    ttl: i64,
    epoch: Epoch,
    /// The lease's status, until the session is lost for this reason.
    state: Mutex<Result<LeaseProbe>>,
    /// The task that holds the lease's `KeepAlive`, and ends with the renewals.
    keeping: tokio::task::AbortHandle,
    /// Closed when that task has ended. No value is ever sent.
    is_keeping: watch::Receiver<()>,
    changes: KeyChanges,
    local_locks: LocalLocks,
}

/// A builder for a [`Session`]. Await the builder to create the session.
///
/// ```
/// use etch_client::concurrency::Session;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// # client.lease_grant(10).id(7587862094).await?;
/// // Takes over the lease of an earlier process.
/// let session = Session::new(&client).ttl(10).lease(7587862094).await?;
/// # let _ = session;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct SessionBuilder {
    client: Client,
    ttl: i64,
    lease: Option<i64>,
}

impl SessionBuilder {
    /// Sets the lease's TTL in seconds: how long the session's locks outlast a crash.
    pub fn ttl(mut self, seconds: i64) -> SessionBuilder {
        self.ttl = seconds;
        self
    }

    /// Uses an existing lease, for example that of an earlier process. Two sessions with the same lease
    /// do not exclude each other, so the earlier session must have ended.
    pub fn lease(mut self, id: i64) -> SessionBuilder {
        self.lease = Some(id);
        self
    }
}

impl IntoFuture for SessionBuilder {
    type Output = Result<Session>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let SessionBuilder { client, ttl, lease } = self;
            if ttl <= 0 {
                return Err(Error::Invalid("a session's TTL must be positive".into()));
            }
            let given = lease;
            let lease = match given {
                Some(lease) => lease,
                None => client.lease_grant(ttl).await?.id,
            };
            let epoch = client.core.cluster.epoch();
            let mut kept = match client.lease_keep_alive(lease).await {
                Ok(kept) => kept,
                Err(error) => {
                    // Revoke only a lease that was granted here, because the caller's lease may
                    // have other keys. A failure is ignored, since the lease expires anyway.
                    if given.is_none() {
                        let _ = client.lease_revoke(lease).await;
                    }
                    return Err(error);
                }
            };
            let state = Mutex::new(kept.probe());
            let (running, is_keeping) = watch::channel(());
            let keeping = client.core.runtime.spawn(async move {
                kept.lost().await;
                drop(running);
            });
            Ok(Session(Arc::new(Inner {
                client,
                lease,
                ttl,
                epoch,
                state,
                keeping: keeping.abort_handle(),
                is_keeping,
                changes: KeyChanges::default(),
                local_locks: LocalLocks::default(),
            })))
        })
    }
}

impl Session {
    /// Returns a builder that creates a session when it is awaited.
    #[allow(clippy::new_ret_no_self)] // Awaiting what it returns gives one.
    pub fn new(client: &Client) -> SessionBuilder {
        SessionBuilder { client: client.clone(), ttl: TTL, lease: None }
    }

    /// Runs a function with a new session, and closes the session afterwards. If the session is
    /// lost first, the function is canceled and the reason is returned. If only the closing fails,
    /// the function's result is returned, and the lease expires.
    ///
    /// The call is as safe to cancel as the function. The session is then dropped.
    ///
    /// ```
    /// use etch_client::concurrency::{Mutex, Session};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
    /// let done = Session::scope(&client, 10, async |session| {
    ///     let lock = Mutex::exclusive(&session, "job").lock().await?;
    ///     Ok(lock.fencing())
    /// })
    /// .await?;
    /// # let _ = done;
    /// # Ok(()) }
    /// ```
    pub async fn scope<T>(
        client: &Client,
        ttl: i64,
        run: impl AsyncFnOnce(Session) -> Result<T>,
    ) -> Result<T> {
        let session = Session::new(client).ttl(ttl).await?;
        let result = tokio::select! {
            result = run(session.clone()) => result,
            why = session.lost() => {
                // Close the session in the background, because the cluster may be unreachable.
                client.core.runtime.spawn(session.close());
                return Err(why);
            }
        };
        if let Err(error) = session.close().await {
            tracing::warn!(%error, "a session was not closed; its lease will expire");
        }
        result
    }

    /// Returns the client that the session was created with.
    pub fn client(&self) -> &Client {
        &self.0.client
    }

    /// Returns the ID of the session's lease.
    pub fn lease(&self) -> i64 {
        self.0.lease
    }

    /// Returns the tracker of the session's keys in lock and election wait queues.
    pub(super) fn changes(&self) -> &KeyChanges {
        &self.0.changes
    }

    pub(super) fn local_locks(&self) -> &LocalLocks {
        &self.0.local_locks
    }

    /// Waits until no other task of the session uses the wait queue key `key`. Fails if the session
    /// is lost.
    pub(super) async fn lock_locally(&self, key: &Bytes) -> Result<LocalGuard> {
        self.check()?;
        self.unless_lost(self.local_locks().get(key).lock_owned().map(Ok)).await
    }

    /// Whether the lease may have expired, or is no longer renewed. The answer comes from the clock,
    /// so it is also right after a pause of the thread or process. A lost session stays lost.
    pub fn is_lost(&self) -> bool {
        self.0.deadline().is_err()
    }

    /// Resolves when the session [is lost](Session::is_lost), with the reason.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. A later call returns the same reason.
    pub async fn lost(&self) -> Error {
        let mut is_keeping = self.0.is_keeping.clone();
        loop {
            let deadline = match self.0.deadline() {
                Ok(deadline) => deadline,
                Err(why) => return why,
            };
            tokio::select! {
                () = expiry_timer(deadline) => {}
                _ = is_keeping.changed() => return self.0.deadline().err().unwrap_or_else(|| self.0.stop(Error::Closed)),
            }
        }
    }

    /// Waits until the lease is certain to outlast `time`. Returns the earliest time at which the
    /// lease can expire, and its TTL. Fails if the session is lost. Safe to cancel.
    // Public only for use by `etchctl lock`.
    #[doc(hidden)]
    pub async fn deadline_after(&self, time: Instant) -> Result<(Instant, Duration)> {
        let mut probe = self.0.state().clone()?;
        self.unless_lost(probe.deadline_after(time)).await
    }

    /// Fails with [`Error::LeaseLost`] if the session is lost.
    pub(super) fn check(&self) -> Result<()> {
        if self.is_lost() { Err(Error::LeaseLost(self.lease())) } else { Ok(()) }
    }

    /// Awaits `work`, but fails if the session is lost before its end.
    pub(crate) async fn unless_lost<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            result = work => result.and_then(|value| self.0.deadline().map(|_| value)),
            why = self.lost() => Err(why),
        }
    }

    /// Stops the renewals without revoking the lease. The keys stay until the lease expires, and
    /// another session can take the lease over.
    pub fn orphan(self) {
        self.0.stop(Error::LeaseLost(self.lease()));
    }

    /// Ends the session: the lease is revoked, and its keys are deleted. That also ends the locks of
    /// its guards. If a member fails or does not answer within 2 s, the call tries another member. It
    /// gives up after the TTL.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The lease is then revoked in the background.
    pub async fn close(self) -> Result<()> {
        self.0.stop(Error::LeaseLost(self.lease()));
        // The task is canceled only when the runtime ends.
        let revoking = self.client().core.runtime.spawn(self.0.end_lease().in_current_span());
        revoking.await.unwrap_or(Err(Error::Closed))
    }
}

impl Inner {
    fn state(&self) -> MutexGuard<'_, Result<LeaseProbe>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the time until which the session certainly has its lease. Otherwise stops the
    /// renewals, and returns the reason.
    fn deadline(&self) -> Result<Instant> {
        let deadline = self.state().as_ref().map_err(Error::clone)?.deadline();
        let checked =
            deadline.and_then(|at| self.client.core.cluster.check(self.epoch).map(|()| at));
        checked.map_err(|why| self.stop(why))
    }

    /// Stops the renewals for good. Returns the reason of the first such call.
    fn stop(&self, why: Error) -> Error {
        let why = {
            let mut state = self.state();
            let first = state.as_ref().err().cloned().unwrap_or(why);
            *state = Err(first.clone());
            first
        };
        self.keeping.abort();
        why
    }

    fn end_lease(&self) -> impl Future<Output = Result<()>> + Send + use<> {
        // Use the TTL as the timeout of the revocation: after the TTL, the lease has expired
        // anyway.
        let limit = Duration::from_secs(self.ttl.unsigned_abs());
        let client = self.client.repeating().with_timeout(limit);
        let lease = self.lease;
        async move {
            // A member that was wiped knows no lease, so its answer leads to another attempt.
            for _ in 1..client.endpoints().len() {
                match revoke(&client, lease).await {
                    Err(Error::ClusterMismatch { .. }) => {}
                    Err(error) if error.is(EtcdError::LeaseNotFound) => {}
                    done => return done,
                }
            }
            revoke(&client, lease).await
        }
    }
}

/// Revokes a lease. Also succeeds if the client's cluster confirms that the lease is gone.
async fn revoke(client: &Client, lease: i64) -> Result<()> {
    match client.lease_revoke(lease).await {
        // An error has no cluster ID, so it may come from a member that was wiped.
        Err(error) if error.is(EtcdError::LeaseNotFound) => {
            if client.lease_time_to_live(lease).await?.ttl < 0 { Ok(()) } else { Err(error) }
        }
        other => other.map(drop),
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // A closed or orphaned session counts as lost.
        if self.deadline().is_ok() {
            self.client.core.runtime.spawn(self.end_lease());
        }
        self.keeping.abort();
    }
}
