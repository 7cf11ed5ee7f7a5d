//! Elections: the candidate with the oldest key under the prefix leads.

use std::collections::VecDeque;

use bytes::Bytes;
use etch_api::lock_queue;
use etch_api::pb::mvccpb::KeyValue;

use super::{Cleanup, Session, join_queue, wait_for_turn};
use crate::bytes::IntoBytes;
use crate::error::{Error, Result};
use crate::header::HasHeader;
use crate::kv::{BoxStream, Compare, Comparison, SortTarget, get, put};
use crate::pb::{self, response_op::Response};
use crate::watch::WatchStream;
use crate::{EtcdError, EventType};

/// A create revision that no key has. A missing key has the create revision zero.
const NO_REVISION: i64 = -1;

/// A leader election among the sessions that use the same name, and among the tasks of each session.
///
/// ```
/// use etch_client::concurrency::{Election, Session};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let session = Session::new(&client).ttl(10).await?;
/// let election = Election::new(&session, "elections/scheduler");
/// let mut leadership = election.campaign("host-1").await?;
/// leadership.proclaim("host-1, busy").await?;
/// leadership.resign().await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Election {
    session: Session,
    prefix: Bytes,
}

/// The leadership of an election. Dropping the value resigns in the background. Use
/// [`Leadership::resign`] to wait until the resignation is complete.
///
/// The value keeps its session alive. The leadership ends with the session's lease: await
/// [`Session::lost`], and guard writes with [`Leadership::is_leader`].
///
/// ```
/// use etch_client::concurrency::{Election, Session};
/// use etch_client::put;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let session = Session::new(&client).ttl(10).await?;
/// let mut leadership = Election::new(&session, "scheduler").campaign("host-1").await?;
/// leadership.proclaim("host-1, busy").await?;
/// // Done only as long as we lead.
/// client.txn().when(leadership.is_leader()).then(put("plan", "7")).await?;
/// leadership.resign().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping it resigns"]
pub struct Leadership {
    key: Bytes,
    created: i64,
    header: pb::ResponseHeader,
    cleanup: Cleanup,
}

impl Election {
    /// Creates a handle for the election called `name`.
    pub fn new(session: &Session, name: impl IntoBytes) -> Election {
        let prefix = lock_queue::prefix(&name.into_bytes());
        Election { session: session.clone(), prefix }
    }

    /// Campaigns with a value, and waits until elected.
    ///
    /// A session has one candidate at a time. A second call of the same session waits until the first
    /// call has failed or its [`Leadership`] has resigned, so a task that campaigns twice waits for
    /// itself. Use [`Leadership::proclaim`] to change the value.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The candidate is then withdrawn, and the next call begins at the end of the queue.
    pub async fn campaign(&self, value: impl IntoBytes) -> Result<Leadership> {
        let value = value.into_bytes();
        let key = lock_queue::key(&self.prefix, self.session.lease());
        let local = self.session.lock_locally(&key).await?;
        let election = self.clone();
        let mine = key.clone();
        let wanted = value.clone();
        let joining = async move { election.join_queue(mine, wanted).await };
        let (mut leadership, before) = join_queue(&self.session, &key, joining).await?;
        leadership.cleanup.local = Some(local);
        if before.is_some_and(|before| before != value) {
            leadership.proclaim(value).await?;
        }
        wait_for_turn(&self.session, &self.prefix, &key, leadership.created).await?;
        Ok(leadership)
    }

    /// Creates the candidate's key. If the key already exists, also returns its current value.
    async fn join_queue(&self, key: Bytes, value: Bytes) -> Result<(Leadership, Option<Bytes>)> {
        let answer = self
            .session
            .client()
            .txn()
            .when(Compare::create_revision(&key).equal(0))
            .then(put(&key, &value).lease(self.session.lease()))
            .otherwise(get(&key))
            .await?;
        let mut created = answer.revision();
        let mut before = None;
        if !answer.succeeded {
            let kv = only(&answer)?;
            created = kv.create_revision;
            before = Some(kv.value.clone());
        }
        let cleanup = Cleanup::new(&self.session, key.clone(), created);
        let header = answer.header.unwrap_or_default();
        Ok((Leadership { key, created, header, cleanup }, before))
    }

    /// Resumes a leadership that was [kept](Leadership::keep). The session must have the same lease.
    ///
    /// The result does not lead if the key is gone, or if another task of the session already leads or
    /// is a candidate with that key. Call [`Leadership::proclaim`] to find out.
    pub fn resume(&self, key: impl IntoBytes, created: i64) -> Leadership {
        let key = key.into_bytes();
        let local = self.session.local_locks().resume(&key);
        let created = if local.is_some() { created } else { NO_REVISION };
        let mut cleanup = Cleanup::new(&self.session, key.clone(), created);
        cleanup.local = local;
        Leadership { key, created, header: pb::ResponseHeader::default(), cleanup }
    }

    /// Returns the leader's key and value, or [`Error::NotLeading`] if there is no leader.
    pub async fn leader(&self) -> Result<KeyValue> {
        let client = self.session.client().seeking_leader();
        let read = client.get(&self.prefix).first(SortTarget::Create).await?;
        read.kvs.into_iter().next().ok_or(Error::NotLeading)
    }

