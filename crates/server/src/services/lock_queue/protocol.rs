//! The steps of one `Lock` or `Campaign` call: entering the queue, waiting, and leaving.
//!
//! All calls with the same lease use the same key. They may run on different members, and any of
//! their writes may arrive late. One rule keeps them apart:
//!
//! **The key belongs to the call that wrote it last.** Each step of a call checks that the key still
//! has the modification revision that the call has seen last.
//!
//! - A call that finds an existing key takes the key over by writing it again.
//! - Only the owner is granted the lock. A waiter that has lost the key takes the key over again
//!   when the key is first.
//! - Only the owner deletes the key when it stops waiting, and it retries until it has an answer. A
//!   call whose write has timed out becomes the owner if that write is applied later.
//! - A call that takes over a key that is already first never deletes the key, because an earlier
//!   call may have been granted the lock.
//!
//! A key that is first stays first. So after a grant, each later owner of the key is of the last
//! kind, and the deletion of each earlier owner fails its comparison.
//!
//! A key can outlive a call that its client saw fail in three cases: the member's process ends, a
//! snapshot hides the outcome of the call's write, or the client gives up while the lock is
//! being granted. No member can tell such a key from the key of a holder.
//!
//! etcd grants an existing key without writing it, so a late deletion could remove a holder's key.
//! Beside an etcd member, a call attempts its deletion once, and never after a write that has timed out.
//! A key that stays expires with its lease.

use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::{RangeResponse, ResponseHeader, TxnRequest, TxnResponse};
use etch_api::pb::mvccpb::KeyValue;
use etch_api::{Error, Status, lock_queue};
use futures_util::future::LocalBoxFuture;
use tokio::sync::oneshot;

use super::{Failure, revision};

/// The pause before a failed deletion is retried.
const LEAVE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The store, as one call sees it. A transaction that returns an error may still be applied later.
pub trait Store {
    /// Runs a transaction that writes the call's key.
    async fn enter(&self, request: &TxnRequest) -> Result<TxnResponse, Unanswered>;

    /// Waits until the key with the create revision `created` is first or gone, and then reads the
    /// key.
    async fn wait(&self, candidate: &Candidate, created: i64) -> Result<RangeResponse, Failure>;

    /// Runs a transaction that deletes the call's key.
    async fn leave(&self, request: &TxnRequest) -> Result<TxnResponse, Status>;

    /// Whether all members take a key over before they grant it, which makes a late deletion safe.
    fn may_delete_late(&self) -> bool;
}

/// A write that has failed.
pub struct Unanswered {
    /// The error for the client.
    pub error: Failure,
    /// The response, if the write is applied after all.
    pub late: LocalBoxFuture<'static, Option<TxnResponse>>,
}

/// A lease that wants a lock or a leadership.
pub struct Candidate {
    /// The prefix of the queue.
    pub prefix: Bytes,
    /// The lease's key in the queue.
    pub key: Bytes,
    lease: i64,
}

impl Candidate {
    /// The candidate `lease` for the lock or election `name`.
    pub fn new(name: &[u8], lease: i64) -> Self {
        let prefix = lock_queue::prefix(name);
        Self { key: lock_queue::key(&prefix, lease), prefix, lease }
    }
}

/// A granted lock or leadership.
pub struct Grant {
    /// The holder's key.
    pub key: Bytes,
    /// The create revision of the key.
    pub created: i64,
    /// The header of the call's last write.
    pub written: Option<ResponseHeader>,
    /// The header of the write or read that found the key first.
    pub granted: Option<ResponseHeader>,
}

/// The result of a call. `None` means that the key was deleted while the call waited.
type Outcome = Result<Option<Grant>, Failure>;

/// Runs a call. Dropping the future cancels the call, whose key then leaves the queue.
pub async fn acquire(
    store: impl Store + 'static,
    candidate: Candidate,
    value: Option<Bytes>,
) -> Outcome {
    let (reply, outcome) = oneshot::channel();
    // A task of its own outlives a canceled call, and learns the result of a write in flight.
    tokio::task::spawn_local(
        Call { store, candidate, deletable: None, unanswered: None }.run(value, reply),
    );
    outcome.await.unwrap_or(Err(Failure::Stopped))
}

struct Call<S> {
    store: S,
    candidate: Candidate,
    /// The revision of the call's last write, if the call must delete the key unless it is granted.
    deletable: Option<i64>,
    /// The key as the call's failed write has expected it, and the late response to that write.
    unanswered: Option<(Option<KeyValue>, LocalBoxFuture<'static, Option<TxnResponse>>)>,
}

/// A successful write of the call's key.
struct Written {
    created: i64,
    is_first: bool,
    header: Option<ResponseHeader>,
}

/// The result of a conditional write.
enum Attempt {
    Written(Written),
    /// The key has changed. This is its current state, or `None` if it does not exist.
    Found(Option<KeyValue>),
}

impl<S: Store> Call<S> {
    async fn run(mut self, value: Option<Bytes>, mut reply: oneshot::Sender<Outcome>) {
        let outcome = self.queue(value, &mut reply).await;
        let is_granted = matches!(outcome, Ok(Some(_)));
        if matches!(outcome, Err(Failure::Stopped)) {
            // Delete the key before answering, because the process exits after its last answer.
            self.try_leave().await;
        }
        if reply.send(outcome).is_ok() && is_granted {
            return;
        }
        self.leave().await;
        if let Some((seen, late)) = self.unanswered.take()
            && let Some(answer) = late.await
            && self.store.may_delete_late()
        {
            self.record(seen.as_ref(), &answer);
            self.leave().await;
        }
    }

