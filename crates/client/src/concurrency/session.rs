//! A session: a lease that is renewed until the session is dropped.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tracing::Instrument;

use super::queue::KeyChanges;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::kv::BoxFuture;
use crate::pb;

/// The default TTL of a session's lease, in seconds.
const TTL: i64 = 60;

/// A lease that is renewed in the background. Its keys are deleted when the session is closed, when its last clone is
/// dropped, or when the lease expires ([`Session::lost`]).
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
    lost: watch::Receiver<Option<Error>>,
    /// The task that renews the lease.
    keeping: tokio::task::AbortHandle,
    /// Whether dropping the session revokes the lease.
    revoke: std::sync::atomic::AtomicBool,
    changes: KeyChanges,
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

    /// Uses an existing lease, for example that of an earlier process.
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
            let (tell, lost) = watch::channel(None);
            let keeping = tokio::spawn(async move {
                let error = kept.lost().await;
                tell.send_replace(Some(error));
            });
            let revoke = std::sync::atomic::AtomicBool::new(true);
            let keeping = keeping.abort_handle();
            let changes = KeyChanges::default();
            Ok(Session(Arc::new(Inner { client, lease, ttl, lost, keeping, revoke, changes })))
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
    /// lost first, the function is canceled and the reason is returned.
    ///
    /// ```
    /// use etch_client::concurrency::{Mutex, Session};
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
    /// let done = Session::scope(&client, 10, async |session| {
    ///     let lock = Mutex::new(&session, "job").lock().await?;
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
                super::Cleanup::run(async move { _ = session.close().await });
                return Err(why);
            }
        };
        let closed = session.close().await;
        let value = result?;
        closed.map(|()| value)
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

    /// Whether the lease is known to be lost, or is no longer renewed.
    pub fn is_lost(&self) -> bool {
        // The renewal task owns the channel's sender, so a closed channel means that renewals have
        // stopped.
        self.0.lost.borrow().is_some() || self.0.lost.has_changed().is_err()
    }

    /// Resolves when the lease is lost, with the reason.
    pub async fn lost(&self) -> Error {
        let mut lost = self.0.lost.clone();
        let told = lost.wait_for(Option::is_some).await;
        told.ok().and_then(|why| why.clone()).unwrap_or(Error::LeaseLost(self.0.lease))
    }

    /// Stops the renewals without revoking the lease. The keys stay until the lease expires, and
    /// another session can take the lease over.
    pub fn orphan(self) {
        self.0.revoke.store(false, std::sync::atomic::Ordering::Relaxed);
        self.0.keeping.abort();
    }

    /// Ends the session: the lease is revoked, and its keys are deleted. If the future is dropped,
    /// the lease is revoked in the background.
    pub async fn close(self) -> Result<()> {
        self.0.keeping.abort();
        self.0.revoke.store(false, std::sync::atomic::Ordering::Relaxed);
        // The task is canceled only when the runtime ends.
        let revoking = tokio::spawn(self.0.end_lease().in_current_span());
        match revoking.await.unwrap_or(Err(Error::Closed)) {
            Err(error) if error.is(crate::EtcdError::LeaseNotFound) => Ok(()),
            other => other.map(|_| ()),
        }
    }
}

impl Inner {
    fn end_lease(&self) -> impl Future<Output = Result<pb::LeaseRevokeResponse>> + Send + use<> {
        // Use the TTL as the timeout of the revocation: after the TTL, the lease has expired
        // anyway.
        let limit = Duration::from_secs(self.ttl.unsigned_abs());
        let client = self.client.with_timeout(limit);
        let lease = self.lease;
        async move { client.lease_revoke(lease).await }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.keeping.abort();
        if *self.revoke.get_mut() && self.lost.borrow().is_none() {
            let revoking = self.end_lease();
            super::Cleanup::run(async move { _ = revoking.await });
        }
    }
}
