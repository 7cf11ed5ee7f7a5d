//! A distributed lock.

use bytes::Bytes;
use etch_api::lock_queue;

use super::{Cleanup, Session, join_queue, wait_for_older};
use crate::bytes::IntoBytes;
use crate::error::{Error, Result};
use crate::header::HasHeader;
use crate::kv::{Compare, Comparison, SortTarget, get, put};
use crate::pb::{self, response_op::Response};

/// A distributed lock: the session with the oldest key under the prefix holds it. All lock attempts
/// of one session share that key. The key is deleted when any of the session's guards is unlocked,
/// or when the last guard or pending attempt is dropped.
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
/// let guard = Mutex::new(&session, "locks/printer").lock().await?;
/// println!("print, with {}", guard.fencing());
/// guard.unlock().await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Mutex {
    session: Session,
    prefix: Bytes,
}

/// A held lock. Dropping the guard unlocks in the background. Use [`Guard::unlock`] to wait until
/// the lock is released.
///
/// ```
/// use etch_client::concurrency::{Mutex, Session};
/// use etch_client::put;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let session = Session::new(&client).ttl(10).await?;
/// let guard = Mutex::new(&session, "lock").lock().await?;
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
    /// Creates a handle for the lock called `name`.
    pub fn new(session: &Session, name: impl IntoBytes) -> Mutex {
        let prefix = lock_queue::prefix(&name.into_bytes());
        Mutex { session: session.clone(), prefix }
    }

    /// Waits for the lock. Dropping the future leaves the wait queue.
    ///
    /// Fails if the session is lost, even if the lock becomes free at that moment.
    pub async fn lock(&self) -> Result<Guard> {
        let (mut guard, is_first) = self.join().await?;
        if is_first {
            return Ok(guard);
        }
        wait_for_older(&self.session, &self.prefix, guard.created - 1).await?;
        // Our key may have been deleted during the wait.
        let mine = self.session.client().get(&guard.key).await?;
        match mine.kvs.first() {
            Some(kv) if kv.create_revision == guard.created => {
                guard.header = mine.header.unwrap_or_default();
                Ok(guard)
            }
            _ => Err(Error::LeaseLost(self.session.lease())),
        }
    }

    /// Takes the lock if it is free; [`Error::Locked`] if not.
    pub async fn try_lock(&self) -> Result<Guard> {
        let (guard, is_first) = self.join().await?;
        if is_first {
            return Ok(guard);
        }
        guard.cleanup.withdraw().await?;
        Err(Error::Locked)
    }

    /// Adds the session's key to the lock's wait queue. Also returns whether the key is first in
    /// the queue, and so holds the lock.
    async fn join(&self) -> Result<(Guard, bool)> {
        if self.session.is_lost() {
            return Err(Error::LeaseLost(self.session.lease()));
        }
        let key = lock_queue::key(&self.prefix, self.session.lease());
        let mutex = self.clone();
        let mine = key.clone();
        join_queue(&self.session, &key, async move { mutex.ask(mine).await }).await
    }

    async fn ask(&self, key: Bytes) -> Result<(Guard, bool)> {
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
    pub fn is_owner(&self) -> Comparison {
        Compare::create_revision(&self.key).equal(self.created)
    }

    /// Unlocks, and waits until the key is deleted.
    pub async fn unlock(self) -> Result<()> {
        self.cleanup.now().await
    }

    /// Keeps the lock until the session ends.
    pub fn keep(mut self) {
        self.cleanup.keep();
    }
}
