//! Decides when a large write may start: while few enough bytes are on their way through the log.
//!
//! A write cannot be dropped once it is in the log, and all later writes wait for it. So the window holds only what
//! the cluster completes within a target time. The window follows the measured latency, as BBR does for TCP, and
//! therefore works alike for a busy member, a busy leader behind this member, and a slow disk.

use std::time::{Duration, Instant};

/// How much the window may add to the latency of an idle cluster.
const DELAY_TARGET: Duration = Duration::from_millis(200);
/// The smallest window. A write that has had no more than this before and behind it measures the latency of an idle cluster.
const SIZE_MIN: u64 = 64 << 10;
/// The window before the first measurement.
const SIZE_INITIAL: u64 = 1 << 20;
/// The window grows to at most this multiple of the bytes that were really in flight.
const GROWTH_MAX: f64 = 4.0;
/// After this time without a new write, or twice the last latency if that is longer, one more write may start. The
/// writes in the window may have been lost on their way to the leader.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The bytes of large writes that one network thread may have in flight.
pub struct Window {
    size: u64,
    /// The total bytes of all writes so far.
    sent: u64,
    /// The value of `sent` after the newest write that has ended. Writes end in their order, so earlier ones are lost.
    ended: u64,
    sent_at: Instant,
    /// `None` until a write has succeeded.
    idle_latency: Option<Duration>,
    /// The duration of the last write that has succeeded.
    last_latency: Duration,
}

/// A write in flight.
#[derive(Clone, Copy)]
pub struct Sent {
    at: Instant,
    /// The bytes in flight before this write.
    ahead: u64,
    len: u64,
    /// The value of [`Window::sent`] after this write.
    end: u64,
}

impl Default for Window {
    fn default() -> Self {
        let sent_at = Instant::now();
        Self {
            size: SIZE_INITIAL,
            sent: 0,
            ended: 0,
            sent_at,
            idle_latency: None,
            last_latency: Duration::ZERO,
        }
    }
}

impl Window {
    /// Whether another write may start, whatever its size.
    pub fn has_room(&self, now: Instant) -> bool {
        self.sent - self.ended < self.size
            || now - self.sent_at >= PROBE_INTERVAL.max(2 * self.last_latency)
    }

    /// Records the start of a write.
    pub fn send(&mut self, now: Instant, len: u64) -> Sent {
        let ahead = self.sent - self.ended;
        self.sent += len;
        self.sent_at = now;
        Sent { at: now, ahead, len, end: self.sent }
    }

    /// Records the end of a write, and returns its duration. A failed write may not have been in the log.
    pub fn end(&mut self, now: Instant, write: Sent, has_succeeded: bool) -> Duration {
        self.ended = self.ended.max(write.end);
        let took = now - write.at;
        // If the cluster itself becomes slow, the window shrinks until a write has nearly no company.
        let was_alone = write.ahead.max(self.sent - write.end) <= SIZE_MIN;
        if has_succeeded {
            let earlier = self.idle_latency.filter(|_| !was_alone);
            self.idle_latency = Some(earlier.map_or(took, |earlier| earlier.min(took)));
            self.last_latency = took;
        }
        let idle_latency = self.idle_latency.unwrap_or_default();
        let target = DELAY_TARGET + idle_latency;
        // A write that has not queued at all doubles the window, also if the cluster is much slower than the target.
        let least = if took <= idle_latency * 9 / 8 { 2.0 } else { 0.0 };
        let factor = target.div_duration_f64(took).min(GROWTH_MAX).max(least);
        // The last write may exceed the window, so a window that must shrink leaves that write out.
        let (in_flight, least_size) = if took <= target {
            (write.ahead + write.len, self.size)
        } else {
            (write.ahead, SIZE_MIN)
        };
        self.size = ((in_flight as f64 * factor) as u64).max(least_size);
        took
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const LEN: u64 = 10_000;

    /// Keeps the window full for 20 s, with writes of `len` bytes. The cluster needs `each` for a write, and then a
    /// `delay` that it has for all writes at once. Returns the share of its capacity that was used in the last 10 s,
    /// and the longest latency.
    fn saturate(window: &mut Window, len: u64, each: Duration, delay: Duration) -> (f64, Duration) {
        let began = window.sent_at;
        let (mut now, mut busy_until) = (began, began);
        let mut in_flight = VecDeque::new();
        let (mut writes, mut longest) = (0, Duration::ZERO);
        while now - began < Duration::from_secs(20) {
            while window.has_room(now) {
                busy_until = busy_until.max(now) + each;
                in_flight.push_back((busy_until + delay, window.send(now, len)));
            }
            // The backlog also looks for room at each sweep.
            now = in_flight[0].0.min(now + Duration::from_millis(50));
            let Some((_, write)) = in_flight.pop_front_if(|(ends, _)| *ends <= now) else {
                continue;
            };
            let took = window.end(now, write, true);
            if now - began >= Duration::from_secs(10) {
                (writes, longest) = (writes + 1, longest.max(took));
            }
        }
        window.ended = window.sent;
        ((each * writes).as_secs_f64() / 10.0, longest)
    }

    #[test]
    fn the_window_uses_the_capacity_and_bounds_the_latency() {
        for len in [LEN, 10 * LEN, 100 * LEN] {
            // One window meets a cluster that becomes slower, faster, and more distant.
            let mut window = Window::default();
            for (each_us, delay_ms) in
                [(5000, 1), (20_000, 1), (100, 1), (200, 160), (200, 600), (1000, 1), (5000, 300)]
            {
                let each =
                    Duration::from_micros(each_us * len / LEN).min(Duration::from_millis(100));
                let delay = Duration::from_millis(delay_ms);
                let (used, longest) = saturate(&mut window, len, each, delay);
                assert!(used > 0.95, "{len}, {each:?}, {delay:?}: {used}");
                let bound = Duration::from_millis(700) + 2 * delay;
                assert!(longest < bound, "{len}, {each:?}, {delay:?}: {longest:?}");
            }
        }
    }

    #[test]
    fn steady_writes_over_a_long_link_never_wait() {
        let (pace, delay) = (Duration::from_millis(5), Duration::from_millis(320));
        let mut window = Window::default();
        let began = window.sent_at;
        let mut in_flight = VecDeque::new();
        for now in (0..2000).map(|step| began + pace * step) {
            while let Some(write) =
                in_flight.pop_front_if(|write: &mut Sent| write.at + delay <= now)
            {
                window.end(now, write, true);
            }
            assert!(window.has_room(now), "after {:?}", now - began);
            in_flight.push_back(window.send(now, LEN));
            if (now - began).subsec_millis() == 500 {
                let refused = window.send(now, LEN);
                window.end(now, refused, false);
            }
        }
    }

    #[test]
    fn lost_writes_do_not_close_the_window_for_long() {
        let mut window = Window::default();
        let began = window.sent_at;
        window.send(began, SIZE_INITIAL);
        assert!(!window.has_room(began));
        let now = began + PROBE_INTERVAL;
        assert!(window.has_room(now));
        let probe = window.send(now, LEN);
        assert!(!window.has_room(now));
        window.end(now, probe, true);
        assert!(window.has_room(now));
    }
}
