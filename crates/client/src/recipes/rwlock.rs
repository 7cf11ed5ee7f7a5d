//! A fair, distributed read-write lock.

use bytes::Bytes;

use super::QueueKey;
use crate::bytes::IntoBytes;
use crate::concurrency::{Cleanup, Session, wait_for_turn};
use crate::error::Result;

/// A distributed read-write lock. A waiting writer blocks later readers. The lock treats the tasks of one
/// session like different sessions.
///
/// ```
/// use etch_client::concurrency::Session;
/// use etch_client::recipes::RwLock;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let session = Session::new(&client).ttl(10).await?;
/// let lock = RwLock::new(&session, "catalog");
/// let reading = lock.read().await?;
/// reading.unlock().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct RwLock {
    session: Session,
    prefix: Bytes,
}

/// A held lock, which keeps its session alive. Dropping the guard unlocks in the background.
#[derive(Debug)]
#[must_use = "dropping it unlocks"]
pub struct RwGuard {
    created: i64,
    cleanup: Cleanup,
}

impl RwLock {
    /// Creates a handle for the lock called `name`.
    pub fn new(session: &Session, name: impl IntoBytes) -> RwLock {
        let prefix = [&name.into_bytes()[..], b"/"].concat().into();
        RwLock { session: session.clone(), prefix }
    }

    /// Locks for reading, after all earlier writers.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The call then leaves the wait queue, and the next call begins at its end.
    pub async fn read(&self) -> Result<RwGuard> {
        self.acquire("read", "write").await
    }

    /// Locks for writing, after all earlier readers and writers.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel, like [`RwLock::read`].
    pub async fn write(&self) -> Result<RwGuard> {
        self.acquire("write", "").await
    }

    async fn acquire(&self, kind: &str, wait_for: &str) -> Result<RwGuard> {
        let under = |name: &str| Bytes::from([&self.prefix[..], name.as_bytes()].concat());
        let QueueKey { key, created, cleanup } =
            QueueKey::take(&self.session, &under(kind)).await?;
        wait_for_turn(&self.session, &under(wait_for), &key, created).await?;
        Ok(RwGuard { created, cleanup })
    }
}

impl RwGuard {
    /// The session that holds the lock. The lock is gone when [`Session::lost`] resolves.
    pub fn session(&self) -> &Session {
        self.cleanup.session()
    }

    /// The fencing token: a number that grows with each holder.
    pub fn fencing(&self) -> i64 {
        self.created
    }

    /// Unlocks, and waits until the key is deleted.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The key is then deleted in the background.
    pub async fn unlock(self) -> Result<()> {
        self.cleanup.now().await
    }
}