    /// Deletes the key if the call owns it, with as many attempts as that takes.
    async fn leave(&mut self) {
        while !self.try_leave().await {
            tokio::time::sleep(LEAVE_RETRY_DELAY).await;
        }
    }

    /// Enters the queue, and waits until the call owns the first key.
    async fn queue(
        &mut self,
        value: Option<Bytes>,
        reply: &mut oneshot::Sender<Outcome>,
    ) -> Outcome {
        let mut seen = None;
        let mut own = loop {
            // A canceled call may be an old call that arrived late. It must not take the key over.
            if reply.is_closed() {
                return Err(Status::from(Error::Canceled).into());
            }
            match self.write(seen.as_ref(), value.as_ref()).await? {
                Attempt::Written(written) => break written,
                Attempt::Found(key) => seen = key,
            }
        };
        while !own.is_first {
            let read = tokio::select! {
                biased;
                () = reply.closed() => return Err(Status::from(Error::Canceled).into()),
                read = self.store.wait(&self.candidate, own.created) => read?,
            };
            let Some(key) = read.kvs.first().filter(|key| key.create_revision == own.created)
            else {
                self.deletable = None;
                return Ok(None);
            };
            if key.mod_revision == revision(own.header.as_ref()) {
                return Ok(Some(self.grant(&own, read.header)));
            }
            // The value stays, because it is from a later write than this call's.
            if let Attempt::Written(written) = self.write(Some(key), None).await? {
                own = written;
            }
        }
        Ok(Some(self.grant(&own, own.header)))
    }

    /// Writes the key if it is still as `seen`. Without a `value`, the key keeps its value.
    async fn write(
        &mut self,
        seen: Option<&KeyValue>,
        value: Option<&Bytes>,
    ) -> Result<Attempt, Failure> {
        let Candidate { prefix, key, lease } = &self.candidate;
        let value = value.or(seen.map(|seen| &seen.value)).cloned().unwrap_or_default();
        let request = match seen {
            None => lock_queue::join(prefix, key, value, *lease),
            Some(seen) => lock_queue::take_over(prefix, key, seen.mod_revision, value, *lease),
        };
        match self.store.enter(&request).await {
            Ok(answer) => Ok(self.record(seen, &answer)),
            Err(Unanswered { error, late }) => {
                self.unanswered = Some((seen.cloned(), late));
                Err(error)
            }
        }
    }

    /// Handles the response to a write that has expected the key to be as `seen`.
    fn record(&mut self, seen: Option<&KeyValue>, answer: &TxnResponse) -> Attempt {
        if !answer.succeeded {
            return Attempt::Found(lock_queue::existing(answer).cloned());
        }
        let written = revision(answer.header.as_ref());
        let created = seen.map_or(written, |seen| seen.create_revision);
        let is_first =
            lock_queue::first(answer).is_some_and(|first| first.key == self.candidate.key);
        let may_be_held = is_first && seen.is_some();
        self.deletable = (!may_be_held).then_some(written);
        Attempt::Written(Written { created, is_first, header: answer.header })
    }

    fn grant(&self, own: &Written, granted: Option<ResponseHeader>) -> Grant {
        let key = self.candidate.key.clone();
        Grant { key, created: own.created, written: own.header, granted }
    }

    /// Deletes the key if the call owns it. Returns false if the deletion must be retried.
    async fn try_leave(&mut self) -> bool {
        let Some(written) = self.deletable else { return true };
        let result = self.store.leave(&lock_queue::withdraw(&self.candidate.key, written)).await;
        // After any other error, the key expires with its lease.
        if !result.is_err_and(|status| is_temporary(&status) && self.store.may_delete_late()) {
            self.deletable = None;
        }
        self.deletable.is_none()
    }
}

/// Whether a proposal that failed with `status` can succeed later on the same member.
fn is_temporary(status: &Status) -> bool {
    [
        Error::Timeout,
        Error::TimeoutDueToLeaderFail,
        Error::TimeoutDueToConnectionLost,
        Error::DeadlineExceeded,
        Error::LeaderChanged,
        Error::TooManyRequests,
        Error::AuthOldRevision,
        Error::UserEmpty,
    ]
    .into_iter()
    .any(|error| *status == error.into())
}
