//! Creates and deletes a session's key in the wait queue of a lock or an election. A request that was
//! sent runs to completion even if the caller cancels.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::watch;
use tracing::Instrument;

use super::Session;
use super::local::LocalGuard;
use crate::call::CALLER;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::kv::{Compare, delete, get};
use crate::pb::response_op::Response;

/// The timeout for deleting a key in the background.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of attempts to delete a key in the background. A key that stays holds the lock for as
/// long as its session lasts.
const CLEANUP_ATTEMPTS: u32 = 30;
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the request that creates a session's key in a wait queue. If the future is dropped, a
/// request that was already sent completes in the background and its result is dropped. Dropping a
/// `T` must therefore delete the key.
///
/// No other task of the session may use `key`: the caller holds its local lock, or the key is unique.
pub(crate) async fn join_queue<T: Send + 'static>(
    session: &Session,
    key: &Bytes,
    request: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    session.unless_lost(session.changes().until_idle(key).map(Ok)).await?;
    let turn = session.changes().begin(key);
    let deletion = Deletion::new(session, key.clone(), None);
    if let Some(created) = session.changes().unconfirmed_delete(key) {
        // The request would reuse a key that the earlier deletion can still remove.
        Deletion { created: Some(created), ..deletion.clone() }.attempt().await?;
    }
    // If the response is lost, the key may exist with an unknown create revision.
    let mut cleanup = Cleanup { session: session.clone(), deletion, armed: false, local: None };
    let caller = Arc::new(());
    let request = CALLER.scope(Arc::downgrade(&caller), request);
    let joining = async move {
        let result = request.await;
        cleanup.armed = result.as_ref().is_err_and(Error::may_have_happened);
        drop(cleanup);
        // If the caller has canceled, `result` is dropped before `turn`. The key's deletion thus
        // begins before another call can join the queue with the same key.
        (result, turn)
    };
    // The task is canceled only when the runtime ends.
    let joined = session.client().core.runtime.spawn(joining.in_current_span()).await;
    joined.map_or(Err(Error::Closed), |(result, _turn)| result)
}

/// Tracks the running requests for each wait queue key of a session. They can outlast the task that
/// has started them, and the session's next attempt at the same lock uses the same key.
#[derive(Clone, Default)]
pub(super) struct KeyChanges(Arc<watch::Sender<HashMap<Bytes, KeyUse>>>);

#[derive(Default, PartialEq)]
struct KeyUse {
    /// The number of running requests that create or delete the key.
    requests: usize,
    /// The create revision in a deletion that has had no response, and so may still be applied.
    unconfirmed_delete: Option<i64>,
}

/// A guard that marks a request for a key as running, until the guard is dropped.
struct KeyChange(KeyChanges, Bytes);

impl KeyChanges {
    fn update(&self, key: &Bytes, change: impl FnOnce(&mut KeyUse)) {
        self.0.send_modify(|keys| {
            let used = keys.entry(key.clone()).or_default();
            change(used);
            if *used == KeyUse::default() {
                keys.remove(key);
            }
        });
    }

    /// Waits until no request for the key is running.
    async fn until_idle(&self, key: &Bytes) {
        let is_idle = |used: &KeyUse| used.requests == 0;
        // The wait cannot fail, because `self` owns the channel's sender.
        let _ = self.0.subscribe().wait_for(|keys| keys.get(key).is_none_or(is_idle)).await;
    }

    fn unconfirmed_delete(&self, key: &Bytes) -> Option<i64> {
        self.0.borrow().get(key)?.unconfirmed_delete
    }

    fn begin(&self, key: &Bytes) -> KeyChange {
        self.update(key, |used| used.requests += 1);
        KeyChange(self.clone(), key.clone())
    }
}

impl Drop for KeyChange {
    fn drop(&mut self) {
        self.0.update(&self.1, |used| used.requests -= 1);
    }
}

/// A guard for a session's key in the wait queue of a lock or an election. Dropping the guard
/// deletes the key, so that a canceled future leaves no key behind. The key stays if the guard was
/// disarmed.
pub(crate) struct Cleanup {
    /// Keeps the lease alive, and with it the key.
    session: Session,
    deletion: Deletion,
    armed: bool,
    /// Keeps the session's other tasks from using the key until its deletion has begun.
    pub(super) local: Option<LocalGuard>,
}

