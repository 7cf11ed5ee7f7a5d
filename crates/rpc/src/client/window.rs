//! The sizes of the receive windows of a connection and its streams.
//!
//! A large response needs a large window to arrive in few round trips. But the server sends all that
//! the windows allow, and on a narrow link those bytes wait in the buffers of a load balancer, ahead
//! of the lease renewals of the same connection. So a large response gets a large window only after
//! its first bytes have shown that the link can carry that window within `QUEUE_TIME`. The
//! connection's window limits the sum of many small windows in the same way.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::clock::now;
use crate::codec::frame::DEFAULT_WINDOW;

/// The initial receive window of a stream, in bytes. The window grows with the number of bytes that
/// the stream's reader has consumed.
pub(super) const WINDOW_MIN: usize = 256 << 10;
/// The largest window of a large response. Linux's default send buffer allows no more than this in
/// one round trip.
pub(super) const WINDOW_MAX: usize = 4 << 20;
/// The largest window of any other stream, unless a single message needs more. A watch pauses too
/// often to show the link's rate, so its window must suit a narrow link.
pub(super) const STREAM_WINDOW_MAX: usize = 1 << 20;
/// The total size of the windows that a process opens early for large responses, before their
/// readers have consumed much. The windows of further responses grow gradually, so that a crowd of
/// slow readers does not cost `WINDOW_MAX` each.
pub(super) const EARLY_WINDOW_BYTES_MAX: usize = 8 * WINDOW_MAX;
/// The part of [`EARLY_WINDOW_BYTES_MAX`] that streams have taken.
pub(super) static EARLY_WINDOW_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The time in which the link must be able to carry all early windows.
const QUEUE_TIME: Duration = Duration::from_secs(1);
/// How many bytes of a response must have arrived before their rate counts. Fewer bytes may be a
/// burst that a rate limiter has let through.
const SAMPLE_BYTES_MIN: usize = WINDOW_MIN - WINDOW_MIN / 8;
/// The period in which a connection counts arriving bytes, to learn the rate of its link.
const RATE_PERIOD: Duration = Duration::from_millis(500);
/// The most bytes that arrive before a connection's window is refilled.
const REFILL_BYTES_MAX: usize = 128 << 10;

/// The window of a connection: HTTP/2's initial window, plus the most bytes that have arrived in one
/// `RATE_PERIOD`. It starts small, because the connections of all threads share one link. It is refilled
/// as bytes arrive, whether or not the calls consume them.
pub(super) struct ConnectionWindow {
    size: usize,
    /// The bytes that have arrived since the last refill.
    used: usize,
    period_start: Instant,
    /// The bytes that have arrived since `period_start`.
    arrived: usize,
}

impl ConnectionWindow {
    pub(super) fn new() -> Self {
        Self { size: DEFAULT_WINDOW as usize, used: 0, period_start: now(), arrived: 0 }
    }

    /// Counts bytes that have arrived. Returns the increment for a WINDOW_UPDATE frame, or 0.
    pub(super) fn consume(&mut self, len: usize) -> usize {
        self.used += len;
        if self.used < REFILL_BYTES_MAX.min(self.size / 4) {
            return 0;
        }
        let now = now();
        if now - self.period_start >= RATE_PERIOD {
            (self.period_start, self.arrived) = (now, 0);
        }
        let used = std::mem::take(&mut self.used);
        self.arrived += used;
        let wanted = DEFAULT_WINDOW as usize + self.arrived.min(EARLY_WINDOW_BYTES_MAX);
        let growth = wanted.saturating_sub(self.size);
        self.size += growth;
        used + growth
    }
}

/// Returns the window of a stream that is no [`LargeResponse`], after `taken` bytes were consumed.
pub(super) fn stream_window(taken: usize) -> usize {
    (taken / 4).clamp(WINDOW_MIN, STREAM_WINDOW_MAX)
}

/// The window of a list or a download.
pub(super) struct LargeResponse {
    /// The expected size of the response.
    expected: usize,
    /// When the first bytes were seen.
    began: Option<Instant>,
    /// The stream's share of [`EARLY_WINDOW_BYTES_MAX`].
    pub(super) early: usize,
}

impl LargeResponse {
    pub(super) fn new(expected: usize) -> Self {
        Self { expected, began: None, early: 0 }
    }

    /// Returns the window after `received` bytes. Adds any growth of the early window to `taken`,
    /// the early windows of the process.
    pub(super) fn window(&mut self, received: usize, taken: &AtomicUsize) -> usize {
        let carried = self.carried(received);
        let wanted = self.expected.min(WINDOW_MAX) - self.early;
        // Steps of `WINDOW_MIN` avoid a WINDOW_UPDATE for each small change of the rate.
        let more = |taken: usize| {
            let room = carried.min(EARLY_WINDOW_BYTES_MAX).saturating_sub(taken);
            wanted.min(room - room % WINDOW_MIN)
        };
        let take = |taken: usize| (more(taken) > 0).then(|| taken + more(taken));
        self.early += taken.try_update(Relaxed, Relaxed, take).map_or(0, more);
        (received / 4).min(carried).max(self.early).clamp(WINDOW_MIN, WINDOW_MAX)
    }

    /// Estimates how many bytes of this response the link carries in `QUEUE_TIME`.
    fn carried(&mut self, received: usize) -> usize {
        if received == 0 {
            return 0;
        }
        let now = now();
        let elapsed = now - *self.began.get_or_insert(now);
        if received < SAMPLE_BYTES_MIN {
            return 0;
        }
        // The cast saturates if no time has passed.
        (received as f64 * QUEUE_TIME.div_duration_f64(elapsed)) as usize
    }
}
