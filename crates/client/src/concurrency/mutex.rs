//! A distributed lock.

use bytes::Bytes;
use etch_api::lock_queue;

use super::local::LocalGuard;
use super::{Cleanup, Session, join_queue, wait_for_turn};
use crate::bytes::IntoBytes;
use crate::error::{Error, Result};
use crate::header::HasHeader;
use crate::kv::{Compare, Comparison, SortTarget, get, put};
use crate::pb::{self, response_op::Response};

/// A distributed lock, which excludes other sessions and the other tasks of its own session. The session
/// with the oldest key under the prefix holds the lock.
///
/// The lock ends with the session's lease, and a paused process does not notice that at once. So pass
/// [`Guard::fencing`] to the protected resource, which must refuse lower numbers than it has seen, or guard
/// transactions with [`Guard::is_owner`].
///
/// ```
/// use etch_client::concurrency::{Mutex, Session};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let session = Session::new(&client).ttl(10).await?;
/// let guard = Mutex::exclusive(&session, "locks/printer").lock().await?;
/// println!("print, with {}", guard.fencing());
/// guard.unlock().await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Mutex {
    session: Session,
    prefix: Bytes,
    /// The session's key in the wait queue.
    key: Bytes,
}

/// A held lock, which keeps its session alive. Dropping the guard, on any thread, unlocks in the
/// background. Use [`Guard::unlock`] to wait until the lock is released.
///
/// ```
/// use etch_client::concurrency::{Mutex, Session};
/// use etch_client::put;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let session = Session::new(&client).ttl(10).await?;
/// let guard = Mutex::exclusive(&session, "lock").lock().await?;
/// // Done only as long as the lock is held.
/// session.client().txn().when(guard.is_owner()).then(put("a", "1")).await?;
/// guard.unlock().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping it unlocks"]
pub struct Guard {
    key: Bytes,
    created: i64,
    header: pb::ResponseHeader,
    cleanup: Cleanup,
}

impl Mutex {
    /// Creates a handle for the lock called `name`, which has one guard at a time. A task that locks
    /// twice therefore waits for itself.
    pub fn exclusive(session: &Session, name: impl IntoBytes) -> Mutex {
        let prefix = lock_queue::prefix(&name.into_bytes());
        let key = lock_queue::key(&prefix, session.lease());
        Mutex { session: session.clone(), prefix, key }
    }

    /// Waits for the lock. Fails if the session is lost, even if the lock becomes free at that moment.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The call then leaves the wait queue, and the next call begins at its end.
    pub async fn lock(&self) -> Result<Guard> {
        let local = self.session.lock_locally(&self.key).await?;
        let (mut guard, is_first) = self.join(local).await?;
        if !is_first {
            guard.header =
                wait_for_turn(&self.session, &self.prefix, &guard.key, guard.created).await?;
        }
        Ok(guard)
    }

    /// Takes the lock if it is free; [`Error::Locked`] if not.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. If the call has already got the lock, it is released in the background.
    pub async fn try_lock(&self) -> Result<Guard> {
        self.session.check()?;
        let local = self.session.local_locks().get(&self.key).try_lock_owned();
        let (guard, is_first) = self.join(local.map_err(|_| Error::Locked)?).await?;
        if is_first {
            return Ok(guard);
        }
        guard.unlock().await?;
        Err(Error::Locked)
    }

    /// Adds the session's key to the lock's wait queue. Also returns whether the key is first in
    /// the queue, and so holds the lock.
    async fn join(&self, local: LocalGuard) -> Result<(Guard, bool)> {
        let (mut guard, is_first) =
            join_queue(&self.session, &self.key, self.clone().ask()).await?;
        guard.cleanup.local = Some(local);
        // The response may have been on its way for longer than the TTL.
        self.session.check()?;
        Ok((guard, is_first))
    }

    async fn ask(self) -> Result<(Guard, bool)> {
        let key = self.key.clone();
        let owner = || get(&self.prefix).first(SortTarget::Create);
        let answer = self
            .session
            .client()
            .txn()
            .when(Compare::create_revision(&key).equal(0))
            .then(put(&key, "").lease(self.session.lease()))
            .then(owner())
            .otherwise(get(&key))
            .otherwise(owner())
            .await?;
        let created = match answer.succeeded {
            true => answer.revision(),
            false => first_created(&answer, 0)?,
        };
        let is_first = first_created(&answer, 1)? == created;
        let cleanup = Cleanup::new(&self.session, key.clone(), created);
        let header = answer.header.unwrap_or_default();
        Ok((Guard { key, created, header, cleanup }, is_first))
    }
}

/// The create revision of the first key in one of the transaction's reads.
fn first_created(answer: &pb::TxnResponse, read: usize) -> Result<i64> {
    match answer.responses.get(read).and_then(|r| r.response.as_ref()) {
        Some(Response::ResponseRange(range)) if !range.kvs.is_empty() => {
            Ok(range.kvs[0].create_revision)
        }
        _ => Err(Error::Malformed("the answer to a lock's transaction".into())),
    }
}

impl Guard {
    /// The session that holds the lock. The lock is gone when [`Session::lost`] resolves.
    pub fn session(&self) -> &Session {
        self.cleanup.session()
    }

    /// The key that holds the lock.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// The fencing token: a number that grows with each holder.
    pub fn fencing(&self) -> i64 {
        self.created
    }

    /// The header of the response that confirmed that the lock was acquired.
    pub fn header(&self) -> &pb::ResponseHeader {
        &self.header
    }

    /// A comparison that is true while this lock is held.
    ///
    /// A member of etcd answers a transaction without any operation from its own data, which can be stale.
    /// If your cluster has such members, add a `get` to a transaction that only checks this comparison.
    pub fn is_owner(&self) -> Comparison {
        Compare::create_revision(&self.key).equal(self.created)
    }

    /// Unlocks, and waits until the key is deleted.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The key is then deleted in the background.
    pub async fn unlock(self) -> Result<()> {
        self.cleanup.now().await
    }

    /// Keeps the lock until the session ends, but no longer keeps the session alive.
    pub fn keep(self) {
        self.cleanup.keep();
    }
}
