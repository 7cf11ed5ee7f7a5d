//! The store's numbers for metrics and the quota.

use std::sync::atomic::{AtomicU64, Ordering};

/// An atomic counter for metrics.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`.
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counters since the start of the process.
#[derive(Debug, Default)]
pub struct Stats {
    /// Versions written.
    pub puts: Counter,
    /// Delete operations.
    pub deletes: Counter,
    /// Transactions with more than one operation, as etcd counts them.
    pub txns: Counter,
    /// Range operations. Every network thread counts them.
    pub ranges: etch_per_thread::Counter,
    /// Changes handed to the watchers.
    pub events: Counter,
    /// Bytes of keys and values written.
    pub put_bytes: Counter,
    /// Revisions removed by compactions.
    pub compacted_keys: Counter,
    /// Compactions finished.
    pub compactions: Counter,
}

impl Stats {
    /// Counts a transaction, given its number of operations.
    pub(crate) fn txn_done(&self, operations: u64) {
        if operations > 1 {
            self.txns.add(1);
        }
    }
}
