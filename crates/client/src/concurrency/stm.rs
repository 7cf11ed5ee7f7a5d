//! Software transactional memory (STM): a function that reads and writes keys is retried until it commits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use etch_api::pb::mvccpb::KeyValue;

use crate::bytes::IntoBytes;
use crate::client::Client;
use crate::error::{Error, EtcdError, Result};
use crate::header::HasHeader;
use crate::kv::{Compare, Comparison, Get, Op, delete, get, put};
use crate::pb::{self, response_op::Response};

/// The isolation level of an STM transaction.
///
/// ```
/// use etch_client::concurrency::Isolation;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let stm = client.stm().isolation(Isolation::RepeatableReads);
/// let (value, _) = stm.run(|tx| async move { tx.get("a").await }).await?;
/// # let _ = value;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Isolation {
    /// All reads see the same revision. The transaction commits only if no key that it reads or
    /// writes has changed since that revision.
    #[default]
    SerializableSnapshot,
    /// All reads see the same revision. The transaction commits only if no key that it has read has
    /// changed since that revision.
    Serializable,
    /// Reading a key twice returns the same value. The transaction commits only if no key that it
    /// has read has changed since the read.
    RepeatableReads,
    /// Reads return committed values. The transaction commits even if those values have changed.
    ReadCommitted,
}

/// The options of an STM transaction.
///
/// ```
/// use etch_client::Error;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// client.put("accounts/a", "100").await?;
/// let (left, _) = client
///     .stm()
///     .run(|tx| async move {
///         let from = tx.get("accounts/a").await?;
///         let balance: i64 = std::str::from_utf8(&from).ok().and_then(|b| b.parse().ok()).unwrap_or(0);
///         if balance < 10 {
///             return Err(Error::Invalid("not enough".into()));
///         }
///         tx.put("accounts/a", (balance - 10).to_string());
///         tx.put("accounts/b", "10");
///         Ok(balance - 10)
///     })
///     .await?;
/// assert_eq!(left, 90);
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens until it is run"]
pub struct StmBuilder {
    client: Client,
    isolation: Isolation,
    prefetch: Vec<Bytes>,
    attempts: u32,
}

impl StmBuilder {
    /// Sets the isolation level.
    pub fn isolation(mut self, isolation: Isolation) -> StmBuilder {
        self.isolation = isolation;
        self
    }

    /// Reads these keys in one request, before the function that is passed to `run` starts.
    pub fn prefetch<K: IntoBytes>(mut self, keys: impl IntoIterator<Item = K>) -> StmBuilder {
        self.prefetch.extend(keys.into_iter().map(IntoBytes::into_bytes));
        self
    }

    /// Limits the number of attempts. The transaction fails with [`Error::OutOfOrder`] if that many
    /// attempts have ended in a conflict or read a compacted revision.
    pub fn attempts(mut self, attempts: u32) -> StmBuilder {
        self.attempts = attempts.max(1);
        self
    }

    /// Runs the function until its transaction commits. Returns the function's result and the commit's response.
    ///
    /// If the function fails, nothing is written. A failed commit is not retried, since it [may have
    /// happened](Error::may_have_happened).
    ///
    /// # Cancel safety
    ///
    /// A canceled call writes either everything or nothing, and the caller does not learn which.
    pub async fn run<T, F, R>(self, mut apply: F) -> Result<(T, pb::TxnResponse)>
    where
        F: FnMut(Stm) -> R,
        R: Future<Output = Result<T>>,
    {
        let mut known = BTreeMap::new();
        for _ in 0..self.attempts {
            let tx = Stm {
                client: self.client.clone(),
                isolation: self.isolation,
                state: Arc::new(Mutex::new(State { known, ..State::default() })),
            };
            known = BTreeMap::new();
            let applied = match tx.fetch(&self.prefetch).await {
                Ok(()) => apply(tx.clone()).await,
                Err(error) => Err(error),
            };
            let value = match applied {
                Ok(value) => value,
                // The revision of the reads was compacted: retry at a newer one.
                Err(error) if error.is(EtcdError::Compacted) && tx.lock().base > 0 => continue,
                Err(error) => return Err(error),
            };
            match tx.commit().await? {
                Ok(answer) => return Ok((value, answer)),
                Err(read) => known = read,
            }
        }
        Err(Error::OutOfOrder)
    }
}

