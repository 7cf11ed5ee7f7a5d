//! A lock that many readers share, or one writer has alone, in the order in which they came.

use bytes::Bytes;

use super::Place;
use crate::bytes::IntoBytes;
use crate::concurrency::{Cleanup, Session, wait_for_older};
use crate::error::{Error, Result};

/// A read-write lock over the whole cluster. A writer that waits holds later readers back.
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
pub struct RwLock {
    session: Session,
    prefix: Bytes,
}

/// The lock, held. Dropping it lets it go in the background.
///
/// ```
/// use etch_client::concurrency::Session;
/// use etch_client::recipes::RwLock;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let session = Session::new(&client).ttl(10).await?;
/// let lock = RwLock::new(&session, "catalog");
/// let writing = lock.write().await?;
/// println!("{}", writing.fencing());
/// writing.unlock().await?;
/// # Ok(()) }
/// ```
#[must_use = "dropping it unlocks"]
pub struct RwGuard {
    created: i64,
    cleanup: Cleanup,
}

impl RwLock {
    /// The lock of this name.
    pub fn new(session: &Session, name: impl IntoBytes) -> RwLock {
        let prefix = [&name.into_bytes()[..], b"/"].concat().into();
        RwLock { session: session.clone(), prefix }
    }

    /// Waits until no writer that came before is left.
    pub async fn read(&self) -> Result<RwGuard> {
        self.acquire("read", "write").await
    }

    /// Waits until nobody that came before is left.
    pub async fn write(&self) -> Result<RwGuard> {
        self.acquire("write", "").await
    }

    async fn acquire(&self, kind: &str, wait_for: &str) -> Result<RwGuard> {
        let under = |name: &str| Bytes::from([&self.prefix[..], name.as_bytes()].concat());
        let Place { key, created, cleanup } = Place::take(&self.session, &under(kind)).await?;
        wait_for_older(&self.session, &under(wait_for), created - 1).await?;
        match self.session.client().get(&key).await?.kvs.first() {
            Some(kv) if kv.create_revision == created => Ok(RwGuard { created, cleanup }),
            _ => Err(Error::LeaseLost(self.session.lease())),
        }
    }
}

impl RwGuard {
    /// A number that grows with each holder.
    pub fn fencing(&self) -> i64 {
        self.created
    }

    /// Lets the lock go, and waits until it is.
    pub async fn unlock(self) -> Result<()> {
        self.cleanup.now().await
    }
}
