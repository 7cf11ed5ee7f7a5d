//! Takes the items of a queue, so that a canceled call loses none.
//!
//! An item is taken by deleting its key, and the caller may cancel while that request is on its way. So
//! a task sends the request, and holds the item for the next call. If no call comes, the task puts the
//! item back. If that fails, the task keeps the item, and tries again when the handle is dropped.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::mvccpb::KeyValue;
use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinHandle;
use tracing::Instrument;

use crate::client::Client;
use crate::error::{Error, EtcdError, Result};
use crate::header::HasHeader;
use crate::kv::{Compare, SortTarget, delete};

/// How long the item of a canceled call waits for the next call. Other consumers cannot see the item
/// meanwhile, and a crash would lose it.
const HOLD_TIME: Duration = Duration::from_secs(1);
/// The number of attempts to put an item back, and the pause between them.
const PUT_BACK_ATTEMPTS: u32 = 30;
const PUT_BACK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of failed attempts that may have happened, after which a put-back ends. A duplicate is
/// better than a lost item, but each such attempt can add a copy.
const UNCERTAIN_ATTEMPTS: u32 = 3;

/// How a kind of queue stores its items. Each key consists of a *group*, a slash and a number.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    /// The order in which items are taken.
    pub order: SortTarget,
    pub append: Append,
}

/// A function that adds an item at the end of a group.
type Append = for<'a> fn(&'a Client, &'a [u8], &'a Bytes) -> BoxFuture<'a, Result<()>>;

/// The failure of [`Queue::close`](super::Queue::close) or
/// [`PriorityQueue::close`](super::PriorityQueue::close), with the item that could not go back.
///
/// Process the item, or store it elsewhere. If the result of a request is unknown, the item may
/// also be in the queue. Converting this error to an [`Error`] drops the item.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot put back the item of a canceled dequeue: {error}")]
#[non_exhaustive]
pub struct CloseError {
    /// The item of the canceled `dequeue`.
    pub item: Bytes,
    /// The error of the last request.
    pub error: Error,
}

impl From<CloseError> for Error {
    fn from(failure: CloseError) -> Error {
        failure.error
    }
}

/// The reading end of a queue's handle.
pub(super) struct Consumer {
    client: Client,
    prefix: Bytes,
    layout: Layout,
    /// The claim whose result no call has returned yet. Concurrent calls take turns at this lock, so
    /// that a waiting call gets the item of a canceled call.
    claim: Mutex<Option<Claim>>,
}

debug_fields!(Consumer { prefix });

impl Consumer {
    /// Creates a consumer of the queue called `name`.
    pub fn new(client: &Client, name: &[u8], layout: Layout) -> Consumer {
        let prefix = [name, b"/"].concat().into();
        Consumer { client: client.clone(), prefix, layout, claim: Mutex::default() }
    }

    /// Takes the first item; waits if there is none. Cancel-safe.
    pub async fn take(&self) -> Result<Bytes> {
        let mut claim = self.claim.lock().await;
        loop {
            if let Some(running) = &mut *claim {
                let result = running.result().await;
                *claim = None;
                if let Some(item) = result? {
                    return Ok(item);
                }
            }
            *claim = Some(Claim::start(&self.client, self.layout, self.first().await?).await);
        }
    }

    /// Waits until the item of a canceled call is back in the queue.
    pub async fn close(self) -> Result<(), CloseError> {
        let Some(claim) = self.claim.into_inner() else { return Ok(()) };
        let Claim { item: held, value: item, is_wanted, task } = claim;
        drop(is_wanted);
        let Err(error) = task.await.unwrap_or(Err(Error::Closed)) else { return Ok(()) };
        let is_taken = held.lock().await.is_some();
        // Otherwise the deletion has failed, and the item has never left the queue.
        if is_taken || error.may_have_happened() || error == Error::Closed {
            return Err(CloseError { item, error });
        }
        Ok(())
    }

