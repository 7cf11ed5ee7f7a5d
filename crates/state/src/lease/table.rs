//! The table of leases, in shards, so that threads that renew different leases do not block each
//! other.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use super::deadline::Deadline;
use super::keys::Keys;
use crate::row_hash::hash_row;
use crate::sync::{
    AtomicI64, AtomicU32, AtomicU64, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard,
};

pub(super) const SHARDS: usize = 64;
/// Shorter TTLs are hashed as this many seconds, because they may differ between members: each
/// member raises a TTL to 1.5 times its own election timeout, which is at most 50 s.
const COMPARED_TTL_MIN: i64 = 75;

/// One lease.
pub(super) struct Lease {
    pub id: i64,
    /// The grant's sequence number, which distinguishes leases that reuse an id.
    pub number: u64,
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// The remaining TTL at the last checkpoint, in seconds; 0 if there was no checkpoint since the
    /// last renewal.
    pub remaining: AtomicI64,
    /// Checkpoints of less than the TTL that are proposed but not applied yet.
    pub pending_checkpoints: AtomicU32,
    pub deadline: Deadline,
    pub keys: Mutex<Keys>,
}

impl Lease {
    /// Hashes the lease for the state digest. The remaining TTL is omitted, because flags decide
    /// whether a member stores it.
    pub(super) fn row_hash(&self) -> u64 {
        hash_row(&[], &[self.id as u64, self.ttl.max(COMPARED_TTL_MIN) as u64])
    }

    /// The remaining TTL at the last checkpoint, or else the full TTL, in milliseconds.
    pub(super) fn span_ms(&self) -> u64 {
        let remaining = self.remaining.load(Ordering::Acquire);
        let seconds = if remaining > 0 { remaining } else { self.ttl };
        seconds.max(0) as u64 * 1000
    }

    /// Whether an applied or pending checkpoint would make a later leader shorten the lease.
    pub(super) fn is_checkpointed(&self) -> bool {
        self.pending_checkpoints.load(Ordering::SeqCst) > 0
            || self.remaining.load(Ordering::Acquire) > 0
    }

    /// Records that a pending checkpoint was applied or dropped.
    pub(super) fn settle_checkpoint(&self) {
        let one_less = |pending_checkpoints: u32| pending_checkpoints.checked_sub(1);
        let _ = self.pending_checkpoints.try_update(Ordering::SeqCst, Ordering::SeqCst, one_less);
    }
}

type Shard = HashMap<i64, Arc<Lease>>;

pub(super) struct Table {
    shards: [RwLock<Shard>; SHARDS],
    granted: AtomicU64,
    /// The number of calls of `swap`. A reader of several shards uses it to detect that all leases were replaced
    /// meanwhile.
    swaps: AtomicU64,
    /// The sum of the hashes of all leases. Only apply uses it.
    digest: AtomicU64,
}

impl Default for Table {
    fn default() -> Self {
        let shards = std::array::from_fn(|_| RwLock::default());
        Self {
            shards,
            granted: AtomicU64::new(0),
            swaps: AtomicU64::new(0),
            digest: AtomicU64::new(0),
        }
    }
}

impl Table {
    fn shard(&self, id: i64) -> &RwLock<Shard> {
        // Multiplicative hashing distributes lease IDs evenly over the shards, whether the IDs are sequential or chosen
        // by clients.
        let spread = (id as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 58;
        &self.shards[spread as usize % SHARDS]
    }

    pub(super) fn get(&self, id: i64) -> Option<Arc<Lease>> {
        read(self.shard(id)).get(&id).cloned()
    }

    /// Returns the lease with this id if it also has this grant sequence number.
    pub(super) fn get_exact(&self, id: i64, number: u64) -> Option<Arc<Lease>> {
        self.get(id).filter(|lease| lease.number == number)
    }

    /// Adds a lease without a deadline.
    pub(super) fn insert(&self, id: i64, ttl: i64, remaining: i64) -> Arc<Lease> {
        let lease = Arc::new(Lease {
            id,
            number: self.granted.fetch_add(1, Ordering::Relaxed),
            ttl,
            remaining: AtomicI64::new(remaining),
            pending_checkpoints: AtomicU32::new(0),
            deadline: Deadline::default(),
            keys: Mutex::default(),
        });
        write(self.shard(id)).insert(id, Arc::clone(&lease));
        self.digest.fetch_add(lease.row_hash(), Ordering::Relaxed);
        lease
    }

    pub(super) fn remove(&self, id: i64) {
        if let Some(lease) = write(self.shard(id)).remove(&id) {
            self.digest.fetch_sub(lease.row_hash(), Ordering::Relaxed);
        }
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest.load(Ordering::Relaxed)
    }

    /// Swaps all leases with those of another table, atomically for readers. Grant numbers continue from the higher
    /// one.
    pub(super) fn swap(&self, other: &Table) {
        let mut mine = self.shards.each_ref().map(write);
        let mut theirs = other.shards.each_ref().map(write);
        for (mine, theirs) in mine.iter_mut().zip(&mut theirs) {
            std::mem::swap(&mut **mine, &mut **theirs);
        }
        self.granted.fetch_max(other.granted.load(Ordering::Relaxed), Ordering::Relaxed);
        other.digest.store(self.digest.swap(other.digest(), Ordering::Relaxed), Ordering::Relaxed);
        self.swaps.fetch_add(1, Ordering::Release);
    }

    /// Runs a read of several shards, and repeats it if the table was swapped meanwhile.
    fn read_shards<T>(&self, read_shards: impl Fn() -> T) -> T {
        loop {
            let before = self.swaps.load(Ordering::Acquire);
            let seen = read_shards();
            // The shards' locks order this load after the reads of the shards.
            if self.swaps.load(Ordering::Acquire) == before {
                return seen;
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.read_shards(|| self.shards.iter().map(|shard| read(shard).len()).sum())
    }

    /// The number that the next grant gets.
    pub(super) fn next_number(&self) -> u64 {
        self.granted.load(Ordering::Relaxed)
    }

    /// Adds the leases of one shard to `out`, in no order.
    pub(super) fn collect_shard(&self, shard: usize, out: &mut Vec<Arc<Lease>>) {
        #[allow(clippy::disallowed_methods, reason = "the callers sort them")]
        out.extend(read(&self.shards[shard]).values().cloned());
    }

    /// All leases, in no order.
    pub(super) fn all(&self) -> Vec<Arc<Lease>> {
        let room = self.len();
        self.read_shards(|| {
            let mut all = Vec::with_capacity(room);
            (0..SHARDS).for_each(|shard| self.collect_shard(shard, &mut all));
            all
        })
    }
}

/// Locks a mutex and ignores poisoning. Writers only move complete values, so the data stays consistent.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn read<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