    /// Streams the leader's key and value as they change. Intermediate states may be skipped. It is
    /// safe to cancel a wait for the next item.
    ///
    /// ```
    /// use etch_client::concurrency::{Election, Session};
    /// use futures_util::StreamExt;
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
    /// let session = Session::new(&client).ttl(10).await?;
    /// let election = Election::new(&session, "scheduler");
    /// # let _leadership = election.campaign("host-1").await?;
    /// let mut leaders = election.observe();
    /// while let Some(leader) = leaders.next().await {
    ///     println!("{:?} leads", leader?.value);
    ///     # break;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn observe(&self) -> BoxStream<Result<KeyValue>> {
        let observer =
            Observer { election: self.clone(), state: Observing::Look, ready: VecDeque::new() };
        Box::pin(futures_util::stream::try_unfold(observer, |mut observer| async {
            Ok(Some((observer.next().await?, observer)))
        }))
    }
}

/// Returns the candidate's existing key from the response to a campaign's transaction.
fn only(answer: &pb::TxnResponse) -> Result<&KeyValue> {
    match answer.responses.first().and_then(|r| r.response.as_ref()) {
        Some(Response::ResponseRange(range)) if !range.kvs.is_empty() => Ok(&range.kvs[0]),
        _ => Err(Error::Malformed("the answer to a campaign's transaction".into())),
    }
}

impl Leadership {
    /// The leader's session.
    pub fn session(&self) -> &Session {
        self.cleanup.session()
    }

    /// The leader's key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the create revision of the leader's key, which is higher for each new leader.
    pub fn revision(&self) -> i64 {
        self.created
    }

    /// The header of the last response.
    pub fn header(&self) -> &pb::ResponseHeader {
        &self.header
    }

    /// A comparison that is true while this leadership lasts.
    ///
    /// As in etcd, a transaction without any operation is answered without a quorum, so its result can
    /// be stale. To check only this comparison, add a `get` to the transaction.
    pub fn is_leader(&self) -> Comparison {
        Compare::create_revision(&self.key).equal(self.created)
    }

    /// Updates the leader's value without a new election.
    pub async fn proclaim(&mut self, value: impl IntoBytes) -> Result<()> {
        let announce = put(&self.key, value).lease(self.session().lease());
        let client = self.session().client();
        let answer = client.txn().when(self.is_leader()).then(announce).await?;
        if !answer.succeeded {
            self.cleanup.disarm();
            // The key is gone, so the session may campaign again while this value still exists.
            self.cleanup.local = None;
            return Err(Error::NotLeading);
        }
        self.header = answer.header.unwrap_or_default();
        Ok(())
    }

    /// Resigns, and waits until the leader's key is deleted.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The key is then deleted in the background.
    pub async fn resign(self) -> Result<()> {
        self.cleanup.now().await
    }

    /// Keeps leading until the session ends, but no longer keeps the session alive. Returns the key and
    /// revision for [`Election::resume`].
    pub fn keep(self) -> (Bytes, i64) {
        self.cleanup.keep();
        (self.key, self.created)
    }
}

struct Observer {
    election: Election,
    state: Observing,
    ready: VecDeque<KeyValue>,
}

enum Observing {
    /// The current leader is unknown, and must be read from the server.
    Look,
    /// No leader: waiting for the first candidate.
    Empty(WatchStream),
    /// Watching the leader's key until it is deleted.
    Leader(WatchStream),
}

impl Observer {
    async fn next(&mut self) -> Result<KeyValue> {
        loop {
            if let Some(leader) = self.ready.pop_front() {
                return Ok(leader);
            }
            let step = match &mut self.state {
                Observing::Look => self.look().await,
                Observing::Empty(watch) | Observing::Leader(watch) => {
                    let response = watch.next().await.unwrap_or(Err(Error::Closed));
                    response.map(|response| self.take(response.events))
                }
            };
            match step {
                // The events are compacted, so read the current leader.
                Err(error) if error.is(EtcdError::Compacted) => self.state = Observing::Look,
                other => other?,
            }
        }
    }

    async fn look(&mut self) -> Result<()> {
        let client = self.election.session.client().seeking_leader();
        let read = client.get(&self.election.prefix).first(SortTarget::Create).await?;
        let from = read.revision() + 1;
        self.state = match read.kvs.into_iter().next() {
            None => Observing::Empty(client.watch(&self.election.prefix).prefix().rev(from).await?),
            Some(leader) => {
                let watch = client.watch(&leader.key).rev(from).await?;
                self.ready.push_back(leader);
                Observing::Leader(watch)
            }
        };
        Ok(())
    }

    fn take(&mut self, events: Vec<crate::Event>) {
        let was_empty = matches!(self.state, Observing::Empty(_));
        for event in events {
            if event.r#type() == EventType::Delete {
                if !was_empty {
                    self.state = Observing::Look;
                    return;
                }
            } else if was_empty {
                // The first candidate has appeared. Read the prefix again to find the current
                // leader.
                self.state = Observing::Look;
                return;
            } else {
                self.ready.extend(event.kv);
            }
        }
    }
}