debug_fields!(Cleanup { deletion, armed });

impl Cleanup {
    /// Creates a guard for the key with create revision `created`.
    pub fn new(session: &Session, key: Bytes, created: i64) -> Cleanup {
        Cleanup {
            session: session.clone(),
            deletion: Deletion::new(session, key, Some(created)),
            armed: true,
            local: None,
        }
    }

    /// The session that the key belongs to.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Keeps the key and its local lock until the session ends.
    pub fn keep(mut self) {
        self.disarm();
        if let Some(local) = self.local.take() {
            self.session.local_locks().keep(self.deletion.key.clone(), local);
        }
    }

    /// Prevents this guard from deleting the key on drop.
    pub fn disarm(&mut self) {
        self.armed = false;
    }

    /// Deletes the key now. If that fails, or if the future is dropped, the deletion continues in
    /// the background.
    pub async fn now(mut self) -> Result<()> {
        // A second attempt goes to another member.
        let attempts = if self.deletion.client.endpoints().len() > 1 { 2 } else { 1 };
        let done = self.deletion.run(attempts, Duration::ZERO).await;
        self.armed &= done.is_err();
        done
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        if !self.armed || self.deletion.client.is_closed() {
            return;
        }
        let leaving = self.deletion.changes.begin(&self.deletion.key);
        let client = self.deletion.client.with_timeout(CLEANUP_TIMEOUT);
        let mut deletion = Deletion { client, ..self.deletion.clone() };
        self.deletion.client.core.runtime.spawn(async move {
            if let Err(error) = deletion.run(CLEANUP_ATTEMPTS, CLEANUP_RETRY_DELAY).await {
                tracing::warn!(key = ?deletion.key, %error, "a key was left behind; it goes with its lease");
            }
            drop(leaving);
        });
    }
}

/// The deletion of a session's key. It names the key's create revision, so a request that arrives late
/// cannot delete a key that the session has created again.
#[derive(Clone)]
struct Deletion {
    client: Client,
    changes: KeyChanges,
    key: Bytes,
    lease: i64,
    /// The key's create revision, or `None` if it must be read first.
    created: Option<i64>,
}

debug_fields!(Deletion { key, created });

impl Deletion {
    fn new(session: &Session, key: Bytes, created: Option<i64>) -> Deletion {
        let client = session.client().clone();
        Deletion {
            client,
            changes: session.changes().clone(),
            key,
            lease: session.lease(),
            created,
        }
    }

    fn update(&self, change: impl FnOnce(&mut KeyUse)) {
        self.changes.update(&self.key, change);
    }

    /// Deletes the key in at most `attempts` attempts, with a pause of `delay` between them.
    async fn run(&mut self, attempts: u32, delay: Duration) -> Result<()> {
        for _ in 1..attempts {
            match self.attempt().await {
                Err(error) if error.is_transient() || error.may_have_happened() => {
                    tokio::time::sleep(delay).await
                }
                done => return done,
            }
        }
        self.attempt().await
    }

    async fn attempt(&mut self) -> Result<()> {
        if self.created.is_none() {
            self.created = self.read_created().await?;
        }
        let Some(created) = self.created else { return Ok(()) };
        self.update(|used| used.unconfirmed_delete = used.unconfirmed_delete.max(Some(created)));
        let is_same = Compare::create_revision(&self.key).equal(created);
        self.client.txn().when(is_same).then(delete(&self.key)).await?;
        self.update(|used| {
            used.unconfirmed_delete = used.unconfirmed_delete.filter(|at| *at != created)
        });
        Ok(())
    }

    /// Returns the key's create revision, if the key exists with the session's lease.
    async fn read_created(&self) -> Result<Option<i64>> {
        // A plain read would miss a creation that is in the log and not yet committed. The branch
        // that never runs makes this request a write, which goes through the log.
        let never = Compare::create_revision(&self.key).less(0);
        let read = self.client.txn().when(never).then(delete(&self.key)).otherwise(get(&self.key));
        match read.await?.responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseRange(range)) => {
                Ok(range.kvs.iter().find(|kv| kv.lease == self.lease).map(|kv| kv.create_revision))
            }
            _ => Err(Error::Malformed("the answer to the read of a lock's key".into())),
        }
    }
}
