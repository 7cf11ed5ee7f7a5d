//! Whether a damaged member sends its clients to the others. Not here: the decision (`damage`).

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// A flag that each call reads, and for which streams wait.
#[derive(Default)]
pub struct Refusal {
    is_on: AtomicBool,
    changed: Notify,
}

impl Refusal {
    /// Whether clients are refused now.
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Returns the value until now.
    pub(crate) fn set(&self, is_on: bool) -> bool {
        let was_on = self.is_on.swap(is_on, Ordering::AcqRel);
        if was_on != is_on {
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
