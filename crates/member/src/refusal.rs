//! The faults of its data for which a member refuses clients, so that they fail over to other
//! members. They are one input of the member's state in `serving`.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use tokio::sync::Notify;

/// Why clients are refused.
#[derive(Clone, Copy)]
pub(crate) enum Cause {
    /// A checksum is wrong.
    Damage = 1,
    /// The keys differ from those of a majority of the voters.
    Difference = 2,
}

/// Whether clients are refused. Every call checks this flag, and open streams wait for it to
/// change.
#[derive(Default)]
pub struct Refusal {
    causes: AtomicU8,
    /// Set if this damaged member has found no intact voter that could take over its clients.
    pub(crate) is_needed: AtomicBool,
    changed: Notify,
}

impl Refusal {
    /// Whether clients are refused now.
    pub fn is_on(&self) -> bool {
        self.causes.load(Ordering::Acquire) != 0
    }

    /// Whether clients are refused for this cause.
    pub(crate) fn has(&self, cause: Cause) -> bool {
        self.causes.load(Ordering::Acquire) & cause as u8 != 0
    }

    /// Turns the refusal for `cause` on or off, and returns the previous value.
    pub(crate) fn set(&self, cause: Cause, is_on: bool) -> bool {
        let was_on = self.has(cause);
        if was_on != is_on {
            // Only one task sets each cause.
            self.causes.fetch_xor(cause as u8, Ordering::AcqRel);
            self.changed.notify_waiters();
        }
        was_on
    }

    /// Completes once the flag has this value.
    pub async fn becomes(&self, is_on: bool) {
        loop {
            let changed = self.changed.notified();
            if self.is_on() == is_on {
                return;
            }
            changed.await;
        }
    }
}
