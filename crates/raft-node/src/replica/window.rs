//! The window that limits a replica's unconfirmed proposals.
//!
//! A proposal that waits in the replica is dropped when its call ends. A proposal that waits in a
//! socket or at the source is not, and it delays the read-index requests behind it. So the window
//! grows only while the source confirms a full window within `FEED_WINDOW_TIME_MS`. It at most
//! doubles each time, because a relay or a rate limiter lets the first bytes pass at once.

use crate::tuning::{
    FEED_CONFIRM_BYTES_MIN, FEED_WINDOW_BYTES_MAX, FEED_WINDOW_BYTES_MIN, FEED_WINDOW_RESET_MS,
    FEED_WINDOW_TIME_MS,
};

/// The window of one link to a source.
pub(super) struct ProposalWindow {
    size: usize,
    /// The bytes of proposals that were sent, and that the source has not confirmed.
    unconfirmed: usize,
    measurement: Option<Measurement>,
    /// When the last measurement ended.
    measured_ms: u64,
}

/// A full window whose confirmation is being timed.
struct Measurement {
    began_ms: u64,
    bytes: usize,
    /// The part of `bytes` that the source has not confirmed.
    unconfirmed: usize,
}

impl Default for ProposalWindow {
    fn default() -> Self {
        Self { size: FEED_WINDOW_BYTES_MIN, unconfirmed: 0, measurement: None, measured_ms: 0 }
    }
}

impl ProposalWindow {
    /// How many more bytes may be sent. The last proposal may exceed this number.
    pub fn room(&self) -> usize {
        self.size.saturating_sub(self.unconfirmed)
    }

    /// Records that proposals were sent.
    pub fn sent(&mut self, now_ms: u64, bytes: usize) {
        self.unconfirmed += bytes;
        if self.room() == 0 && self.measurement.is_none() {
            let bytes = self.unconfirmed;
            self.measurement = Some(Measurement { began_ms: now_ms, bytes, unconfirmed: bytes });
        }
    }

    /// Records that the source has confirmed proposals.
    pub fn confirmed(&mut self, now_ms: u64, bytes: usize) {
        self.unconfirmed = self.unconfirmed.saturating_sub(bytes);
        let Some(measurement) = &mut self.measurement else { return };
        measurement.unconfirmed = measurement.unconfirmed.saturating_sub(bytes);
        // The source does not confirm a small remainder.
        if measurement.unconfirmed >= FEED_CONFIRM_BYTES_MIN {
            return;
        }
        let elapsed_ms = (now_ms - measurement.began_ms).max(FEED_WINDOW_TIME_MS / 2);
        let carried = measurement.bytes as u64 * FEED_WINDOW_TIME_MS / elapsed_ms;
        self.size = (carried as usize).clamp(FEED_WINDOW_BYTES_MIN, FEED_WINDOW_BYTES_MAX);
        (self.measurement, self.measured_ms) = (None, now_ms);
    }

    /// Shrinks the window if a confirmation is overdue, or if the last measurement is old.
    pub fn tick(&mut self, now_ms: u64) {
        let valid_until_ms = match &self.measurement {
            Some(measurement) => measurement.began_ms + FEED_WINDOW_TIME_MS,
            None => self.measured_ms + FEED_WINDOW_RESET_MS,
        };
        if now_ms > valid_until_ms {
            self.size = FEED_WINDOW_BYTES_MIN;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: usize = FEED_WINDOW_BYTES_MIN;
    const MAX: usize = FEED_WINDOW_BYTES_MAX;

    #[derive(Default)]
    struct Link {
        window: ProposalWindow,
        now_ms: u64,
    }

    impl Link {
        /// Sends `bytes`, which the source confirms after `ms`. Returns the room after that.
        fn carry(&mut self, bytes: usize, ms: u64) -> usize {
            self.window.sent(self.now_ms, bytes);
            self.wait(ms);
            self.window.confirmed(self.now_ms, bytes);
            self.window.room()
        }

        fn wait(&mut self, ms: u64) -> usize {
            self.now_ms += ms;
            self.window.tick(self.now_ms);
            self.window.room()
        }

        fn wide() -> Self {
            let mut link = Self::default();
            let sizes = [(); 4].map(|()| link.carry(link.window.room(), 80));
            assert_eq!(sizes, [2 * MIN, 4 * MIN, MAX, MAX]);
            link
        }
    }

    #[test]
    fn the_window_holds_what_the_source_confirms_in_a_second() {
        let mut link = Link::wide();
        assert_eq!(link.carry(MAX, 4000), MAX / 4);
        assert_eq!(link.carry(MAX / 4, 1000), MAX / 4);
        assert_eq!(link.carry(MAX / 4, 4000), MIN);
    }

    #[test]
    fn a_large_proposal_on_a_narrow_link_earns_no_large_window() {
        assert_eq!(Link::default().carry(1_500_000, 3000), 500_000);
    }

    #[test]
    fn a_remainder_that_the_source_does_not_confirm_ends_the_measurement() {
        let mut window = ProposalWindow::default();
        window.sent(0, MIN);
        window.confirmed(80, MIN - 1000);
        assert_eq!(window.room(), 2 * MIN - 1000);
    }

    #[test]
    fn an_overdue_window_is_not_refilled() {
        let mut link = Link::wide();
        link.window.sent(link.now_ms, MAX);
        link.wait(FEED_WINDOW_TIME_MS + 1);
        link.window.confirmed(link.now_ms, MAX / 2);
        assert_eq!(link.window.room(), 0);
    }

    #[test]
    fn an_old_measurement_does_not_count() {
        let mut link = Link::wide();
        assert_eq!(link.carry(MIN, 80), MAX, "only a full window is measured");
        assert_eq!(link.wait(FEED_WINDOW_RESET_MS), MIN);
    }
}
