//! What a member's threads share of its comparison with the voters. Not here: the rounds (`cluster::compare`), the
//! decisions (`etch_node::comparison`).

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use etch_node::comparison::{Judge, Origin};
use etch_state::digest::Digests;
use tokio::sync::Notify;

/// The state of the comparison.
pub struct Comparison {
    pub(crate) digests: Arc<Digests>,
    pub(crate) origin: Arc<Origin>,
    /// The start has found damage.
    pub(crate) started_damaged: bool,
    judge: Mutex<Judge>,
    copies: Mutex<BTreeSet<u64>>,
    /// `InitialCorruptCheck` has not passed, so the comparison repeats it.
    pub(crate) owes_hash: AtomicBool,
    /// The member has applied all that was committed before its start.
    pub(crate) caught_up: Notify,
    /// The first comparison after that is done.
    pub(crate) may_open: Notify,
    /// Held while the index is read for another member.
    pub(crate) search: tokio::sync::Mutex<()>,
}

impl Comparison {
    pub(crate) fn new(digests: &Arc<Digests>, origin: Arc<Origin>, started_damaged: bool) -> Self {
        Self {
            digests: Arc::clone(digests),
            judge: Mutex::new(Judge::new(origin.was_outvoted())),
            origin,
            started_damaged,
            copies: Mutex::default(),
            owes_hash: AtomicBool::default(),
            caught_up: Notify::new(),
            may_open: Notify::new(),
            search: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn judge(&self) -> MutexGuard<'_, Judge> {
        self.judge.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The voters whose data was a copy in the last round, this one included.
    pub(crate) fn copies(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.copies.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Why this member must not get a vote now.
    pub(crate) fn objection(&self) -> Option<String> {
        self.judge().objection(self.origin.get().as_ref())
    }
}
