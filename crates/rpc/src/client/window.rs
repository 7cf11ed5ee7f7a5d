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
/// The smallest window of a connection.
pub(super) const CONNECTION_WINDOW_MIN: usize = 2 * WINDOW_MIN;
/// A connection's window grows by the bytes that have arrived in one such period.
const RATE_PERIOD: Duration = Duration::from_millis(500);

/// The window of a connection. It is refilled as bytes arrive, whether or not the calls consume them.
pub(super) struct ConnectionWindow {
    /// The size of the window at the last refill.
    size: usize,
    /// The bytes that have arrived since the last refill.
    used: usize,
    /// The sum of the early windows of the connection's streams.
    pub(super) early: usize,
    period_start: Instant,
    /// The bytes that have arrived in the previous and in the current `RATE_PERIOD`.
    arrived: [usize; 2],
}

impl ConnectionWindow {
    /// Creates a window of `CONNECTION_WINDOW_MIN` bytes.
    pub(super) fn new() -> Self {
        Self {
            size: CONNECTION_WINDOW_MIN,
            used: 0,
            early: 0,
            period_start: now(),
            arrived: [0; 2],
        }
    }

    /// Counts bytes that have arrived. Returns whether a refill is due.
    pub(super) fn consume(&mut self, len: usize) -> bool {
        self.used += len;
        self.used >= CONNECTION_WINDOW_MIN / 4
    }

    /// Adapts the window to the link's rate, and returns the increment for a WINDOW_UPDATE frame.
    pub(super) fn refill(&mut self) -> usize {
        let now = now();
        let elapsed = now - self.period_start;
        if elapsed >= RATE_PERIOD {
            self.arrived = [if elapsed < 2 * RATE_PERIOD { self.arrived[1] } else { 0 }, 0];
            self.period_start = now;
        }
        let used = std::mem::take(&mut self.used);
        self.arrived[1] += used;
        let carried = self.arrived[0].max(self.arrived[1]).min(EARLY_WINDOW_BYTES_MAX);
        // A window that has been granted cannot be taken back.
        let open = self.size.saturating_sub(used);
        self.size = open.max(CONNECTION_WINDOW_MIN + carried.max(self.early));
        self.size - open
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
        self.early += taken.fetch_update(Relaxed, Relaxed, take).map_or(0, more);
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