    /// Reads the first item; waits if there is none.
    async fn first(&self) -> Result<KeyValue> {
        loop {
            let first = self.client.get(&self.prefix).first(self.layout.order).await?;
            let from = first.revision() + 1;
            if let Some(kv) = first.kvs.into_iter().next() {
                return Ok(kv);
            }
            let mut watch = self.client.watch(&self.prefix).prefix().rev(from).no_delete().await?;
            match watch.next().await.unwrap_or(Err(Error::Closed)) {
                Err(error) if error.is(EtcdError::Compacted) => {}
                other => _ = other?,
            }
        }
    }
}

/// An item that is out of the queue. The claim's task holds the lock while it deletes the item's key or
/// writes a new key, so that a call waits for the outcome.
type HeldItem = Arc<Mutex<Option<Bytes>>>;

/// An attempt to take one item. Dropping the claim puts the item back, unless a call has returned it.
struct Claim {
    item: HeldItem,
    /// The value of the claimed key, whether or not the key was deleted.
    value: Bytes,
    /// Closed when the claim is dropped. No value is ever sent.
    is_wanted: oneshot::Sender<()>,
    task: JoinHandle<Result<()>>,
}

impl Claim {
    async fn start(client: &Client, layout: Layout, kv: KeyValue) -> Claim {
        let item = HeldItem::default();
        let value = kv.value.clone();
        let mut deleting = item.clone().lock_owned().await;
        let (is_wanted, mut unwanted) = oneshot::channel::<()>();
        let runtime = &client.core.runtime;
        let (client, held) = (client.clone(), item.clone());
        let work = async move {
            let unchanged = Compare::mod_revision(&kv.key).equal(kv.mod_revision);
            if !client.txn().when(unchanged).then(delete(&kv.key)).await?.succeeded {
                return Ok(());
            }
            *deleting = Some(kv.value);
            drop(deleting);
            if tokio::time::timeout(HOLD_TIME, &mut unwanted).await.is_err() {
                let Err(error) = put_back(&client, layout, &kv.key, &held).await else {
                    return Ok(());
                };
                tracing::warn!(key = ?kv.key, %error, "cannot put back the item of a canceled dequeue");
                let _ = unwanted.await;
            }
            put_back(&client, layout, &kv.key, &held).await.inspect_err(|error| {
                tracing::warn!(key = ?kv.key, %error, "gave up putting back the item of a canceled dequeue");
            })
        };
        Claim { item, value, is_wanted, task: runtime.spawn(work.in_current_span()) }
    }

    /// Returns the item, or `None` if another consumer was faster or the item is back in the queue.
    /// Cancel-safe.
    async fn result(&mut self) -> Result<Option<Bytes>> {
        if let Some(item) = self.item.lock().await.take() {
            return Ok(Some(item));
        }
        // The task is canceled only when the runtime ends.
        (&mut self.task).await.unwrap_or(Err(Error::Closed)).map(|()| None)
    }
}

/// Adds the item that had the key `key` to the queue again, unless a call takes the item first. After a
/// failure, the item is still in `held`.
///
/// The item gets a new key, because a priority queue may have given the old key to another item.
async fn put_back(client: &Client, layout: Layout, key: &[u8], held: &HeldItem) -> Result<()> {
    let group = &key[..key.iter().rposition(|byte| *byte == b'/').unwrap_or(key.len())];
    let attempt = || async move {
        let mut held = held.lock().await;
        if let Some(item) = &*held {
            (layout.append)(client, group, item).await?;
        }
        *held = None;
        Ok::<(), Error>(())
    };
    let mut uncertain = 0;
    for _ in 1..PUT_BACK_ATTEMPTS {
        match attempt().await {
            // The write has gone to another cluster.
            Err(Error::ClusterMismatch { .. }) => {}
            Err(error) if error.may_have_happened() && uncertain + 1 < UNCERTAIN_ATTEMPTS => {
                uncertain += 1;
            }
            Err(error) if !error.may_have_happened() && error != Error::Closed => {}
            done => return done,
        }
        tokio::time::sleep(PUT_BACK_RETRY_DELAY).await;
    }
    attempt().await
}
