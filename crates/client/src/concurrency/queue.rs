//! Creates and deletes a session's key in the wait queue of a lock or an election. Both operations
//! run to completion even if the caller cancels.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tracing::Instrument;

use super::Session;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::kv::{Compare, Comparison, delete};

/// The timeout for deleting a key in the background.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of attempts to delete a key in the background. A key that stays holds the lock for as
/// long as its session lasts.
const CLEANUP_ATTEMPTS: u32 = 30;
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the request that creates a session's key in a wait queue. If the future is dropped, the
/// request completes in the background and its result is dropped. Dropping a `T` must therefore
/// delete the key.
pub(crate) async fn join_queue<T: Send + 'static>(
    session: &Session,
    key: &Bytes,
    request: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let turn = session.changes().turn(key).await;
    // If the response is lost, the key's create revision is unknown. The cleanup therefore
    // identifies the key by the session's lease.
    let ours = Compare::lease(key).equal(session.lease());
    let mut cleanup = Cleanup::of(session, key.clone(), ours);
    cleanup.disarm();
    let joining = async move {
        let result = request.await;
        cleanup.armed = result.as_ref().is_err_and(Error::may_have_happened);
        drop(cleanup);
        // If the caller has canceled, `result` is dropped before `turn`. The key's deletion thus
        // begins before another call can join the queue with the same key.
        (result, turn)
    };
    // The task is canceled only when the runtime ends.
    let joined = tokio::spawn(joining.in_current_span()).await;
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
    client: Client,
    changes: KeyChanges,
    key: Bytes,
    /// A comparison that is true for the key that this session created, and false for a key that
    /// was created later with the same name.
    ours: Comparison,
    armed: bool,
    /// The key's create revision, or `None` if this guard is not registered as a holder of the key.
    created: Option<i64>,
}

debug_fields!(Cleanup { key, armed });

impl Cleanup {
    /// Creates a guard for the key with create revision `created`, and registers the guard as a
    /// holder of the key.
    pub fn new(session: &Session, key: Bytes, created: i64) -> Cleanup {
        let ours = Compare::create_revision(&key).equal(created);
        session.changes().update(&key, |used| used.holders.push(created));
        let mut cleanup = Cleanup::of(session, key, ours);
        cleanup.created = Some(created);
        cleanup
    }

    /// Unregisters this guard as a holder of the key, and returns the key's create revision.
    fn leave(&mut self) -> Option<i64> {
        let created = self.created.take()?;
        self.changes.update(&self.key, |used| {
            if let Some(at) = used.holders.iter().position(|holder| *holder == created) {
                used.holders.swap_remove(at);
            }
        });
        Some(created)
    }

    fn of(session: &Session, key: Bytes, ours: Comparison) -> Cleanup {
        let client = session.client().clone();
        let changes = session.changes().clone();
        Cleanup { client, changes, key, ours, armed: true, created: None }
    }

    /// Keeps the key until the session ends, even if other guards of the same key are dropped.
    pub fn keep(&mut self) {
        self.changes.update(&self.key, |used| used.kept = used.kept.max(self.created));
        self.disarm();
    }

    /// Deletes the key now, unless another call of the session holds it.
    pub async fn withdraw(mut self) -> Result<()> {
        let _change = self.changes.begin_delete(&self.key);
        let created = self.leave();
        self.armed = !self.changes.is_held(&self.key, created).await;
        if self.armed { self.now().await } else { Ok(()) }
    }

    /// Prevents this guard from deleting the key on drop.
    pub fn disarm(&mut self) {
        self.armed = false;
    }

    /// Deletes the key now.
    pub async fn now(self) -> Result<()> {
        let _change = self.changes.begin_delete(&self.key);
        // Declare `this` after `_change`, so that `this` is dropped first if the future is
        // canceled. Its `Drop` then starts the background delete while `_change` still keeps other
        // calls from reusing the key.
        let mut this = self;
        let created = this.leave();
        this.changes
            .update(&this.key, |used| used.kept = used.kept.filter(|kept| Some(*kept) != created));
        let mut done = Cleanup::delete(&this.client, &this.key, this.ours.clone()).await;
        // The comparison makes the deletion safe to repeat, and the next call goes to another member.
        if done.as_ref().is_err_and(Error::is_transient) && this.client.endpoints().len() > 1 {
            done = Cleanup::delete(&this.client, &this.key, this.ours.clone()).await;
        }
        this.armed = done.is_err() && this.armed;
        done
    }

    async fn delete(client: &Client, key: &Bytes, ours: Comparison) -> Result<()> {
        client.txn().when(ours).then(delete(key)).await.map(|_| ())
    }

    /// Spawns `work` on the current Tokio runtime. Does nothing outside a runtime.
    pub fn run(work: impl Future<Output = ()> + Send + 'static) {
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(work);
        }
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        let created = self.leave();
        if !self.armed || self.client.is_closed() {
            return;
        }
        let leaving = self.changes.begin_delete(&self.key);
        let client = self.client.clone();
        let key = self.key.clone();
        let ours = self.ours.clone();
        Cleanup::run(async move {
            // A failed or canceled lock attempt must not delete the key while another call of the
            // same session holds it.
            if leaving.0.is_held(&key, created).await {
                return;
            }
            let client = client.with_timeout(CLEANUP_TIMEOUT);
            for remaining in (0..CLEANUP_ATTEMPTS).rev() {
                let Err(error) = Cleanup::delete(&client, &key, ours.clone()).await else { break };
                if remaining == 0 || !error.is_transient() && !error.may_have_happened() {
                    tracing::warn!(?key, %error, "a key was left behind; it goes with its lease");
                    break;
                }
                tokio::time::sleep(CLEANUP_RETRY_DELAY).await;
            }
            drop(leaving);
        });
    }
}
