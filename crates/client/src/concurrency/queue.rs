//! Creates and deletes a session's key in the wait queue of a lock or an election. A request that was
//! sent runs to completion even if the caller cancels.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tracing::Instrument;

use super::Session;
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
pub(crate) async fn join_queue<T: Send + 'static>(
    session: &Session,
    key: &Bytes,
    request: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let turn = session.changes().turn(key).await;
    let deletion = Deletion::new(session, key.clone(), None);
    if let Some(created) = session.changes().unconfirmed_delete(key) {
        // The request would reuse a key that the earlier deletion can still remove.
        Deletion { created: Some(created), ..deletion.clone() }.attempt().await?;
    }
    // If the response is lost, the key may exist with an unknown create revision.
    let mut cleanup =
        Cleanup { session: session.clone(), deletion, armed: false, is_holder: false };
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

/// Tracks the holders and running requests of each wait queue key of a session. Concurrent lock or
/// campaign calls of one session share a key.
#[derive(Clone, Default)]
pub(super) struct KeyChanges(Arc<watch::Sender<HashMap<Bytes, KeyUse>>>);

#[derive(Default, PartialEq)]
struct KeyUse {
    /// Whether a request that creates or finds the key is running. A delete waits for that request,
    /// which may add a holder of the key.
    is_joining: bool,
    /// The number of running deletes of the key. A call waits for zero before it joins the queue,
    /// because it would otherwise reuse a key that is about to be deleted.
    deletes: usize,
    /// The create revision of each [`Cleanup`] that holds the key.
    holders: Vec<i64>,
    /// The key's create revision, if [`Cleanup::keep`] has kept the key until the session ends.
    kept: Option<i64>,
    /// The create revision in a deletion that has had no response, and so may still be applied.
    unconfirmed_delete: Option<i64>,
}

/// A guard that marks a join or delete request for a key as running, until the guard is dropped.
pub(super) struct KeyChange(KeyChanges, Bytes, fn(&mut KeyUse));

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

    async fn wait_for(&self, key: &Bytes, is_met: impl Fn(&KeyUse) -> bool) {
        // The wait cannot fail, because `self` owns the channel's sender.
        let _ = self.0.subscribe().wait_for(|keys| keys.get(key).is_none_or(&is_met)).await;
    }

    /// Returns whether any call of the session holds the key. If `created` is given, only holders
    /// with that create revision count. No call can join while the caller has a guard from
    /// `begin_delete`, so the result stays valid for that long.
    async fn is_held(&self, key: &Bytes, created: Option<i64>) -> bool {
        self.wait_for(key, |used| !used.is_joining).await;
        let is_same = |holder: &i64| created.is_none_or(|created| created == *holder);
        self.0
            .borrow()
            .get(key)
            .is_some_and(|used| used.holders.iter().chain(&used.kept).any(is_same))
    }

    fn unconfirmed_delete(&self, key: &Bytes) -> Option<i64> {
        self.0.borrow().get(key)?.unconfirmed_delete
    }

    fn begin_delete(&self, key: &Bytes) -> KeyChange {
        self.update(key, |used| used.deletes += 1);
        KeyChange(self.clone(), key.clone(), |used| used.deletes -= 1)
    }

    /// Waits until no request for the key is running, and then marks a join request as running.
    async fn turn(&self, key: &Bytes) -> KeyChange {
        let is_free = |used: &KeyUse| !used.is_joining && used.deletes == 0;
        let mut has_begun = false;
        while !has_begun {
            self.wait_for(key, is_free).await;
            self.update(key, |used| {
                has_begun = is_free(used);
                used.is_joining |= has_begun;
            });
        }
        KeyChange(self.clone(), key.clone(), |used| used.is_joining = false)
    }

    /// Undoes [`Cleanup::keep`] for `key`, so that the key is deleted again when its last guard is
    /// dropped.
    pub(super) fn take_back(&self, key: &Bytes) {
        self.update(key, |used| used.kept = None);
    }
}

impl Drop for KeyChange {
    fn drop(&mut self) {
        self.0.update(&self.1, self.2);
    }
}

/// A guard for a session's key in the wait queue of a lock or an election. Dropping the guard
/// deletes the key, so that a canceled future leaves no key behind. The key stays if the guard was
/// disarmed, or if another call of the session holds the key.
pub(crate) struct Cleanup {
    /// Keeps the lease alive, and with it the key.
    session: Session,
    deletion: Deletion,
    armed: bool,
    /// Whether this guard is registered as a holder of the key.
    is_holder: bool,
}

debug_fields!(Cleanup { deletion, armed });

impl Cleanup {
    /// Creates a guard for the key with create revision `created`, and registers the guard as a
    /// holder of the key.
    pub fn new(session: &Session, key: Bytes, created: i64) -> Cleanup {
        session.changes().update(&key, |used| used.holders.push(created));
        Cleanup {
            session: session.clone(),
            deletion: Deletion::new(session, key, Some(created)),
            armed: true,
            is_holder: true,
        }
    }

    /// The session that the key belongs to.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Unregisters this guard as a holder of the key, and returns the key's create revision.
    fn leave(&mut self) -> Option<i64> {
        let created = self.deletion.created.filter(|_| std::mem::take(&mut self.is_holder))?;
        self.deletion.update(|used| {
            if let Some(at) = used.holders.iter().position(|holder| *holder == created) {
                used.holders.swap_remove(at);
            }
        });
        Some(created)
    }

    /// Keeps the key until the session ends, even if other guards of the same key are dropped.
    pub fn keep(&mut self) {
        self.deletion.update(|used| used.kept = used.kept.max(self.deletion.created));
        self.disarm();
    }

    /// Deletes the key now, unless another call of the session holds it.
    pub async fn withdraw(mut self) -> Result<()> {
        let _change = self.deletion.begin();
        let created = self.leave();
        self.armed = !self.deletion.changes.is_held(&self.deletion.key, created).await;
        if self.armed { self.now().await } else { Ok(()) }
    }

    /// Prevents this guard from deleting the key on drop.
    pub fn disarm(&mut self) {
        self.armed = false;
    }

    /// Deletes the key now.
    pub async fn now(self) -> Result<()> {
        let _change = self.deletion.begin();
        // Declare `this` after `_change`, so that `this` is dropped first if the future is
        // canceled. Its `Drop` then starts the background delete while `_change` still keeps other
        // calls from reusing the key.
        let mut this = self;
        let created = this.leave();
        this.deletion.update(|used| used.kept = used.kept.filter(|kept| Some(*kept) != created));
        // A second attempt goes to another member.
        let attempts = if this.deletion.client.endpoints().len() > 1 { 2 } else { 1 };
        let done = this.deletion.run(attempts, Duration::ZERO).await;
        this.armed = done.is_err() && this.armed;
        done
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        let created = self.leave();
        if !self.armed || self.deletion.client.is_closed() {
            return;
        }
        let leaving = self.deletion.begin();
        let client = self.deletion.client.with_timeout(CLEANUP_TIMEOUT);
        let mut deletion = Deletion { client, ..self.deletion.clone() };
        self.deletion.client.core.runtime.spawn(async move {
            // A failed or canceled lock attempt must not delete the key while another call of the
            // same session holds it.
            if deletion.changes.is_held(&deletion.key, created).await {
                return;
            }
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

    fn begin(&self) -> KeyChange {
        self.changes.begin_delete(&self.key)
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
