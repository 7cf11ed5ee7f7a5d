//! How far a member has come between its start and its end.

use std::sync::atomic::{AtomicU8, Ordering};

/// The steps that a member takes after its start, in their order. A member can skip steps.
#[derive(Clone, Copy, Debug)]
pub enum Stage {
    /// The member has caught up with a quorum, and has published its client URLs.
    Published = 1,
    /// A published member has begun to stop.
    Stopping,
    /// The member was removed from the cluster.
    Removed,
}

/// The [`Stage`] of a member, or 0 before the first one. Each call reads it, so it has no lock.
#[derive(Default)]
pub(crate) struct AtomicStage(AtomicU8);

impl AtomicStage {
    /// Returns the number of the latest stage.
    pub(crate) fn load(&self) -> u8 {
        self.0.load(Ordering::Acquire)
    }

    /// Advances to `stage`, unless a later stage has been reached.
    pub(crate) fn reach(&self, stage: Stage) {
        self.0.fetch_max(stage as u8, Ordering::AcqRel);
    }
}