impl Client {
    /// Begins a transaction of software transactional memory (STM).
    pub fn stm(&self) -> StmBuilder {
        StmBuilder {
            client: self.clone(),
            isolation: Isolation::default(),
            prefetch: Vec::new(),
            attempts: u32::MAX,
        }
    }
}

/// The result of reading one key in an STM transaction.
#[derive(Clone)]
struct Read {
    /// The store's revision in the header of the read's response.
    at: i64,
    kv: Option<KeyValue>,
}

/// A running STM transaction. Clones share its reads and writes.
#[derive(Clone)]
pub struct Stm {
    client: Client,
    isolation: Isolation,
    state: Arc<Mutex<State>>,
}

debug_fields!(Stm { isolation });

#[derive(Default)]
struct State {
    reads: BTreeMap<Bytes, Read>,
    /// The values that the previous, conflicting commit has returned, all at one revision. The
    /// retry uses these values instead of reading the keys again.
    known: BTreeMap<Bytes, Read>,
    writes: BTreeMap<Bytes, Option<(Bytes, i64)>>,
    /// The revision at which all keys are read. Zero before the first read, and for isolation
    /// levels that do not read at a fixed revision.
    base: i64,
}

impl Stm {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A key's value; empty if there is no such key.
    pub async fn get(&self, key: impl IntoBytes) -> Result<Bytes> {
        let key = key.into_bytes();
        let written = self.lock().writes.get(&key).cloned();
        match written {
            Some(write) => Ok(write.map(|(value, _)| value).unwrap_or_default()),
            None => Ok(self.stored(key).await?.map(|kv| kv.value).unwrap_or_default()),
        }
    }

    /// Returns the key as the server stores it, ignoring this transaction's pending writes.
    pub async fn stored(&self, key: impl IntoBytes) -> Result<Option<KeyValue>> {
        let key = key.into_bytes();
        self.fetch(std::slice::from_ref(&key)).await?;
        Ok(self.lock().reads.get(&key).and_then(|read| read.kv.clone()))
    }

    /// The revision at which the key was last written; zero if there is no such key.
    pub async fn rev(&self, key: impl IntoBytes) -> Result<i64> {
        Ok(self.stored(key).await?.map_or(0, |kv| kv.mod_revision))
    }

