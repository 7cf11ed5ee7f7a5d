//! Leases: the replicated part (grants, revocations, their keys, checkpoints), and the part that only the
//! leader has (expiry times).
//!
//! One thread applies entries while the leader's network threads renew and query leases; a deadline is
//! one atomic number. Times are milliseconds of a steady clock, passed in by the caller. Applying an entry
//! needs no time, so that all members do the same.
//!
//! A lease lists its keys. The way back, from a key to its lease, is in the store's index. A key can name a lease
//! without being attached to it: as in etcd, a stored key whose lease does not exist at the start stays unattached
//! until its next put, even if a lease with that ID is granted later.
//!
//! Not here: proposals and the choice of the leader (`raft-node`), deleting a revoked lease's keys (`txn` and
//! `mvcc`, in one revision), permissions.

mod deadline;
mod keys;
mod leader;
mod table;
#[cfg(test)]
mod tests;
mod wheel;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::leasepb;
use etch_disk::backend::{Batch, Bucket};
use etch_mutant::mutant;
use prost::Message;

use crate::mvcc::LeaseHook;
use crate::sync::{AtomicBool, AtomicU64, AtomicUsize, Mutex};
use crate::watch::Wake;
use deadline::{Epoch, UNARMED};
use leader::Leader;
use table::{Lease, Table, lock};

pub use leader::RenewError;

/// The largest TTL that a lease can have, in seconds.
pub const MAX_TTL: i64 = 9_000_000_000;

/// The settings of leases.
#[derive(Clone, Debug)]
pub struct LessorConfig {
    /// The smallest TTL in seconds; shorter ones are raised to it: 1.5 election timeouts, rounded up.
    pub min_ttl: i64,
    /// Milliseconds after which the revocation of an expired lease is retried.
    pub retry_ms: u64,
    /// A new leader spreads the deadlines so that fewer leases than this expire per second.
    pub revoke_rate: u64,
    /// The time between two checkpoints of a lease's remaining TTL; `None` makes none.
    pub checkpoint_interval_ms: Option<u64>,
}

impl Default for LessorConfig {
    fn default() -> Self {
        Self { min_ttl: 2, retry_ms: 3000, revoke_rate: 1000, checkpoint_interval_ms: None }
    }
}

/// Counters for the metrics.
#[derive(Debug, Default)]
pub struct Counts {
    /// Leases granted.
    pub granted: AtomicU64,
    /// Leases revoked, including expired ones.
    pub revoked: AtomicU64,
    /// Leases renewed.
    pub renewed: AtomicU64,
    /// Leases that have expired.
    pub expired: AtomicU64,
}

/// All leases of a member. It is shared: only apply calls the methods that change replicated state.
pub struct Lessor {
    config: LessorConfig,
    table: Table,
    /// The number of keys that are attached to leases.
    attached: AtomicUsize,
    /// Whether this member ends and renews leases.
    primary: AtomicBool,
    epoch: Epoch,
    /// Leases with a deadline after this time do not expire; see [`Lessor::hold_expiry`].
    held_since_ms: AtomicU64,
    /// The same for renewals that are still unread; see [`Lessor::set_read_up_to`].
    read_up_to_ms: AtomicU64,
    leader: Mutex<Leader>,
    /// The caps on each lease's remaining milliseconds; see [`Lessor::resume`].
    resumed: Mutex<HashMap<i64, u64>>,
    ends: Mutex<Revocations>,
    counts: Counts,
}

/// Revocations in progress. For readers a lease ends only when the deletion of its keys is published.
#[derive(Default)]
struct Revocations {
    /// The waiters for the revocation of each expired lease.
    waiters: BTreeMap<i64, Vec<Arc<dyn Wake>>>,
    /// The IDs of the leases that the current apply batch has revoked. Readers can still see the keys of these leases.
    unpublished: Vec<i64>,
}

impl Lessor {
    /// Creates a lessor without leases, in the follower role.
    pub fn new(config: LessorConfig) -> Arc<Self> {
        Arc::new(Self {
            config,
            table: Table::default(),
            attached: AtomicUsize::new(0),
            primary: AtomicBool::new(false),
            epoch: Epoch::default(),
            held_since_ms: AtomicU64::new(u64::MAX),
            read_up_to_ms: AtomicU64::new(u64::MAX),
            leader: Mutex::new(Leader::default()),
            resumed: Mutex::default(),
            ends: Mutex::default(),
            counts: Counts::default(),
        })
    }

