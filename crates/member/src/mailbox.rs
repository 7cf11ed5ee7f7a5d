//! The result queue of a network thread. A batch takes one lock and one wake-up.

use std::mem;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::inbox::Outcome;

/// The outcomes for one network thread.
#[derive(Default)]
pub struct Mailbox {
    outcomes: Mutex<Vec<(usize, Outcome)>>,
    filled: Notify,
}

impl Mailbox {
    /// Adds outcomes by their slots and wakes the thread once.
    pub fn deliver(&self, batch: &mut Vec<(usize, Outcome)>) {
        if batch.is_empty() {
            return;
        }
        self.outcomes.lock().append(batch);
        self.filled.notify_one();
    }

    /// Wakes the thread without an outcome: its watch streams have events.
    pub fn ring(&self) {
        self.filled.notify_one();
    }

    /// Waits for a wake-up, then moves all outcomes to `out`, which must be empty.
    pub async fn receive(&self, out: &mut Vec<(usize, Outcome)>) {
        self.filled.notified().await;
        mem::swap(&mut *self.outcomes.lock(), out);
    }
}
