//! The writer's hold on the index. It keeps the write lock from one small change to the next, and gives it up for long
//! work: readers run on the threads that also renew leases. They read at a published revision, so they do not see the
//! newer changes in the index. Not here: the index itself (`index`).

use std::cell::RefCell;
use std::sync::RwLockWriteGuard;

use super::index::Index;
use super::store::Store;

#[derive(Debug)]
pub(super) struct IndexLock<'a> {
    store: &'a Store,
    held: RefCell<Option<RwLockWriteGuard<'a, Index>>>,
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

    /// A short read.
    pub fn read<T>(&self, read: impl FnOnce(&Index) -> T) -> T {
        match &*self.held.borrow() {
            Some(index) => read(index),
            None => read(&self.store.index()),
        }
    }

    /// A read that may take long, beside other readers.
    pub fn scan<T>(&self, read: impl FnOnce(&Index) -> T) -> T {
        self.release();
        read(&self.store.index())
    }
}
