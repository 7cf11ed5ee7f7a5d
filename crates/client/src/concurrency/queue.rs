//! Adds a key to a wait queue and removes it. Both run to completion even if the caller cancels.

use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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

/// Runs the request that creates a session's key in a wait queue. If the future is dropped, the request completes and
/// its result is dropped, which must delete the key.
pub(crate) async fn join_queue<T: Send + 'static>(
    session: &Session,
    key: &Bytes,
    request: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let turn = session.changes().turn(key).await;
    // Without a response the create revision is unknown, so the lease identifies our key.
    let ours = Compare::lease(key).equal(session.lease());
    let mut cleanup = Cleanup::of(session, key.clone(), ours);
    cleanup.disarm();
    let joining = async move {
        let result = request.await;
        let is_held = cleanup.changes.holders().iter().any(|(key, _)| *key == cleanup.key);
        cleanup.armed = !is_held && result.as_ref().is_err_and(Error::may_have_happened);
        drop(cleanup);
        // Dropped in this order, so that the cleanup begins before the next change of the key can.
        (result, turn)
    };
    // The task is canceled only when the runtime ends.
    let joined = tokio::spawn(joining.in_current_span()).await;
    joined.map_or(Err(Error::Closed), |(result, _turn)| result)
}

/// The number of running requests that create or delete each key of a session. A new attempt to enqueue waits for them:
/// it would otherwise reuse a key that is about to be deleted. The second field has the key and create revision of each
/// [`Cleanup`] that holds one.
#[derive(Clone, Default)]
pub(super) struct KeyChanges(
    Arc<watch::Sender<HashMap<Bytes, usize>>>,
    Arc<Mutex<Vec<(Bytes, i64)>>>,
);

/// Counts one running request until it is dropped.
pub(super) struct KeyChange(KeyChanges, Bytes);

impl KeyChanges {
    fn holders(&self) -> MutexGuard<'_, Vec<(Bytes, i64)>> {
        self.1.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a request without waiting.
    fn begin(&self, key: &Bytes) -> KeyChange {
        self.0.send_modify(|changes| *changes.entry(key.clone()).or_default() += 1);
        KeyChange(self.clone(), key.clone())
    }

    /// Registers a request once no other one runs for the key.
    async fn turn(&self, key: &Bytes) -> KeyChange {
        let mut changes = self.0.subscribe();
        loop {
            let begun = self.0.send_if_modified(|changes| {
                let free = !changes.contains_key(key);
                if free {
                    changes.insert(key.clone(), 1);
                }
                free
            });
            if begun {
                return KeyChange(self.clone(), key.clone());
            }
            // The sender lives as long as `self`.
            let _ = changes.wait_for(|changes| !changes.contains_key(key)).await;
        }
    }
}

impl Drop for KeyChange {
    fn drop(&mut self) {
        self.0.0.send_modify(|changes| {
            if let Some(count) = changes.get_mut(&self.1) {
                *count -= 1;
                if *count == 0 {
                    changes.remove(&self.1);
                }
            }
        });
    }
}

/// Deletes a key on drop unless it is disarmed, so that a canceled future leaves no key.
pub(crate) struct Cleanup {
    client: Client,
    changes: KeyChanges,
    key: Bytes,
    /// True for our key, and false for a later one of the same name.
    ours: Comparison,
    armed: bool,
    /// The create revision, while it counts as a holder.
    created: Option<i64>,
}

debug_fields!(Cleanup { key, armed });

impl Cleanup {
    /// For a key that was created at this revision.
    pub fn new(session: &Session, key: Bytes, created: i64) -> Cleanup {
        let ours = Compare::create_revision(&key).equal(created);
        session.changes().holders().push((key.clone(), created));
        let mut cleanup = Cleanup::of(session, key, ours);
        cleanup.created = Some(created);
        cleanup
    }

    /// Stops counting as a holder, and returns whether the session has another of the same key.
    fn leave(&mut self) -> bool {
        let Some(created) = self.created.take() else { return false };
        let (us, mut holders) = ((self.key.clone(), created), self.changes.holders());
        if let Some(at) = holders.iter().position(|holder| *holder == us) {
            holders.swap_remove(at);
        }
        holders.contains(&us)
    }

    fn of(session: &Session, key: Bytes, ours: Comparison) -> Cleanup {
        let (client, changes) = (session.client().clone(), session.changes().clone());
        Cleanup { client, changes, key, ours, armed: true, created: None }
    }

    /// Keeps the key.
    pub fn disarm(&mut self) {
        self.armed = false;
    }

    /// Deletes the key now.
    pub async fn now(self) -> Result<()> {
        let _change = self.changes.begin(&self.key);
        // If this future is dropped, the still armed `this` is dropped first, and deletes the key in the background.
        let mut this = self;
        this.leave();
        let done = Cleanup::delete(&this.client, &this.key, this.ours.clone()).await;
        this.armed = done.is_err() && this.armed;
        done
    }

    async fn delete(client: &Client, key: &Bytes, ours: Comparison) -> Result<()> {
        client.txn().when(ours).then(delete(key)).await.map(|_| ())
    }

    /// Spawns the work, if there is a runtime.
    pub fn run(work: impl Future<Output = ()> + Send + 'static) {
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(work);
        }
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        // A second attempt that fails or is canceled must not release what the first holds.
        if self.leave() || !self.armed || self.client.is_closed() {
            return;
        }
        let leaving = self.changes.begin(&self.key);
        let (client, key, ours) = (self.client.clone(), self.key.clone(), self.ours.clone());
        Cleanup::run(async move {
            let client = client.with_timeout(CLEANUP_TIMEOUT);
            if let Err(error) = Cleanup::delete(&client, &key, ours).await {
                tracing::warn!(?key, %error, "a key was left behind; it goes with its lease");
            }
            drop(leaving);
        });
    }
}
