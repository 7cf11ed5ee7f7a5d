//! Flow control for received data: the windows of the connection and of its streams.
//! `crate::admission` decides which request may send next.
//!
//! A client may open any number of streams, and each begins with the initial window. Withholding
//! the connection's window would deadlock a client that spreads it over all its streams. So a
//! connection with many waiting requests is *throttled*: a SETTINGS frame lowers the initial window
//! of all streams, and each gets what it needs by WINDOW_UPDATE.

use super::Mux;
use super::frame::{self, DEFAULT_WINDOW, MAX_WINDOW, kind, setting};
use super::streams::Key;

/// The initial window of a stream on a throttled connection: room for a message's length, and for most small requests.
const THROTTLED_WINDOW: u32 = 256;

/// The policy for refilling a stream's receive window.
#[derive(Clone, Copy)]
pub(crate) enum Refill {
    /// For a single request: open the window just far enough for the body to reach this many bytes.
    UpTo(u64),
    /// For a streaming call: refill the window as the handler reads. When throttling lowers the
    /// initial window, one WINDOW_UPDATE makes up the difference permanently, and `is_compensated`
    /// is set.
    AsRead { is_compensated: bool },
}

impl Default for Refill {
    fn default() -> Refill {
        Refill::UpTo(0)
    }
}

impl Mux {
    /// The initial window of a stream. A client may use HTTP/2's default until it has read our settings.
    pub(super) fn stream_window(&self) -> u32 {
        self.limits.initial_stream_window.max(DEFAULT_WINDOW)
    }

    /// Returns received bytes to the connection's window once they have been used.
    pub(crate) fn release(&mut self, n: u32) {
        let window = self.limits.initial_connection_window.max(DEFAULT_WINDOW);
        self.release_at(n, window / 4);
    }

    pub(super) fn release_at(&mut self, n: u32, least: u32) {
        self.unreleased += n;
        if self.unreleased >= least {
            let by = std::mem::take(&mut self.unreleased);
            self.recv_window += i64::from(by);
            self.put_window_update(0, by);
        }
    }

    /// Opens a stream's window, as far as its [`Refill`] allows, after `n` of its bytes have been used.
    pub(super) fn release_stream(&mut self, key: Key, n: u32) {
        let least = self.stream_window() / 2;
        let Some(stream) = self.streams.get(key) else { return };
        if matches!(stream.refill, Refill::UpTo(_)) {
            return self.top_up(key);
        }
        stream.unreleased += n;
        if stream.unreleased >= least && !stream.recv_ended {
            let by = std::mem::take(&mut stream.unreleased);
            stream.recv_window += i64::from(by);
            self.put_window_update(key.id, by);
        }
    }

    /// Lets the client send the first `total` bytes of a request's body.
    pub(crate) fn allow(&mut self, key: Key, total: usize) {
        self.set_refill(key, Refill::UpTo(total as u64));
    }

    /// Makes a streaming call's receive window refill as the handler reads the data.
    pub(crate) fn refill_as_read(&mut self, key: Key) {
        self.set_refill(key, Refill::AsRead { is_compensated: false });
    }

    fn set_refill(&mut self, key: Key, refill: Refill) {
        if let Some(stream) = self.streams.get(key) {
            stream.refill = refill;
            self.top_up(key);
        }
    }

    /// The bytes of a body that have arrived; `None` if no more can come.
    pub(crate) fn received(&mut self, key: Key) -> Option<u64> {
        self.streams.get(key).filter(|stream| !stream.recv_ended).map(|stream| stream.received)
    }

    pub(crate) fn is_throttled(&self) -> bool {
        self.is_throttled
    }

    /// Lowers the initial window of all streams, or restores it. The lower window is not enforced, because data may be in
    /// flight: a client that ignores it runs into [`crate::Limits::max_partial_bytes`].
    pub(crate) fn throttle(&mut self, is_throttled: bool) {
        if std::mem::replace(&mut self.is_throttled, is_throttled) == is_throttled {
            return;
        }
        let window = if is_throttled { THROTTLED_WINDOW } else { self.stream_window() };
        self.out.put(&frame::head(6, kind::SETTINGS, 0, 0));
        self.out.put(&setting::INITIAL_WINDOW_SIZE.to_be_bytes());
        self.out.put(&window.to_be_bytes());
        if is_throttled {
            let keys: Vec<Key> = self.streams.all().map(|(key, _)| key).collect();
            keys.into_iter().for_each(|key| self.top_up(key));
        }
    }

    /// Sends a WINDOW_UPDATE if the stream's receive window is smaller than its [`Refill`] policy
    /// requires.
    fn top_up(&mut self, key: Key) {
        let lowered = if self.is_throttled { self.stream_window() - THROTTLED_WINDOW } else { 0 };
        let Some(stream) = self.streams.get(key).filter(|stream| !stream.recv_ended) else {
            return;
        };
        let by = match &mut stream.refill {
            Refill::UpTo(total) => {
                // Stay below HTTP/2's maximum window. For a larger body, the window is opened again
                // as the data arrives.
                let missing = total.saturating_sub(stream.received).min(MAX_WINDOW as u64 / 2);
                let window = stream.recv_window - i64::from(lowered);
                if missing == 0 { 0 } else { missing as i64 - window }
            }
            Refill::AsRead { is_compensated } if lowered > 0 && !*is_compensated => {
                *is_compensated = true;
                i64::from(lowered)
            }
            Refill::AsRead { .. } => 0,
        };
        if by > 0 {
            stream.recv_window += by;
            self.put_window_update(key.id, by as u32);
        }
    }

    fn put_window_update(&mut self, stream: u32, by: u32) {
        self.out.put(&frame::head(4, kind::WINDOW_UPDATE, 0, stream));
        self.out.put(&by.to_be_bytes());
    }
}
