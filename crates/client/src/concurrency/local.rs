//! The locks in memory by which the tasks of one session take turns at a lock or an election. The
//! tasks share one key in the wait queue, so the server cannot tell them apart.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;

/// A held local lock.
pub(super) type LocalGuard = tokio::sync::OwnedMutexGuard<()>;

/// The local locks of a session, by the session's key in the wait queue.
#[derive(Default)]
pub(super) struct LocalLocks(Mutex<State>);

#[derive(Default)]
struct State {
    /// A lock lives for as long as a task holds it or waits for it.
    locks: HashMap<Bytes, Weak<tokio::sync::Mutex<()>>>,
    kept: HashMap<Bytes, LocalGuard>,
}

impl LocalLocks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the lock for `key`. Tasks get the lock in the order in which they ask.
    pub fn get(&self, key: &Bytes) -> Arc<tokio::sync::Mutex<()>> {
        let locks = &mut self.state().locks;
        if let Some(lock) = locks.get(key).and_then(Weak::upgrade) {
            return lock;
        }
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let lock = Arc::default();
        locks.insert(key.clone(), Arc::downgrade(&lock));
        lock
    }

    /// Holds the lock for `key` until [`LocalLocks::resume`], or until the session is dropped.
    pub fn keep(&self, key: Bytes, guard: LocalGuard) {
        self.state().kept.insert(key, guard);
    }

    /// Takes the lock for `key` if it is kept or free.
    pub fn resume(&self, key: &Bytes) -> Option<LocalGuard> {
        let kept = self.state().kept.remove(key);
        kept.or_else(|| self.get(key).try_lock_owned().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_locks_in_use_take_memory() {
        let locks = LocalLocks::default();
        let _held = locks.get(&"held".into()).try_lock_owned().expect("it is free");
        for name in 0..1000 {
            locks.get(&name.to_string().into());
        }
        assert!(locks.state().locks.len() < 20);
        assert!(locks.get(&"held".into()).try_lock().is_err());
    }
}
