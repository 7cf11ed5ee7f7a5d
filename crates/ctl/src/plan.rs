//! The planned changes of `import` and `etch archive put-back`, and the transactions that write
//! them. Each change is guarded by the revision that the plan has seen, so it never replaces a
//! change that another client has made meanwhile.

use std::collections::VecDeque;

use bytes::Bytes;
use etch_client::pb::response_op::Response;
use etch_client::{Client, Compare, Error, EtcdError, KeyValue, Op, delete, get, put};
use tokio::task::JoinHandle;

use crate::connect::Ctl;

/// The maximum number of keys in a batch, which is etcd's default limit on operations.
const TXN_OPS: usize = 128;
/// The size limit of a batch, in bytes. It is just below etcd's default request limit.
pub(crate) const TXN_BYTES: usize = 1_560_000;
/// The maximum number of batches that wait for their responses.
const IN_FLIGHT: usize = 32;

/// A request in flight.
type Task<T> = JoinHandle<Result<T, Error>>;

/// A planned change of one key.
#[derive(Clone)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
    /// The lease for the new value, or 0.
    pub lease: i64,
    /// The key's `mod_revision` in the cluster, or 0 if the key is missing.
    pub seen: i64,
}

/// The result of trying to write one change.
#[derive(Clone, PartialEq)]
pub enum Outcome {
    /// The key is as planned.
    Done,
    /// Another client has changed the key, which is left alone.
    Changed,
    /// The cluster has refused this key, but may accept other keys.
    Refused(Error),
}

impl Change {
    /// Returns `+` for a creation, `~` for a replacement and `-` for a deletion.
    pub fn sign(&self) -> char {
        match (&self.value, self.seen) {
            (None, _) => '-',
            (Some(_), 0) => '+',
            (Some(_), _) => '~',
        }
    }

    /// Returns the outcome for a key that was modified after planning, and now has the value `found`.
    pub fn outcome(&self, found: Option<&[u8]>) -> Outcome {
        if found == self.value.as_deref() { Outcome::Done } else { Outcome::Changed }
    }

    /// Returns an upper bound of the bytes that the change takes in a transaction.
    pub(crate) fn size(&self) -> usize {
        2 * self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + 64
    }

    fn op(&self) -> Op {
        match &self.value {
            Some(value) => put(self.key.clone(), value.clone()).lease(self.lease).into(),
            None => delete(self.key.clone()).into(),
        }
    }
}

/// Reads the keys of `batch` at one revision, which it returns too.
pub(crate) async fn read(
    client: Client,
    batch: Vec<Change>,
) -> Result<(i64, Vec<Option<KeyValue>>), Error> {
    let reads: Vec<_> = batch.iter().map(|change| get(change.key.clone())).collect();
    let answer = client.txn().then_all(reads).await?;
    let found = answer.responses.into_iter().map(|op| match op.response {
        Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
        _ => None,
    });
    Ok((answer.header.unwrap_or_default().revision, found.collect()))
}

/// Writes `batch` in one transaction. If a key has changed meanwhile, nothing is written, and the
/// keys that have not changed have no outcome.
pub(crate) async fn write(
    client: Client,
    batch: Vec<Change>,
) -> Result<Vec<Option<Outcome>>, Error> {
    let guard = |change: &Change| Compare::mod_revision(change.key.clone()).equal(change.seen);
    let txn =
        || client.txn().when_all(batch.iter().map(guard)).then_all(batch.iter().map(Change::op));
    let answer = match txn().await {
        // The comparisons make it safe to send the transaction again, as after an election.
        Err(error) if error.may_have_happened() => txn().await.or(Err(error)),
        answer => answer,
    };
    if answer?.succeeded {
        return Ok(vec![Some(Outcome::Done); batch.len()]);
    }
    let (_, found) = read(client.clone(), batch.clone()).await?;
    let outcomes = batch.iter().zip(found).map(|(change, kv)| {
        let has_changed = kv.as_ref().map_or(0, |kv| kv.mod_revision) != change.seen;
        has_changed.then(|| change.outcome(kv.as_ref().map(|kv| &kv.value[..])))
    });
    Ok(outcomes.collect())
}

/// Returns `true` if a request was refused for its size or its number of operations.
pub(crate) fn is_too_large(error: &Error) -> bool {
    error.is(EtcdError::TooManyOps) || error.reports(EtcdError::RequestTooLarge)
}

/// Returns `true` if the error means that nothing was written, and that other keys may succeed.
fn depends_on_keys(error: &Error) -> bool {
    is_too_large(error)
        || matches!(error.etcd(), Some(EtcdError::PermissionDenied | EtcdError::LeaseNotFound))
}

