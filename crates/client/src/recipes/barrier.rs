//! Barriers: a client releases a `Barrier` explicitly, and a `DoubleBarrier` opens when enough
//! clients have entered.

use bytes::Bytes;

use super::QueueKey;
use crate::bytes::IntoBytes;
use crate::client::Client;
use crate::concurrency::{Cleanup, Session};
use crate::error::{Error, EtcdError, Result};
use crate::header::HasHeader;
use crate::kv::{Compare, SortOrder, SortTarget, put};
use crate::{EventType, GetResponse};

/// A barrier that blocks its waiters from `hold` until `release`.
///
/// ```
/// use etch_client::recipes::Barrier;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let door = Barrier::new(&client, "migration");
/// door.hold().await?;
/// // Elsewhere: door.wait().await?
/// door.release().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Barrier {
    client: Client,
    key: Bytes,
}

impl Barrier {
    /// Creates a handle for the barrier called `name`.
    pub fn new(client: &Client, name: impl IntoBytes) -> Barrier {
        Barrier { client: client.seeking_leader(), key: name.into_bytes() }
    }

    /// Holds the barrier; [`Error::Locked`] if it is held already.
    ///
    /// # Cancel safety
    ///
    /// Not safe to cancel. The barrier may be held afterwards, until [`Barrier::release`].
    pub async fn hold(&self) -> Result<()> {
        let free = Compare::version(&self.key).equal(0);
        let answer = self.client.txn().when(free).then(put(&self.key, "")).await?;
        if answer.succeeded { Ok(()) } else { Err(Error::Locked) }
    }

    /// Releases the barrier.
    pub async fn release(&self) -> Result<()> {
        self.client.delete(&self.key).await.map(|_| ())
    }

    /// Waits until the barrier is not held.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The call changes nothing.
    pub async fn wait(&self) -> Result<()> {
        loop {
            let there = self.client.get(&self.key).await?;
            if there.kvs.is_empty() {
                return Ok(());
            }
            wait_for(&self.client, &self.key, there.revision() + 1, EventType::Delete).await?;
        }
    }
}

/// Waits for an event of this type, at this revision or later. Returns early if that revision is compacted.
async fn wait_for(client: &Client, key: &Bytes, from: i64, wanted: EventType) -> Result<()> {
    let mut watch = client.watch(key).rev(from).await?;
    loop {
        match watch.next().await.unwrap_or(Err(Error::Closed)) {
            Err(error) if error.is(EtcdError::Compacted) => return Ok(()),
            Err(error) => return Err(error),
            Ok(response) if response.events.iter().any(|e| e.r#type() == wanted) => return Ok(()),
            Ok(_) => {}
        }
    }
}

/// A barrier that a fixed number of participants enter and leave together. Each handle is one participant, and a
/// participant whose session is lost counts as having left.
///
/// ```
/// use etch_client::concurrency::Session;
/// use etch_client::recipes::DoubleBarrier;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// # for _ in 0..2 {
/// #     let client = client.clone();
/// #     tokio::spawn(async move {
/// #         let session = Session::new(&client).ttl(10).await?;
/// #         let mut stage = DoubleBarrier::new(&session, "stage-2", 3);
/// #         stage.enter().await?;
/// #         stage.leave().await
/// #     });
/// # }
/// let session = Session::new(&client).ttl(10).await?;
/// let mut stage = DoubleBarrier::new(&session, "stage-2", 3);
/// stage.enter().await?;
/// // All three run this part concurrently.
/// stage.leave().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct DoubleBarrier {
    session: Session,
    key: Bytes,
    count: usize,
    mine: Option<(Bytes, Cleanup)>,
}

impl DoubleBarrier {
    /// Creates a handle for the barrier called `name`, with `count` participants.
    pub fn new(session: &Session, name: impl IntoBytes, count: usize) -> DoubleBarrier {
        DoubleBarrier { session: session.clone(), key: name.into_bytes(), count, mine: None }
    }

    fn key(&self, rest: &str) -> Bytes {
        Bytes::from([&self.key[..], rest.as_bytes()].concat())
    }

    async fn waiters(&self) -> Result<GetResponse> {
        let all = self.session.client().seeking_leader().get(self.key("/waiters")).prefix();
        all.sort(SortTarget::Create, SortOrder::Ascend).await
    }

    /// Waits for all participants; [`Error::Locked`] if the barrier is full.
    ///
    /// # Cancel safety
    ///
    /// A canceled call leaves no key behind. If the barrier has opened meanwhile, the other participants
    /// continue without this participant.
    pub async fn enter(&mut self) -> Result<()> {
        let client = self.session.client().seeking_leader();
        if self.waiters().await?.kvs.len() >= self.count {
            return Err(Error::Locked);
        }
        let place = QueueKey::take(&self.session, &self.key("/waiters")).await?;
        let QueueKey { key, created, cleanup } = place;
        let waiters = self.waiters().await?;
        if let Some(last) = waiters.kvs.get(self.count.saturating_sub(1)) {
            if created > last.create_revision {
                cleanup.now().await?;
                return Err(Error::Locked);
            }
            if created == last.create_revision {
                client.put(self.key("/ready"), "").await?;
                self.mine = Some((key, cleanup));
                return Ok(());
            }
        }
        self.session.unless_lost(self.until_ready(&client, created)).await?;
        self.mine = Some((key, cleanup));
        Ok(())
    }

    async fn until_ready(&self, client: &Client, since: i64) -> Result<()> {
        let ready = self.key("/ready");
        loop {
            let there = client.get(&ready).await?;
            if there.kvs.first().is_some_and(|kv| kv.mod_revision >= since) {
                return Ok(());
            }
            wait_for(client, &ready, there.revision() + 1, EventType::Put).await?;
        }
    }

    /// Leaves the barrier, and waits until all participants have left.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The participant still leaves, and another call waits for the others again.
    pub async fn leave(&mut self) -> Result<()> {
        let client = self.session.client().seeking_leader();
        let mut mine = self.mine.take();
        loop {
            let waiters = self.waiters().await?;
            let (Some(first), Some(last)) = (waiters.kvs.first(), waiters.kvs.last()) else {
                return Ok(());
            };
            let is_first = mine.as_ref().is_some_and(|(key, _)| *key == first.key);
            if is_first && waiters.kvs.len() == 1 {
                client.delete(self.key("/ready")).await?;
            }
            // The oldest participant waits for the newest participant's key to be deleted. The
            // other participants delete their keys and wait for the oldest, which therefore leaves
            // last.
            if !is_first || waiters.kvs.len() == 1 {
                if let Some((_, cleanup)) = mine.take() {
                    cleanup.now().await?;
                }
                if is_first {
                    return Ok(());
                }
            }
            let awaited = if is_first { &last.key } else { &first.key };
            let from = waiters.revision() + 1;
            wait_for(&client, awaited, from, EventType::Delete).await?;
        }
    }
}
