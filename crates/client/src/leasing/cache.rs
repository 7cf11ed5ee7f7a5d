//! The leasing layer's cache of the keys that this client owns. Cached values are used only while
//! the client's session is alive.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::guard::Footprint;
use crate::concurrency::Session;
use crate::pb;

#[derive(Default)]
pub(super) struct Cache(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    session: Option<Session>,
    owned: BTreeMap<Bytes, Owned>,
    /// Keys that this client had to release while its request to acquire them was still in flight,
    /// each with the create revision of its ownership key. Such keys must not be cached.
    released: BTreeMap<Bytes, i64>,
}

struct Owned {
    /// The create revision of the ownership key, which marks this client as the owner.
    created: i64,
    answer: pb::RangeResponse,
}

impl Cache {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Clears the cache, and sets the session with which keys are acquired from now on.
    pub fn own(&self, session: Session) {
        *self.lock() = Inner { session: Some(session), ..Inner::default() };
    }

    /// Clears the cache and drops the session.
    pub fn disown(&self) {
        *self.lock() = Inner::default();
    }

    /// Returns the session, unless its lease is lost.
    pub fn session(&self) -> Option<Session> {
        self.lock().session.clone().filter(|session| !session.is_lost())
    }

    /// The cached response for an owned key.
    pub fn get(&self, key: &Bytes) -> Option<pb::RangeResponse> {
        let inner = self.lock();
        inner.session.as_ref().filter(|session| !session.is_lost())?;
        inner.owned.get(key).map(|owned| owned.answer.clone())
    }

    /// Caches the value that was read when the key was acquired.
    pub fn insert(&self, session: &Session, key: &Bytes, created: i64, answer: &pb::RangeResponse) {
        let mut inner = self.lock();
        let current = inner.session.as_ref().is_some_and(|s| s.lease() == session.lease());
        let already_wanted = inner.released.remove(key).is_some_and(|revision| revision == created);
        if current && !already_wanted {
            inner.owned.insert(key.clone(), Owned { created, answer: answer.clone() });
        }
    }

    /// Evicts a key that another client wants to write.
    pub fn release(&self, key: &Bytes, created: i64) {
        let mut inner = self.lock();
        match inner.owned.get(key) {
            Some(owned) if owned.created == created => _ = inner.owned.remove(key),
            _ => _ = inner.released.insert(key.clone(), created),
        }
    }

    /// Evicts the cached keys that this client is about to write. Returns each key with the create
    /// revision of its ownership key, which marks this client as the owner.
    pub fn take(&self, footprint: &Footprint) -> Vec<(Bytes, i64)> {
        let mut inner = self.lock();
        let touched = inner.owned.extract_if(.., |key, _| footprint.touches(key));
        touched.map(|(key, owned)| (key, owned.created)).collect()
    }
}
