//! A few numbers about the member (term, leader, indexes) that other threads read without asking the node.
//! Not here: the store's revision, which the store publishes.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use etch_mutant::mutant;
use etch_state::sync::{AtomicBool, AtomicU64, Mutex};

use crate::replica::Heartbeat;

/// The last applied entry, and the revision after it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The entry's index.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// The store's revision.
    pub revision: i64,
}

/// The member's term, leader, indexes and status flags, readable from any thread. Only the node
/// writes them.
///
/// Every call reads some of these values, so a lock would make all network threads write to one
/// cache line. A thread that sees a value also sees all that the node did before storing the value.
#[derive(Debug, Default)]
pub struct View {
    leader: AtomicU64,
    term: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
    leader_changes: AtomicU64,
    pending: AtomicU64,
    failed: AtomicU64,
    snapshot_index: AtomicU64,
    slow_reads: AtomicU64,
    failed_reads: AtomicU64,
    refused_txns: AtomicU64,
    renewal_window_end_ms: AtomicU64,
    /// The term and index of the last entry in the raft log. They share a lock, so that both belong
    /// to the same entry.
    last_entry: Mutex<(u64, u64)>,
    position: Mutex<Position>,
    sole_leader: AtomicBool,
    sole_voter: AtomicBool,
    stalled: AtomicBool,
    disk_hangs: AtomicBool,
    learner: AtomicBool,
    observer: AtomicBool,
    only_etch: AtomicBool,
    stopped: AtomicBool,
    is_replica: bool,
    source_heartbeat: Mutex<Option<Heartbeat>>,
}

macro_rules! numbers {
    ($($(#[$doc:meta])* $name:ident, $set:ident;)*) => {
        $(
            $(#[$doc])*
            pub fn $name(&self) -> u64 {
                self.$name.load(Ordering::Acquire)
            }

            pub(crate) fn $set(&self, value: u64) {
                mutant!(RaceViewRelaxed, return self.$name.store(value, Ordering::Relaxed));
                self.$name.store(value, Ordering::Release);
            }
        )*
    };
}

impl View {
    pub(crate) fn new(is_replica: bool) -> Self {
        Self { is_replica, ..Self::default() }
    }

    numbers! {
        /// The leader's id; 0 while there is none.
        leader, set_leader;
        /// Raft's term.
        term, set_term;
        /// The highest index known to be committed.
        committed, set_committed;
        /// The highest index applied and published.
        applied, set_applied;
        /// How often the leader has changed since the start.
        leader_changes, set_leader_changes;
        /// The number of proposals whose callers are waiting for a result.
        pending, set_pending;
        /// Proposals that have failed or timed out since the start.
        failed, set_failed;
        /// The index of the newest raft snapshot.
        snapshot_index, set_snapshot_index;
        /// Read indexes that came late or timed out.
        slow_reads, set_slow_reads;
        /// Read-index rounds that failed because the leader changed.
        failed_reads, set_failed_reads;
        /// Applied transactions that failed for a permission or a revision. Some releases of etcd 3.5
        /// and 3.6 carry out such transactions.
        refused_txns, set_refused_txns;
        /// The time before which this member confirms the renewal of a live lease without asking a
        /// majority; 0 while it must ask.
        renewal_window_end_ms, set_renewal_window_end_ms;
    }

    /// The term and the index of the last entry in the raft log. The entry may be neither committed nor durable yet.
    pub fn last_entry(&self) -> (u64, u64) {
        *self.last_entry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_last_entry(&self, term: u64, index: u64) {
        *self.last_entry.lock().unwrap_or_else(PoisonError::into_inner) = (term, index);
    }

    /// The applied index together with its term and revision.
    pub fn position(&self) -> Position {
        *self.position.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_position(&self, position: Position) {
        *self.position.lock().unwrap_or_else(PoisonError::into_inner) = position;
        self.set_applied(position.index);
    }

    /// True while this member is the only one, leads, and has applied an entry of its term. Its state then has every
    /// write that a client can know of, so a read is linearizable without a read index.
    pub fn is_sole_leader(&self) -> bool {
        self.sole_leader.load(Ordering::Acquire)
    }

    pub(crate) fn set_sole_leader(&self, value: bool) {
        self.sole_leader.store(value, Ordering::Release);
    }

    /// True while no other member has a vote.
    pub fn is_sole_voter(&self) -> bool {
        self.sole_voter.load(Ordering::Acquire)
    }

    pub(crate) fn set_sole_voter(&self, value: bool) {
        self.sole_voter.store(value, Ordering::Release);
    }

    /// True while damage keeps the member from applying the next entry, or from committing its B+tree. It still votes,
    /// and writes its log until the backlog is at its limit.
    pub fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Acquire)
    }

    pub(crate) fn set_stalled(&self, value: bool) {
        self.stalled.store(value, Ordering::Release);
    }

    /// True while requests wait for a write to the WAL or to the B+tree that has been running for longer
    /// than the request timeout.
    pub fn disk_hangs(&self) -> bool {
        self.disk_hangs.load(Ordering::Relaxed)
    }

    pub(crate) fn publish_disk_hangs(&self, value: bool) {
        // Called in every turn. An unconditional store would take the cache line from the readers.
        if self.disk_hangs() != value {
            self.disk_hangs.store(value, Ordering::Relaxed);
        }
    }

    /// True while this member receives the log and has no vote.
    pub fn is_learner(&self) -> bool {
        self.learner.load(Ordering::Acquire)
    }

    pub(crate) fn set_learner(&self, value: bool) {
        self.learner.store(value, Ordering::Release);
    }

    /// True while this member runs with `--observer` and has no vote. It is a learner then.
    pub fn is_observer(&self) -> bool {
        self.observer.load(Ordering::Acquire)
    }

    pub(crate) fn set_observer(&self, value: bool) {
        self.observer.store(value, Ordering::Release);
    }

    /// True if every member ran etch when it was last seen. A replica relies on its source.
    pub fn has_only_etch(&self) -> bool {
        match self.source_heartbeat() {
            Some(heartbeat) => heartbeat.has_only_etch,
            None => self.only_etch.load(Ordering::Acquire),
        }
    }

    pub(crate) fn set_only_etch(&self, value: bool) {
        self.only_etch.store(value, Ordering::Release);
    }

    /// True on a read replica, which is not a cluster member.
    pub fn is_replica(&self) -> bool {
        self.is_replica
    }

    /// The last heartbeat that a replica has got from a source.
    pub fn source_heartbeat(&self) -> Option<Heartbeat> {
        self.source_heartbeat.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_source_heartbeat(&self, heartbeat: Heartbeat) {
        *self.source_heartbeat.lock().unwrap_or_else(PoisonError::into_inner) = Some(heartbeat);
    }

    /// True once the node has stopped.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    pub(crate) fn set_stopped(&self) {
        self.stopped.store(true, Ordering::Release);
    }
}
