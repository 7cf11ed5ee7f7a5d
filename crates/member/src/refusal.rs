//! Whether a member sends its clients to the others. Not here: the decisions (`damage`, `cluster::compare`).

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use tokio::sync::Notify;

/// Why clients are refused.
#[derive(Clone, Copy)]
pub enum Cause {
    /// A checksum is wrong.
    Damage = 1,
    /// The data differs from that of other voters.
    Difference = 2,
}

/// A flag that each call reads, and for which streams wait.
#[derive(Default)]
pub struct Refusal {
    causes: AtomicU8,
    /// The last survey has found no intact voter.
    pub(crate) is_needed: AtomicBool,
    changed: Notify,
}

impl Refusal {
    /// Whether clients are refused now.
    pub fn is_on(&self) -> bool {
        self.causes.load(Ordering::Acquire) != 0
    }

    /// Whether they are refused for this cause.
    pub fn has(&self, cause: Cause) -> bool {
        self.causes.load(Ordering::Acquire) & cause as u8 != 0
    }

    /// Returns the value until now.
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
