//! Queues with many writers and many readers; each item is taken once.

use bytes::Bytes;
use etch_api::pb::mvccpb::KeyValue;

use super::{create, new_name};
use crate::bytes::IntoBytes;
use crate::client::Client;
use crate::error::{Error, EtcdError, Result};
use crate::header::HasHeader;
use crate::kv::{Compare, SortTarget, delete, put};

/// A distributed first-in, first-out queue.
///
/// ```
/// use etch_client::recipes::Queue;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let queue = Queue::new(&client, "jobs");
/// queue.enqueue("resize 7.png").await?;
/// println!("{:?}", queue.dequeue().await?);
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Queue {
    client: Client,
    prefix: Bytes,
}

impl Queue {
    /// Creates a handle for the queue called `name`.
    pub fn new(client: &Client, name: impl IntoBytes) -> Queue {
        Queue { client: client.seeking_leader(), prefix: name.into_bytes() }
    }

    /// Adds an item at the end.
    pub async fn enqueue(&self, item: impl IntoBytes) -> Result<()> {
        let item = item.into_bytes();
        while create(&self.client, &new_name(&self.prefix), &item, 0).await?.is_none() {}
        Ok(())
    }

    /// Takes the item at the head; waits if there is none.
    ///
    /// An item can be lost if the call [may have happened](Error::may_have_happened), or if the future is dropped. For
    /// work that must survive a crash, use a lock instead.
    pub async fn dequeue(&self) -> Result<Bytes> {
        let prefix = [&self.prefix[..], b"/"].concat();
        take_first(&self.client, &prefix, SortTarget::Mod).await
    }
}

/// A distributed queue that returns the lowest priority number first, and items of equal priority
/// in their order of arrival.
///
/// ```
/// use etch_client::recipes::PriorityQueue;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let queue = PriorityQueue::new(&client, "jobs");
/// queue.enqueue("sometime", 10).await?;
/// queue.enqueue("now", 1).await?;
/// assert_eq!(queue.dequeue().await?, "now");
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct PriorityQueue {
    client: Client,
    prefix: Bytes,
}

impl PriorityQueue {
    /// Creates a handle for the queue called `name`.
    pub fn new(client: &Client, name: impl IntoBytes) -> PriorityQueue {
        let prefix = [&name.into_bytes()[..], b"/"].concat().into();
        PriorityQueue { client: client.seeking_leader(), prefix }
    }

    /// Adds an item.
    pub async fn enqueue(&self, item: impl IntoBytes, priority: u16) -> Result<()> {
        let item = item.into_bytes();
        let prefix = [&self.prefix[..], format!("{priority:05}").as_bytes()].concat();
        // Concurrent writers would choose the same sequence number. Each writer therefore also
        // updates the key `base`, on condition that it is unchanged, so that all but one must
        // retry.
        let base = [b"__", &prefix[..]].concat();
        loop {
            let last = self.client.get([&prefix[..], b"/"].concat()).last(SortTarget::Key).await?;
            let number = match last.kvs.first() {
                None => 0,
                Some(kv) => number_of(kv)? + 1,
            };
            let key = [&prefix[..], format!("/{number:016}").as_bytes()].concat();
            let unchanged = Compare::mod_revision(&base).less(last.revision() + 1);
            let txn = self.client.txn().when(unchanged).then(put(&base, "")).then(put(key, &item));
            if txn.await?.succeeded {
                return Ok(());
            }
        }
    }

    /// Takes the item at the head; waits if there is none.
    pub async fn dequeue(&self) -> Result<Bytes> {
        take_first(&self.client, &self.prefix, SortTarget::Key).await
    }
}

/// Parses the sequence number at the end of a priority queue key.
fn number_of(kv: &KeyValue) -> Result<u64> {
    let text = std::str::from_utf8(&kv.key).ok().and_then(|key| key.rsplit('/').next());
    let number = text.and_then(|text| text.parse().ok());
    number.ok_or_else(|| Error::Malformed(format!("a queue's key {:?}", kv.key)))
}

/// Takes the first item by this order; waits if there is none.
async fn take_first(client: &Client, prefix: &[u8], order: SortTarget) -> Result<Bytes> {
    loop {
        let first = client.get(prefix).first(order).await?;
        let revision = first.revision();
        if let Some(kv) = first.kvs.into_iter().next() {
            let unchanged = Compare::mod_revision(&kv.key).equal(kv.mod_revision);
            if client.txn().when(unchanged).then(delete(&kv.key)).await?.succeeded {
                return Ok(kv.value);
            }
            continue;
        }
        let mut watch = client.watch(prefix).prefix().rev(revision + 1).no_delete().await?;
        match watch.next().await.unwrap_or(Err(Error::Closed)) {
            Err(error) if error.is(EtcdError::Compacted) => {}
            other => _ = other?,
        }
    }
}
