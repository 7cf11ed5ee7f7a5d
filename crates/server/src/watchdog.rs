//! Detects that the client ports do not answer, for the member's status page.
//!
//! The status page is served by the peers thread, so its answer says nothing about clients. Each
//! network thread and each acceptor of a client port therefore reports its progress here. Probing
//! the port instead would reach only one thread.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How often an idle thread or acceptor reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The time of each reporter's last report. Clones share the times.
#[derive(Clone, Default)]
pub struct Watchdog(Arc<Mutex<Vec<Instant>>>);

impl Watchdog {
    /// Adds a reporter. A reporter that is dropped counts as stalled.
    pub fn add(&self) -> Reporter {
        let mut times = self.0.lock();
        times.push(Instant::now());
        Reporter { watchdog: self.clone(), index: times.len() - 1 }
    }

    /// How long the most overdue report has been overdue.
    pub fn longest_stall(&self) -> Duration {
        let age = self.0.lock().iter().map(Instant::elapsed).max().unwrap_or_default();
        age.saturating_sub(REPORT_INTERVAL)
    }
}

/// Reports the progress of one thread or acceptor.
pub struct Reporter {
    watchdog: Watchdog,
    index: usize,
}

impl Reporter {
    /// Records that the caller serves clients now.
    pub fn report(&self) {
        self.watchdog.0.lock()[self.index] = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_stalled_thread_is_found_beside_a_working_thread() {
        let watchdog = Watchdog::default();
        let (working, stalled) = (watchdog.add(), watchdog.add());
        tokio::time::sleep(REPORT_INTERVAL * 30).await;
        working.report();
        assert_eq!(watchdog.longest_stall(), REPORT_INTERVAL * 29);
        stalled.report();
        assert_eq!(watchdog.longest_stall(), Duration::ZERO);
    }
}
