//! The state of the data comparison with the voters, shared between a member's threads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use etch_raft_node::comparison::{Judge, Origin};
use etch_state::digest::Digests;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// The shared state of the continuous comparison of this member's data with the voters'.
pub struct Comparison {
    pub(crate) digests: Arc<Digests>,
    pub(crate) origin: Arc<Origin>,
    /// Whether the database was already damaged at startup.
    pub(crate) started_damaged: bool,
    judge: Mutex<Judge>,
    copies: Mutex<BTreeSet<u64>>,
    /// Set if the hash check at startup (`InitialCorruptCheck`) has not passed, so that the continuous
    /// comparison must repeat the check.
    pub(crate) owes_hash: AtomicBool,
    /// Notified when the member has applied all that was committed before its start.
    pub(crate) caught_up: Notify,
    /// Notified when the first comparison after catching up is done, so that clients may be served.
    pub(crate) may_open: Notify,
    /// Held while the key index is scanned for another member, so that only one scan runs at a
    /// time.
    pub(crate) search: tokio::sync::Mutex<()>,
}

impl Comparison {
    pub(crate) fn new(
        digests: &Arc<Digests>,
        origin: Arc<Origin>,
        started_damaged: bool,
    ) -> std::io::Result<Self> {
        Ok(Self {
            digests: Arc::clone(digests),
            judge: Mutex::new(Judge::new(origin.was_outvoted()?)),
            origin,
            started_damaged,
            copies: Mutex::default(),
            owes_hash: AtomicBool::default(),
            caught_up: Notify::new(),
            may_open: Notify::new(),
            search: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn judge(&self) -> MutexGuard<'_, Judge> {
        self.judge.lock()
    }

    /// The voters whose data was an unverified snapshot in the last round. May include this member.
    pub(crate) fn copies(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.copies.lock()
    }

    /// Returns the reason why this member must not be promoted now, if any.
    pub(crate) fn objection(&self) -> Option<String> {
        self.judge().objection(self.origin.get().as_ref())
    }
}
