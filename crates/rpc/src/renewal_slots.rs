//! Lets the periodic lease renewals of many clients share messages and confirmations.
//!
//! A renewal that travels alone wakes threads in all members. So, while renewals are frequent, a
//! renewal waits for the end of the current time *slot*. Only a connection that renews one lease
//! again, well before the lease expires, waits in this way. A client that renews several leases in
//! turn must not wait for each of them, even if each lease has its own stream.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};

/// The length of a slot, and so the longest wait.
const SLOT: Duration = Duration::from_millis(50);
/// A client that renews again within this time probably waits for each response.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The slots of one process.
#[derive(Debug, Default)]
pub struct RenewalSlots {
    /// The number of the last slot in which a periodic renewal has arrived.
    last_used: AtomicU64,
}

impl RenewalSlots {
    /// Waits for the end of the slot if the renewal of `lease` is periodic, and renewals are frequent.
    pub async fn wait(&self, previous: &PreviousRenewal, lease: i64) {
        // The wall clock only makes the slots of all members end together. A wrong clock costs
        // additional confirmations, and does not lengthen the wait.
        if previous.is_repeated_early(lease)
            && let Some(rest) = self.enter(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
        {
            sleep(rest).await;
        }
    }

    /// Returns the rest of the slot at `time`, if that slot or the slot before has another renewal.
    fn enter(&self, time: Duration) -> Option<Duration> {
        let slot = (time.as_micros() / SLOT.as_micros()) as u64;
        let used = Duration::from_micros((time.as_micros() % SLOT.as_micros()) as u64);
        (self.last_used.swap(slot, Ordering::Relaxed).abs_diff(slot) <= 1).then(|| SLOT - used)
    }
}

/// The last keep-alive response of one connection: its lease, its TTL and its time.
#[derive(Debug, Default)]
pub struct PreviousRenewal(Cell<Option<(i64, Duration, Instant)>>);

impl PreviousRenewal {
    /// Records a response. `ttl` is in seconds.
    pub fn set(&self, lease: i64, ttl: i64) {
        let ttl = Duration::from_secs(ttl.try_into().unwrap_or(0));
        self.0.set(Some((lease, ttl, Instant::now())));
    }

    /// Returns whether `lease` is the previous lease, and has at least 40 % of its TTL left. Forgets
    /// the previous response, so that further requests of a burst do not wait.
    fn is_repeated_early(&self, lease: i64) -> bool {
        self.0.take().is_some_and(|(previous, ttl, at)| {
            previous == lease && (PAUSE_MIN..ttl / 5 * 3).contains(&at.elapsed())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_renewals_leave_together_and_rare_renewals_at_once() {
        let slots = RenewalSlots::default();
        let departure = |ms| {
            let time = Duration::from_millis(ms);
            (time + slots.enter(time).unwrap_or_default()).as_millis()
        };
        let departures = [1000, 1010, 1049, 1070, 1300, 500].map(departure);
        assert_eq!(departures, [1000, 1050, 1050, 1100, 1300, 500]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_early_repetition_of_one_lease_may_wait() {
        let previous = PreviousRenewal::default();
        for (ttl, pause_ms, lease, may_wait) in [
            (10, 3500, 7, true),
            (10, 3500, 8, false),
            (10, 1, 7, false),
            (10, 9000, 7, false),
            (0, 3500, 7, false),
        ] {
            assert!(!previous.is_repeated_early(7), "the last request has no response");
            previous.set(7, ttl);
            sleep(Duration::from_millis(pause_ms)).await;
            assert_eq!(previous.is_repeated_early(lease), may_wait, "{lease} after {pause_ms} ms");
        }
    }
}
