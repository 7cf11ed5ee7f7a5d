//! Notices that a load balancer checks the health of this process.
//!
//! Such a balancer sends no client to a draining process. If the balancer has no other process, the
//! dismissed clients cannot come back until the restart, and lose their leases. So a process whose
//! health is checked drains only while another process of its kind is checked too, and is not stopping.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// The longest time between two checks of one balancer. Cloud balancers check every 30 s.
const INTERVAL_MAX: Duration = Duration::from_secs(35);
/// A shorter series of checks is probably from a script that waits for the process to start.
const DURATION_MIN: Duration = Duration::from_secs(4);

/// The health checks that a process receives.
#[derive(Default)]
pub struct HealthChecks {
    /// The first and the last check of the current series.
    series: Mutex<Option<(Instant, Instant)>>,
    arrived: Notify,
}

impl HealthChecks {
    /// Records a check.
    pub fn record(&self) {
        let now = Instant::now();
        let mut series = self.series();
        let running = series.filter(|(_, last)| last.elapsed() <= INTERVAL_MAX);
        *series = Some((running.map_or(now, |(first, _)| first), now));
        self.arrived.notify_one();
    }

    /// Returns whether checks arrive regularly.
    pub fn are_regular(&self) -> bool {
        self.series().is_some_and(|(first, last)| {
            last - first >= DURATION_MIN && last.elapsed() <= INTERVAL_MAX
        })
    }

    /// Returns whether a check has arrived recently.
    pub fn is_recent(&self) -> bool {
        self.series().is_some_and(|(_, last)| last.elapsed() <= INTERVAL_MAX)
    }

    /// Completes when a check has arrived since the previous call.
    pub async fn next(&self) {
        self.arrived.notified().await;
    }

    fn series(&self) -> MutexGuard<'_, Option<(Instant, Instant)>> {
        self.series.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
