//! Reports how far a network thread has come with its sockets, so that no lease expires while its renewal is unread.
//!
//! The node has a thread of its own, and would otherwise keep the time while an overloaded network thread lags.

use std::time::Duration;

use super::NetThreadState;
use crate::watchdog::REPORT_INTERVAL;

/// The rounds of the event loop in which a renewal on a new stream gets from its connection to its lease.
const ROUNDS_PER_RENEWAL: usize = 2;
/// A thread that needs longer than this for those rounds lags. It then reports at this interval.
const LAG_MIN_MS: u64 = 100;

impl NetThreadState {
    /// The task that reports the thread's progress to the watchdog and to the leases.
    pub async fn progress_task(&self) {
        let reporter = self.shared.watchdog.add();
        let clock = self.member.clock;
        let mut due_ms = clock.now_ms();
        loop {
            reporter.report();
            let began_ms = clock.now_ms();
            // The connections that have input join the queue for turns in this round.
            tokio::task::yield_now().await;
            etch_rpc::after_read_turns().await;
            for _ in 0..ROUNDS_PER_RENEWAL {
                tokio::task::yield_now().await;
            }
            let now_ms = clock.now_ms();
            let lags = now_ms > due_ms + LAG_MIN_MS;
            let pause_ms = if lags { LAG_MIN_MS } else { REPORT_INTERVAL.as_millis() as u64 };
            due_ms = now_ms + pause_ms;
            // A thread that keeps up is trusted until its next report, so that an idle member need not wake up.
            self.set_read_up_to(if lags { began_ms } else { due_ms });
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    fn set_read_up_to(&self, at_ms: u64) {
        let mut threads = self.shared.read_up_to_ms.lock();
        threads.insert(self.number, at_ms);
        self.member.lessor.set_read_up_to(threads.values().copied().fold(at_ms, u64::min));
    }
}