    /// Writes a key at the commit.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) {
        self.put_with_lease(key, value, 0);
    }

    /// Writes a key with a lease at the commit.
    pub fn put_with_lease(&self, key: impl IntoBytes, value: impl IntoBytes, lease: i64) {
        self.lock().writes.insert(key.into_bytes(), Some((value.into_bytes(), lease)));
    }

    /// Deletes a key at the commit.
    pub fn delete(&self, key: impl IntoBytes) {
        self.lock().writes.insert(key.into_bytes(), None);
    }

    fn one_revision(&self) -> bool {
        matches!(self.isolation, Isolation::SerializableSnapshot | Isolation::Serializable)
    }

    /// Reads the keys that were not read yet, in one request.
    async fn fetch(&self, keys: &[Bytes]) -> Result<()> {
        while !self.try_fetch(keys).await? {}
        Ok(())
    }

    /// Returns false if a concurrent read has meanwhile chosen another revision for the transaction.
    async fn try_fetch(&self, keys: &[Bytes]) -> Result<bool> {
        let mut wanted = Vec::new();
        let base = {
            let mut state = self.lock();
            for key in keys {
                if state.reads.contains_key(key) {
                    continue;
                }
                let known = state.known.remove(key);
                // Reuse a value from the previous, conflicting commit only if it was read at this
                // attempt's revision.
                match known.filter(|read| state.base == 0 || read.at == state.base) {
                    Some(read) => state.note(key.clone(), read, self.one_revision()),
                    None => wanted.push(key.clone()),
                }
            }
            state.base
        };
        if wanted.is_empty() {
            return Ok(true);
        }
        let asked = self.ask(&wanted, base, true).await;
        let answer = match asked {
            // The member has not applied revision `base` yet. Retry with a linearizable read.
            Err(error) if error.is(EtcdError::FutureRev) => self.ask(&wanted, base, false).await?,
            other => other?,
        };
        let mut state = self.lock();
        if state.base != base && state.base != answer.revision() {
            return Ok(false);
        }
        for (key, read) in wanted.into_iter().zip(reads(&answer)) {
            state.note(key, read?, self.one_revision());
        }
        Ok(true)
    }

    async fn ask(&self, keys: &[Bytes], base: i64, local: bool) -> Result<pb::TxnResponse> {
        // The first read chooses the revision for the whole transaction, so it must be
        // linearizable. Later reads, and reads without a fixed revision, may be serializable.
        let local = local && (base > 0 || !self.one_revision());
        let read = |key: &Bytes| -> Get {
            let read = get(key).rev(base);
            if local { read.serializable() } else { read }
        };
        self.client.txn().then_all(keys.iter().map(read)).await
    }

    /// Commits the transaction. After a conflict, the inner `Err` has the current values of the
    /// keys that were read, if the isolation level reads at a fixed revision.
    async fn commit(self) -> Result<Result<pb::TxnResponse, BTreeMap<Bytes, Read>>> {
        let (txn, keys) = {
            let state = self.lock();
            let writes = state.writes.iter().map(|(key, write)| -> Op {
                match write {
                    Some((value, lease)) => put(key, value).lease(*lease).into(),
                    None => delete(key).into(),
                }
            });
            let again = self.one_revision();
            let keys: Vec<Bytes> = state.reads.keys().filter(|_| again).cloned().collect();
            let txn = self.client.txn().when_all(state.conflicts(self.isolation)).then_all(writes);
            (txn.otherwise_all(keys.iter().map(get)), keys)
        };
        let answer = txn.await?;
        if answer.succeeded {
            return Ok(Ok(answer));
        }
        let read = keys.into_iter().zip(reads(&answer));
        read.map(|(key, read)| Ok((key, read?))).collect::<Result<_>>().map(Err)
    }
}

impl State {
    fn note(&mut self, key: Bytes, read: Read, one_revision: bool) {
        if self.base == 0 && one_revision {
            self.base = read.at;
        }
        // Of concurrent reads of one key, the first counts.
        self.reads.entry(key).or_insert(read);
    }

    /// The comparisons that guard the commit.
    fn conflicts(&self, isolation: Isolation) -> Vec<Comparison> {
        let mut out = Vec::new();
        if isolation == Isolation::ReadCommitted {
            return out;
        }
        for (key, read) in &self.reads {
            let revision = read.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            out.push(Compare::mod_revision(key).equal(revision));
        }
        if isolation == Isolation::SerializableSnapshot && self.base > 0 {
            let unread = self.writes.keys().filter(|key| !self.reads.contains_key(*key));
            out.extend(unread.map(|key| Compare::mod_revision(key).less(self.base + 1)));
        }
        out
    }
}

/// The results of a transaction's reads.
fn reads(answer: &pb::TxnResponse) -> impl Iterator<Item = Result<Read>> + '_ {
    let at = answer.revision();
    answer.responses.iter().map(move |op| match &op.response {
        Some(Response::ResponseRange(range)) => Ok(Read { at, kv: range.kvs.first().cloned() }),
        _ => Err(Error::Malformed("the answer to a transaction's read".into())),
    })
}