/// Sends changes in batches, and keeps several batches in flight. A batch that the cluster refuses
/// because of a single key or a lower limit is split in half, and sent again.
pub(crate) struct Pipeline<'c, T> {
    ctl: &'c Ctl,
    call: fn(Client, Vec<Change>) -> Task<T>,
    waiting: VecDeque<Change>,
    waiting_bytes: usize,
    /// The batches to send again. The last is sent first.
    retries: Vec<Vec<Change>>,
    sent: VecDeque<(Vec<Change>, Task<T>)>,
    sent_bytes: usize,
    is_stopped: bool,
}

fn size(batch: &[Change]) -> usize {
    batch.iter().map(Change::size).sum()
}

impl<'c, T> Pipeline<'c, T> {
    /// Creates a pipeline. `call` spawns the request for one batch.
    pub fn new(ctl: &'c Ctl, call: fn(Client, Vec<Change>) -> Task<T>) -> Self {
        let (waiting, retries, sent) = Default::default();
        Self {
            ctl,
            call,
            waiting,
            waiting_bytes: 0,
            retries,
            sent,
            sent_bytes: 0,
            is_stopped: false,
        }
    }

    /// Queues a change. Only [`Self::next`] sends requests.
    pub fn add(&mut self, change: Change) {
        self.waiting_bytes += change.size();
        self.waiting.push_back(change);
    }

    /// Returns `true` if the queued changes are too large for one transaction.
    pub fn is_full(&self) -> bool {
        !self.is_stopped && self.waiting_bytes > TXN_BYTES
    }

    fn next_batch(&mut self) -> Option<Vec<Change>> {
        if let Some(batch) = self.retries.pop() {
            return Some(batch);
        }
        let mut bytes = 0;
        let fitting = self.waiting.iter().take(TXN_OPS).take_while(|change| {
            bytes += change.size();
            bytes <= TXN_BYTES
        });
        let count = fitting.count().max(1).min(self.waiting.len());
        let batch: Vec<_> = self.waiting.drain(..count).collect();
        self.waiting_bytes -= size(&batch);
        (count > 0).then_some(batch)
    }

    /// Returns the next batch with its response, or `None` if no batch is left.
    pub fn next(&mut self) -> Option<(Vec<Change>, Result<T, Error>)> {
        loop {
            // The bytes are limited too, because on a narrow link each request would otherwise use
            // up its timeout behind the others.
            while !self.is_stopped
                && self.sent.len() < IN_FLIGHT
                && self.sent_bytes < TXN_BYTES / 2
                && let Some(batch) = self.next_batch()
            {
                let client = self.ctl.client.with_timeout(self.ctl.limit());
                self.sent_bytes += size(&batch);
                self.ctl.run(async {
                    self.sent.push_back((batch.clone(), (self.call)(client, batch)));
                });
            }
            let (batch, task) = self.sent.pop_front()?;
            self.sent_bytes -= size(&batch);
            match self.ctl.run(task).expect("the task does not panic") {
                Err(error) if batch.len() > 1 && depends_on_keys(&error) => {
                    self.retries.extend(batch.chunks(batch.len().div_ceil(2)).rev().map(Vec::from));
                }
                response => return Some((batch, response)),
            }
        }
    }
}

/// Writes changes. As an iterator, it sends the queued changes, and yields the outcomes of each
/// batch.
pub struct Writer<'c> {
    pipeline: Pipeline<'c, Vec<Option<Outcome>>>,
    /// The error that has stopped the writer, with the first key of its batch.
    pub error: Option<(Bytes, Error)>,
}

impl<'c> Writer<'c> {
    /// Creates a writer without changes.
    pub fn new(ctl: &'c Ctl) -> Self {
        let pipeline = Pipeline::new(ctl, |client, batch| tokio::spawn(write(client, batch)));
        Self { pipeline, error: None }
    }

    /// Queues a change.
    pub fn add(&mut self, change: Change) {
        self.pipeline.add(change);
    }

    /// Sends no further request. The batches in flight still yield their outcomes.
    pub fn stop(&mut self) {
        self.pipeline.is_stopped = true;
    }

    /// Returns `true` if the queued changes are too large for one transaction.
    pub(crate) fn is_full(&self) -> bool {
        self.pipeline.is_full()
    }
}

impl Iterator for Writer<'_> {
    type Item = Vec<(Change, Outcome)>;

    fn next(&mut self) -> Option<Self::Item> {
        let (batch, response) = self.pipeline.next()?;
        let outcomes = match response {
            Ok(outcomes) => outcomes,
            Err(error) if depends_on_keys(&error) => vec![Some(Outcome::Refused(error))],
            Err(error) => {
                self.error.get_or_insert((batch[0].key.clone(), error));
                self.stop();
                return Some(Vec::new());
            }
        };
        let (mut known, mut again) = (Vec::new(), Vec::new());
        for (change, outcome) in batch.into_iter().zip(outcomes) {
            match outcome {
                Some(outcome) => known.push((change, outcome)),
                None => again.push(change),
            }
        }
        self.pipeline.retries.extend((!again.is_empty()).then_some(again));
        Some(known)
    }
}
