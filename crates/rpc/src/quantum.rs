//! The quantum of large responses: how many bytes a connection writes before the thread's other tasks run. It is short
//! while the thread also sends small responses, which wait for its end. Not here: which responses are large (`codec`).

use std::cell::RefCell;
use std::mem;
use std::time::{Duration, Instant};

/// The quantum while there is nothing else to send. Each write ends in a partial packet and wakes the client, which
/// costs more than copying many packets, so writes should be few. More than this would not stay in the processor's
/// caches until the kernel copies it.
pub(crate) const LONG_QUANTUM_BYTES: usize = 512 << 10;
/// The quantum while the thread also sends small responses.
const SHORT_QUANTUM_BYTES: usize = 64 << 10;
/// How long the quantum stays short after a small response.
const SHORT_QUANTUM_PERIOD: Duration = Duration::from_millis(10);

thread_local! {
    /// Per thread, because its connections compete for the same event loop.
    pub(crate) static QUANTUM: RefCell<Quantum> = RefCell::default();
}

/// Chooses the quantum from the small responses that a thread has sent recently.
#[derive(Default)]
pub(crate) struct Quantum {
    /// A small response was sent since the last quantum. A flag, so that small responses need not read the clock.
    has_sent_small: bool,
    short_until: Option<Instant>,
}

impl Quantum {
    /// Records that a small response was sent.
    pub(crate) fn small_sent(&mut self) {
        self.has_sent_small = true;
    }

    /// Starts a quantum and returns how many bytes the connection may write before it yields.
    pub(crate) fn begin(&mut self, now: Instant) -> usize {
        if mem::take(&mut self.has_sent_small) {
            self.short_until = Some(now + SHORT_QUANTUM_PERIOD);
        }
        let is_short = self.short_until.is_some_and(|until| now < until);
        if is_short { SHORT_QUANTUM_BYTES } else { LONG_QUANTUM_BYTES }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quantum_is_short_only_for_a_period_after_a_small_response() {
        let (mut quantum, start) = (Quantum::default(), Instant::now());
        assert_eq!(quantum.begin(start), LONG_QUANTUM_BYTES);
        quantum.small_sent();
        assert_eq!(quantum.begin(start), SHORT_QUANTUM_BYTES);
        assert_eq!(quantum.begin(start + SHORT_QUANTUM_PERIOD / 2), SHORT_QUANTUM_BYTES);
        assert_eq!(quantum.begin(start + SHORT_QUANTUM_PERIOD), LONG_QUANTUM_BYTES);
    }
}
