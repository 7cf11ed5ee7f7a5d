//! Queues with many writers and many readers; each item is taken once.

use bytes::Bytes;
use etch_api::pb::mvccpb::KeyValue;

use super::consumer::{CloseError, Consumer, Layout};
use super::{create, new_name};
use crate::bytes::IntoBytes;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::header::HasHeader;
use crate::kv::{Compare, SortTarget, put};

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
    name: Bytes,
    consumer: Consumer,
}

impl Queue {
    /// Creates a handle for the queue called `name`.
    pub fn new(client: &Client, name: impl IntoBytes) -> Queue {
        let (client, name) = (client.seeking_leader(), name.into_bytes());
        let layout = Layout {
            order: SortTarget::Mod,
            append: |client, group, item| Box::pin(append(client, group, item)),
        };
        Queue { consumer: Consumer::new(&client, &name, layout), client, name }
    }

    /// Adds an item at the end.
    ///
    /// # Cancel safety
    ///
    /// Not safe to cancel. The item may have been added.
    pub async fn enqueue(&self, item: impl IntoBytes) -> Result<()> {
        append(&self.client, &self.name, &item.into_bytes()).await
    }

    /// Takes the item at the head; waits if there is none.
    ///
    /// An item can be lost if the call [may have happened](Error::may_have_happened), or if the process
    /// ends. For work that must survive a crash, leave each job in its key, and lock the job instead.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. If the call has already taken an item, the next call on this handle returns that
    /// item. After 1 s, or when the handle is dropped, the item goes back to the end of the queue in the
    /// background. Call [`Queue::close`] before you close the client or end the program.
    ///
    /// If the item cannot go back, the handle keeps it for the next call. A write that fails, for
    /// example because its member dies, is repeated. If it was applied all the same, the item is
    /// delivered more than once.
    pub async fn dequeue(&self) -> Result<Bytes> {
        self.consumer.take().await
    }

    /// Drops the handle, and waits until the item of a canceled [`Queue::dequeue`] is back in the queue.
    /// If the item cannot go back, the error contains it.
    ///
    /// # Cancel safety
    ///
    /// The item goes back in the background if the call is canceled. If that fails, the item is lost.
    pub async fn close(self) -> Result<(), CloseError> {
        self.consumer.close().await
    }
}

/// Adds an item at the end of the [`Queue`] called `name`.
async fn append(client: &Client, name: &[u8], item: &Bytes) -> Result<()> {
    while create(client, &new_name(name), item, 0).await?.is_none() {}
    Ok(())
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
    name: Bytes,
    consumer: Consumer,
}

impl PriorityQueue {
    /// Creates a handle for the queue called `name`.
    pub fn new(client: &Client, name: impl IntoBytes) -> PriorityQueue {
        let (client, name) = (client.seeking_leader(), name.into_bytes());
        let layout = Layout {
            order: SortTarget::Key,
            append: |client, group, item| Box::pin(append_numbered(client, group, item)),
        };
        PriorityQueue { consumer: Consumer::new(&client, &name, layout), client, name }
    }

    /// Adds an item.
    ///
    /// # Cancel safety
    ///
    /// Not safe to cancel. The item may have been added.
    pub async fn enqueue(&self, item: impl IntoBytes, priority: u16) -> Result<()> {
        let group = [&self.name[..], format!("/{priority:05}").as_bytes()].concat();
        append_numbered(&self.client, &group, &item.into_bytes()).await
    }

    /// Takes the item at the head; waits if there is none. An item can be lost in the same cases as with
    /// [`Queue::dequeue`].
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel, like [`Queue::dequeue`]. An item that goes back keeps its priority. Call
    /// [`PriorityQueue::close`] before you close the client or end the program.
    ///
    /// Like [`PriorityQueue::enqueue`], putting an item back needs the permission to read and write the
    /// prefix `__NAME/`, where `NAME` is the queue's name.
    pub async fn dequeue(&self) -> Result<Bytes> {
        self.consumer.take().await
    }

    /// Drops the handle, and waits until the item of a canceled [`PriorityQueue::dequeue`] is back in
    /// the queue. If the item cannot go back, the error contains it.
    ///
    /// # Cancel safety
    ///
    /// The item goes back in the background if the call is canceled. If that fails, the item is lost.
    pub async fn close(self) -> Result<(), CloseError> {
        self.consumer.close().await
    }
}

/// Adds an item after the other items of its priority, whose keys are below `group`.
async fn append_numbered(client: &Client, group: &[u8], item: &Bytes) -> Result<()> {
    // Concurrent writers would choose the same sequence number. Each writer therefore also updates
    // the key `base`, on condition that it is unchanged, so that all but one must retry.
    let base = [b"__", group].concat();
    loop {
        let last = client.get([group, b"/"].concat()).last(SortTarget::Key).await?;
        let number = match last.kvs.first() {
            None => 0,
            Some(kv) => number_of(kv)? + 1,
        };
        let key = [group, format!("/{number:016}").as_bytes()].concat();
        let unchanged = Compare::mod_revision(&base).less(last.revision() + 1);
        let txn = client.txn().when(unchanged).then(put(&base, "")).then(put(key, item));
        if txn.await?.succeeded {
            return Ok(());
        }
    }
}

/// Parses the sequence number at the end of a priority queue key.
fn number_of(kv: &KeyValue) -> Result<u64> {
    let text = std::str::from_utf8(&kv.key).ok().and_then(|key| key.rsplit('/').next());
    let number = text.and_then(|text| text.parse().ok());
    number.ok_or_else(|| Error::Malformed(format!("a queue's key {:?}", kv.key)))
}
