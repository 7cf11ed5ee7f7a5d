//! The leasing layer's cache of the keys that this client owns. Cached values are used only while
//! the client's session is alive.

use std::collections::btree_map::{BTreeMap, Entry};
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
    /// The keys that this client is trying to acquire.
    pending: BTreeMap<Bytes, Pending>,
}

/// The requests in flight that acquire one key. The event that ends an ownership can arrive before
/// the response that begins it.
#[derive(Default)]
struct Pending {
    requests: usize,
    /// The revision of the last event that has ended an ownership of the key, or 0.
    released: i64,
}

struct Owned {
    /// The create revision of the ownership key, which marks this client as the owner.
    created: i64,
    answer: pb::RangeResponse,
}

/// A request in flight that acquires a key.
pub(super) struct Acquisition<'a> {
    cache: &'a Cache,
    key: Bytes,
}

impl Acquisition<'_> {
    /// Caches the value that was read when the ownership key was created, unless that ownership has
    /// ended already.
    pub fn succeed(self, session: &Session, created: i64, answer: &pb::RangeResponse) {
        let mut inner = self.cache.lock();
        let current = inner.session.as_ref().is_some_and(|s| s.lease() == session.lease());
        if current && inner.pending[&self.key].released < created {
            inner.owned.insert(self.key.clone(), Owned { created, answer: answer.clone() });
        }
    }
}

impl Drop for Acquisition<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut pending) = self.cache.lock().pending.entry(self.key.clone()) {
            pending.get_mut().requests -= 1;
            if pending.get().requests == 0 {
                pending.remove();
            }
        }
    }
}

impl Cache {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Clears the cache, and sets the session with which keys are acquired from now on.
    pub fn reset(&self, session: Option<Session>) {
        let mut inner = self.lock();
        inner.session = session;
        inner.owned.clear();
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

    /// Registers a request that acquires `key`. Must be called before the request is sent.
    pub fn acquire(&self, key: &Bytes) -> Acquisition<'_> {
        self.lock().pending.entry(key.clone()).or_default().requests += 1;
        Acquisition { cache: self, key: key.clone() }
    }

    /// Evicts a key whose ownership key was revoked or deleted at `revision`. An ownership that
    /// began later stays.
    pub fn release(&self, key: &[u8], revision: i64) {
        let mut inner = self.lock();
        if inner.owned.get(key).is_some_and(|owned| owned.created <= revision) {
            inner.owned.remove(key);
        }
        if let Some(pending) = inner.pending.get_mut(key) {
            pending.released = revision;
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
