//! The process's clock. Other parts get times as numbers.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// A monotonic clock in milliseconds since the start of the process.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    /// Starts a clock at 1, since some users of its times take 0 for "never".
    pub fn start() -> Self {
        Self { start: Instant::now() }
    }

    /// Milliseconds since the start, plus one.
    pub fn now_ms(self) -> u64 {
        self.ms_at(Instant::now())
    }

    /// Like [`Clock::now_ms`], for the instant `at`.
    pub fn ms_at(self, at: Instant) -> u64 {
        let since = at.saturating_duration_since(self.start);
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX - 1) + 1
    }
}

/// Milliseconds since 1970 by the wall clock; only for display and for ids.
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