    /// The figures for the metrics.
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Swaps leases and attachments with another, unshared lessor. It also demotes this one, since only followers get
    /// snapshots.
    pub(crate) fn replace(&self, other: &Lessor) {
        if self.is_primary() {
            self.demote();
        }
        self.table.swap(&other.table);
        let attached = self.attached.swap(other.attached_keys(), Ordering::AcqRel);
        other.attached.store(attached, Ordering::Release);
    }

    /// Loads a value of the bucket `lease`. Keys are attached afterwards, with [`attach_key`](Self::attach_key).
    ///
    /// # Errors
    ///
    /// If the value is not an encoded lease.
    pub fn load(&self, value: &[u8]) -> Result<(), prost::DecodeError> {
        let row = leasepb::Lease::decode(value)?;
        let ttl = row.ttl.max(self.config.min_ttl);
        self.table.insert(row.id, ttl, row.remaining_ttl);
        Ok(())
    }

    /// Applies a grant: returns the TTL, which may be longer than asked for.
    ///
    /// # Errors
    ///
    /// If the id is taken or 0, or the TTL is too large.
    pub fn grant(&self, id: i64, ttl: i64, batch: &mut Batch) -> Result<i64, Error> {
        if id == 0 {
            return Err(Error::LeaseNotFound);
        }
        if ttl > MAX_TTL {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.table.get(id).is_some() {
            return Err(Error::LeaseExist);
        }
        let lease = self.table.insert(id, ttl.max(self.config.min_ttl), 0);
        persist(&lease, batch);
        if self.primary.load(Ordering::Acquire) {
            lock(&self.leader).fresh.push((id, lease.number));
        }
        self.counts.granted.fetch_add(1, Ordering::Relaxed);
        Ok(lease.ttl)
    }

    /// Applies a revocation: the lease is gone, and the keys that it held are returned in order.
    /// The caller deletes them, in the same batch and in one revision, and calls
    /// [`published`](Self::published) once the deletion is visible to readers.
    ///
    /// # Errors
    ///
    /// If there is no such lease.
    pub fn revoke(&self, id: i64, batch: &mut Batch) -> Result<Vec<Bytes>, Error> {
        let lease = self.table.get(id).ok_or(Error::LeaseNotFound)?;
        // No renewal succeeds from here on, even on a thread that has already looked the lease up.
        lease.deadline.expire(&self.epoch);
        lock(&self.ends).unpublished.push(id);
        self.table.remove(id);
        self.counts.revoked.fetch_add(1, Ordering::Relaxed);
        batch.delete(Bucket::Lease, id.to_be_bytes());
        let keys = std::mem::take(&mut *lock(&lease.keys)).into_vec();
        self.attached.fetch_sub(keys.len(), Ordering::Release);
        Ok(keys)
    }

    /// Wakes the callers that wait for the end of a revoked lease, once its revocation is
    /// published.
    pub fn published(&self) {
        let ended = std::mem::take(&mut lock(&self.ends).unpublished);
        self.wake_waiters(&ended);
    }

    /// Wakes the callers of [`wait_revoked`](Self::wait_revoked) for these leases.
    fn wake_waiters(&self, ids: &[i64]) {
        if ids.is_empty() {
            return;
        }
        let mut ends = lock(&self.ends);
        let woken: Vec<_> = ids.iter().filter_map(|id| ends.waiters.remove(id)).flatten().collect();
        drop(ends);
        woken.iter().for_each(|waiter| waiter.wake());
    }

    /// Whether the lease is revoked, and its keys may still be seen. Call this after a lookup has
    /// missed the lease.
    pub fn is_ending(&self, id: i64) -> bool {
        lock(&self.ends).unpublished.contains(&id)
    }

    /// Applies a checkpoint: the remaining TTL in seconds, or 0 for the full TTL. Unknown leases are ignored.
    /// `persist_it` says whether it is also stored.
    pub fn checkpoint(&self, id: i64, remaining: i64, mut persist_it: bool, batch: &mut Batch) {
        let Some(lease) = self.table.get(id) else { return };
        lease.remaining.store(remaining, Ordering::Release);
        if remaining > 0 {
            lease.settle_checkpoint();
        }
        mutant!(CheckpointOnLeaderOnly, persist_it &= self.is_primary());
        if persist_it {
            persist(&lease, batch);
        }
    }

    /// Whether the lease is granted.
    pub fn exists(&self, id: i64) -> bool {
        self.table.get(id).is_some()
    }

    /// The TTL that a lease was granted, in seconds.
    pub fn granted_ttl(&self, id: i64) -> Option<i64> {
        self.table.get(id).map(|lease| lease.ttl)
    }

    /// The keys that a lease holds, in order.
    pub fn keys(&self, id: i64) -> Option<Vec<Bytes>> {
        self.table.get(id).map(|lease| lock(&lease.keys).to_vec())
    }

    /// How many keys a lease holds; 0 if there is no such lease.
    pub fn key_count(&self, id: i64) -> usize {
        self.table.get(id).map_or(0, |lease| lock(&lease.keys).len())
    }

    /// How many keys all leases hold together.
    pub fn attached_keys(&self) -> usize {
        self.attached.load(Ordering::Acquire)
    }

    /// All leases, ordered by deadline and then by the order of their grants. A revoked lease is
    /// listed first, for as long as its keys may be seen.
    pub fn leases(&self, now_ms: u64) -> Vec<i64> {
        let ends = |lease: &Lease| match lease.deadline.get(&self.epoch) {
            UNARMED => now_ms.saturating_add(lease.span_ms()),
            deadline => deadline,
        };
        let mut all: Vec<_> =
            self.table.all().into_iter().map(|l| (ends(&l), l.number, l.id)).collect();
        all.sort_unstable();
        let mut ending: BTreeSet<i64> = lock(&self.ends).unpublished.iter().copied().collect();
        mutant!(RaceLeaseUnlistedBeforeKeys, ending.clear());
        let live = all.into_iter().map(|(.., id)| id).filter(|id| !ending.contains(id));
        ending.iter().copied().chain(live).collect()
    }

    /// The hash of all leases, for the state digest.
    pub(crate) fn digest(&self) -> u64 {
        self.table.digest()
    }

    /// The ID and the hash of each lease. The sum of the hashes is [`Lessor::digest`].
    pub(crate) fn row_hashes(&self) -> impl Iterator<Item = (i64, u64)> {
        self.table.all().into_iter().map(|lease| (lease.id, lease.row_hash()))
    }

    /// How many leases there are.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether there is no lease.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Attaches a key to a lease, unless it is attached already or there is no such lease. The caller first detaches
    /// the key from any other lease.
    pub fn attach_key(&self, id: i64, key: &[u8]) {
        if self.table.get(id).is_some_and(|lease| lock(&lease.keys).insert(key)) {
            self.attached.fetch_add(1, Ordering::Release);
        }
    }

    /// Detaches a key from a lease, if it is attached to that lease.
    pub fn detach_key(&self, id: i64, key: &[u8]) {
        if self.table.get(id).is_some_and(|lease| lock(&lease.keys).remove(key)) {
            self.attached.fetch_sub(1, Ordering::Release);
        }
    }
}

impl LeaseHook for &Lessor {
    fn exists(&self, lease: i64) -> bool {
        Lessor::exists(self, lease)
    }

    fn attach(&mut self, lease: i64, key: &[u8]) {
        self.attach_key(lease, key);
    }

    fn detach(&mut self, lease: i64, key: &[u8]) {
        self.detach_key(lease, key);
    }
}

/// Puts the lease's row into the batch.
fn persist(lease: &Lease, batch: &mut Batch) {
    let row = leasepb::Lease {
        id: lease.id,
        ttl: lease.ttl,
        remaining_ttl: lease.remaining.load(Ordering::Acquire),
    };
    batch.put(Bucket::Lease, lease.id.to_be_bytes(), row.encode_to_vec().into());
}
