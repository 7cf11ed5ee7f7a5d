//! Queues, barriers and a read-write lock. They use the same key layout as the recipes of Go's
//! client, so programs in both languages can share them.

mod barrier;
mod consumer;
mod queue;
mod rwlock;

pub use barrier::{Barrier, DoubleBarrier};
pub use consumer::CloseError;
pub use queue::{PriorityQueue, Queue};
pub use rwlock::{RwGuard, RwLock};

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;

use crate::client::Client;
use crate::concurrency::{Cleanup, Session, join_queue};
use crate::error::Result;
use crate::header::HasHeader;
use crate::kv::{Compare, put};

/// Returns a new key under `prefix`, named after the current time in nanoseconds. A process never
/// uses a name twice, even if its clock stands still or is set back. Another process may choose the
/// same name.
fn new_name(prefix: &[u8]) -> Bytes {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_nanos() as u64);
    let last = LAST.fetch_max(now, Ordering::Relaxed);
    let name = if last < now { now } else { LAST.fetch_add(1, Ordering::Relaxed) + 1 };
    Bytes::from([prefix, b"/", name.to_string().as_bytes()].concat())
}

/// Creates the key and returns its create revision, or `None` if the key already exists.
async fn create(client: &Client, key: &Bytes, value: &Bytes, lease: i64) -> Result<Option<i64>> {
    let free = Compare::version(key).equal(0);
    let answer = client.txn().when(free).then(put(key, value).lease(lease)).await?;
    Ok(answer.succeeded.then(|| answer.revision()))
}

/// A session's key in the wait queue of a read-write lock or a double barrier.
struct QueueKey {
    key: Bytes,
    created: i64,
    cleanup: Cleanup,
}

impl QueueKey {
    /// Joins the queue under the prefix. If the future is dropped, the key is deleted.
    async fn take(session: &Session, prefix: &[u8]) -> Result<QueueKey> {
        loop {
            let key = new_name(prefix);
            let asking = QueueKey::ask(session.clone(), key.clone());
            if let Some(place) = join_queue(session, &key, asking).await? {
                return Ok(place);
            }
        }
    }

    async fn ask(session: Session, key: Bytes) -> Result<Option<QueueKey>> {
        let created = create(session.client(), &key, &Bytes::new(), session.lease()).await?;
        Ok(created.map(|created| {
            let cleanup = Cleanup::new(&session, key.clone(), created);
            QueueKey { key, created, cleanup }
        }))
    }
}
