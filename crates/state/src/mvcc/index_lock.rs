//! The writer's lock on the index. The write lock is kept across small changes and released for
//! long work, because readers run on the threads that also renew leases. Readers use a published
//! revision, so they do not see newer changes in the index.

use std::cell::RefCell;

use etch_per_thread::Padded;

use super::index::Index;
use super::store::Store;
use crate::sync::RwLockWriteGuard;

#[derive(Debug)]
pub(super) struct IndexLock<'a> {
    store: &'a Store,
    held: RefCell<Option<RwLockWriteGuard<'a, Padded<Index>>>>,
}

impl<'a> IndexLock<'a> {
    pub fn new(store: &'a Store) -> Self {
        Self { store, held: RefCell::new(None) }
    }

    /// Takes the write lock, unless it is held. Readers wait until `release`.
    pub fn write(&mut self) -> &mut Index {
        let lock = || self.store.index.write().expect("a thread panicked with the index locked");
        self.held.get_mut().get_or_insert_with(lock)
    }

    /// Releases the write lock.
    pub fn release(&self) {
        self.held.take();
    }

    /// Runs a short read of the index, and keeps the write lock if it is held.
    pub fn read<T>(&self, read: impl FnOnce(&Index) -> T) -> T {
        match &*self.held.borrow() {
            Some(index) => read(index),
            None => read(&self.store.index()),
        }
    }

    /// Releases the write lock, and runs a long read of the index under the read lock.
    pub fn scan<T>(&self, read: impl FnOnce(&Index) -> T) -> T {
        self.release();
        read(&self.store.index())
    }
}
