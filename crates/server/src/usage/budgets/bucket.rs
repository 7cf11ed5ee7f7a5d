//! A token bucket that threads share without a lock.

use std::sync::atomic::{AtomicU64, Ordering};

/// One second in nanoseconds.
pub const SECOND: u64 = 1_000_000_000;

/// The largest debt of a shared bucket, so that one client cannot delay the others for longer than this.
const MAX_SHARED_DEBT: u64 = 5 * SECOND;

/// An amount per second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rate {
    /// The number of requests or bytes that are allowed per second.
    pub per_second: u64,
    /// Nanoseconds to pay off one unit.
    nanos: f64,
    /// The largest debt in nanoseconds; the rest is forgiven.
    max_debt: u64,
}

impl Rate {
    /// A rate above 0, for one client or shared by several.
    pub fn new(per_second: u64, is_shared: bool) -> Self {
        let nanos = SECOND as f64 / per_second.max(1) as f64;
        Self { per_second, nanos, max_debt: if is_shared { MAX_SHARED_DEBT } else { u64::MAX } }
    }
}

/// The debt of a rate: charges are paid off at the rate, and a burst of one second's worth may be owed. A single
/// request may exceed that; later ones then wait longer.
#[derive(Debug, Default)]
pub struct Bucket {
    /// When the debt is paid off, in nanoseconds of the caller's clock.
    paid_at: AtomicU64,
}

impl Bucket {
    /// The time from which at least one unit is available. It may be in the past.
    pub fn ready_at(&self, rate: Rate) -> u64 {
        let paid_at = self.paid_at.load(Ordering::Relaxed);
        paid_at.saturating_add(rate.nanos as u64).saturating_sub(SECOND)
    }

    /// Charges `amount`, even if it is not available.
    pub fn take(&self, amount: u64, rate: Rate, now: u64) {
        let time = (amount as f64 * rate.nanos) as u64;
        let latest = now.saturating_add(rate.max_debt);
        let add = |paid_at: u64| {
            let owed = paid_at.max(now).saturating_add(time);
            Some(owed.min(latest.max(paid_at)))
        };
        let _ = self.paid_at.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many requests of this cost pass within `seconds` if one arrives each millisecond.
    fn passed(seconds: u64, cost: u64, rate: u64) -> u64 {
        let bucket = Bucket::default();
        let rate = Rate::new(rate, false);
        let times = (0..seconds * 1000).map(|ms| ms * 1_000_000);
        let passes = times.filter(|now| {
            let gives = bucket.ready_at(rate) <= *now;
            if gives {
                bucket.take(cost, rate, *now);
            }
            gives
        });
        passes.count() as u64
    }

    #[test]
    fn the_rate_holds_whatever_a_request_costs() {
        // The requests of one second pass as a burst, and later requests pass at the configured rate.
        assert_eq!(passed(10, 1, 100), 1_099);
        assert_eq!(passed(10, 50, 100), 22);
        // Each request takes five seconds to be paid off.
        assert_eq!(passed(20, 500, 100), 5);
        assert_eq!(passed(10, 1, 5_000), 10_000, "less than the rate");
    }

    #[test]
    fn the_debt_of_a_shared_bucket_is_capped() {
        let owes = |is_shared, seconds| {
            let bucket = Bucket::default();
            let rate = Rate::new(100, is_shared);
            (0..3).for_each(|_| bucket.take(1_000_000, rate, 0));
            bucket.ready_at(rate) > seconds * SECOND
        };
        assert_eq!([owes(true, 3), owes(true, 5)], [true, false]);
        assert!(owes(false, 1000), "who is alone pays all of it");
    }
}
