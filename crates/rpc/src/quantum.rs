//! The quantum of large responses: how many bytes a connection writes before it yields to the
//! thread's other tasks. The quantum is short while the thread also sends small responses, because
//! they have to wait until it ends.
//!
//! The short quantum takes a third of a list's throughput while small requests run beside the list.
//!
//! Large responses are not limited to a share of the thread's time. Small requests would gain, but a
//! list would wait for a timer, and take several times as long.

use std::cell::RefCell;
use std::mem;
use std::time::{Duration, Instant};

/// How many bytes of large responses a connection writes before it yields, while the thread sends
/// no small responses.
///
/// Each write ends in a partial packet and wakes the client, which costs more than copying many
/// packets, so writes should be few. A larger amount would not stay in the processor's caches until
/// the kernel copies it.
pub(crate) const LONG_QUANTUM_BYTES: usize = 512 << 10;
/// How many bytes of large responses a connection writes before it yields, while the thread also
/// sends small responses.
const SHORT_QUANTUM_BYTES: usize = 64 << 10;
/// How long [`SHORT_QUANTUM_BYTES`] applies after a small response was sent.
const SHORT_QUANTUM_PERIOD: Duration = Duration::from_millis(10);
/// A connection that has waited this long for its next quantum gets a long one. Small responses then wait much longer
/// for other work, and short quanta would only keep a list from finishing in time.
const LONG_ROUND: Duration = Duration::from_millis(10);

thread_local! {
    /// The write budget is chosen per thread, because a thread's connections compete for the same
    /// event loop.
    pub(crate) static QUANTUM: RefCell<Quantum> = RefCell::default();
}

/// Chooses how many bytes of large responses a connection may write before it yields, depending on
/// whether the thread has recently sent small responses.
#[derive(Default)]
pub(crate) struct Quantum {
    /// Whether a small response was sent since the last call of `begin`. This is a flag and not a
    /// timestamp, so that small responses need not read the clock.
    has_sent_small: bool,
    short_until: Option<Instant>,
}

impl Quantum {
    /// Records that a small response was sent.
    pub(crate) fn small_sent(&mut self) {
        self.has_sent_small = true;
    }

    /// Starts a quantum and returns how many bytes the connection may write before it yields. `yielded` is when
    /// the connection's previous quantum began, if the connection has only waited for the thread since then.
    pub(crate) fn begin(&mut self, now: Instant, yielded: Option<Instant>) -> usize {
        if mem::take(&mut self.has_sent_small) {
            self.short_until = Some(now + SHORT_QUANTUM_PERIOD);
        }
        let is_short = self.short_until.is_some_and(|until| now < until);
        let is_starved = yielded.is_some_and(|at| now - at > LONG_ROUND);
        if is_short && !is_starved { SHORT_QUANTUM_BYTES } else { LONG_QUANTUM_BYTES }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quantum_is_short_only_for_a_period_after_a_small_response() {
        let mut quantum = Quantum::default();
        let start = Instant::now();
        assert_eq!(quantum.begin(start, None), LONG_QUANTUM_BYTES);
        quantum.small_sent();
        assert_eq!(quantum.begin(start, None), SHORT_QUANTUM_BYTES);
        assert_eq!(quantum.begin(start + SHORT_QUANTUM_PERIOD / 2, None), SHORT_QUANTUM_BYTES);
        assert_eq!(quantum.begin(start + SHORT_QUANTUM_PERIOD, None), LONG_QUANTUM_BYTES);
        quantum.small_sent();
        assert_eq!(quantum.begin(start + 2 * LONG_ROUND, Some(start)), LONG_QUANTUM_BYTES);
    }
}
