//! Rate limits for frames that are cheap for a client to send but cost the server work: pings,
//! resets, control frames and window updates. Pings follow the policy of Go's gRPC server. The
//! limits on CONTINUATION frames and protocol errors are in `codec`.

use std::time::{Duration, Instant};

use crate::limits::Limits;

/// The numbers of frames received since the last flood check, by type.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(crate) struct Counts {
    /// PING frames without ACK.
    pub(crate) pings: u32,
    /// RST_STREAM frames that the client has sent, or has caused the server to send.
    pub(crate) resets: u32,
    /// PRIORITY, GOAWAY and unknown frames, and empty or padded DATA frames. gRPC clients do not
    /// send such DATA frames.
    pub(crate) control: u32,
    /// SETTINGS frames. A single frame can change the flow-control window of every open stream.
    pub(crate) settings: u32,
    /// WINDOW_UPDATE frames.
    pub(crate) windows: u32,
    /// HEADERS frames. They earn the client credit for the WINDOW_UPDATE frames that may accompany
    /// a new stream.
    pub(crate) headers: u32,
    /// The streams that are open now.
    pub(crate) open: u32,
}

/// A token bucket whose burst is twice its rate per second.
struct Bucket {
    rate: f64,
    tokens: f64,
    at: Instant,
}

impl Bucket {
    fn new(rate: u32, now: Instant) -> Bucket {
        Bucket { rate: f64::from(rate), tokens: 2.0 * f64::from(rate), at: now }
    }

    fn take(&mut self, n: u32, now: Instant) -> bool {
        let elapsed = now.saturating_duration_since(self.at).as_secs_f64();
        self.at = now;
        self.tokens = (self.tokens + elapsed * self.rate).min(2.0 * self.rate) - f64::from(n);
        self.tokens >= 0.0
    }
}

/// The allowance of stream resets that are exempt from the rate limit. A client may legitimately
/// cancel all its open calls at once, and their deadlines may expire at the same time. A stream
/// that is reset as soon as it is opened adds nothing to the allowance.
struct FreeResets {
    since: Instant,
    /// The peak number of open streams in the current one-second period. `used` counts the resets
    /// that were exempted in that period.
    peak: u32,
    used: u32,
    /// The number of streams that were open at the previous check.
    open: u32,
}

impl FreeResets {
    /// Returns the number of resets above the allowance. The allowance for each second is twice the
    /// peak number of open streams.
    fn deduct(&mut self, counts: &Counts, now: Instant) -> u32 {
        if now.saturating_duration_since(self.since) >= Duration::from_secs(1) {
            self.since = now;
            self.peak = 0;
            self.used = 0;
        }
        self.peak = self.peak.max(std::mem::replace(&mut self.open, counts.open));
        let free = counts.resets.min(2 * self.peak - self.used);
        self.used += free;
        counts.resets - free
    }
}

/// What the server has sent to the client since the last flood check.
#[derive(Default)]
pub(crate) struct Sent {
    /// Whether headers or data were sent since the client's last ping. If so, the count of too
    /// early pings is reset.
    pub(crate) any: bool,
    /// The number of bytes sent in DATA frames.
    pub(crate) bytes: u64,
    /// The number of gRPC messages sent.
    pub(crate) messages: u64,
    /// A payload source failed in the middle of a message, and the connection must be closed: see
    /// [`PayloadSource::next`](crate::PayloadSource::next).
    pub(crate) is_broken: bool,
}

/// Which rule a client broke.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Fine,
    TooManyPings,
    Flood,
}

/// Checks one connection's frame counts against the limits.
pub(crate) struct FloodDetector {
    ping_strikes: u32,
    last_ping: Option<Instant>,
    min_time: Duration,
    idle_min_time: Duration,
    resets: Bucket,
    free_resets: FreeResets,
    control: Bucket,
    windows: Bucket,
    /// How many more WINDOW_UPDATE frames are exempt from the rate limit. The client earns this
    /// credit by receiving data and opening streams.
    earned: u64,
    /// Sent bytes below a whole KiB, which carry over to the next computation of window update
    /// credit.
    odd_bytes: u64,
}

/// The minimum interval between a client's pings while it has no open calls, unless
/// `keepalive_permit_without_stream` is set.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const MAX_STRIKES: u32 = 2;
/// A SETTINGS frame counts as one additional control frame for every this many open calls, because
/// it may change all their windows.
const STREAMS_PER_SETTING: u32 = 100;
/// The maximum number of WINDOW_UPDATE frames that a client can save up as exempt from the rate
/// limit. This is enough for 1 GiB of data in flight.
const MAX_EARNED: u64 = 1 << 21;

impl FloodDetector {
    pub(crate) fn new(limits: &Limits, now: Instant) -> FloodDetector {
        let permit = limits.keepalive_permit_without_stream;
        FloodDetector {
            ping_strikes: 0,
            last_ping: None,
            min_time: limits.keepalive_min_time,
            idle_min_time: if permit { limits.keepalive_min_time } else { IDLE_PING_INTERVAL },
            resets: Bucket::new(limits.max_resets_per_second, now),
            free_resets: FreeResets { since: now, peak: 0, used: 0, open: 0 },
            control: Bucket::new(limits.max_control_per_second, now),
            windows: Bucket::new(limits.max_window_updates_per_second, now),
            earned: 0,
            odd_bytes: 0,
        }
    }

    /// Checks the frames received since the last check against the ping policy and the rate limits.
    /// `calls` is the number of open calls.
    pub(crate) fn check_limits(
        &mut self,
        counts: &Counts,
        calls: u32,
        sent: &mut Sent,
        now: Instant,
    ) -> Verdict {
        let mut forgiven = 0;
        for _ in 0..counts.pings {
            // A ping that follows sent data does not count against the rate limit, because Go's
            // clients answer received data with a ping to estimate the bandwidth.
            forgiven += u32::from(sent.any);
            if self.ping_strikes_out(calls > 0, &mut sent.any, now) {
                return Verdict::TooManyPings;
            }
        }
        let settings = counts.settings * (1 + calls / STREAMS_PER_SETTING);
        let control = counts.control + settings + counts.pings - forgiven;
        let resets = self.free_resets.deduct(counts, now);
        let fine = (resets == 0 || self.resets.take(resets, now))
            && (control == 0 || self.control.take(control, now))
            && self.allows_window_updates(counts, sent, now);
        if fine { Verdict::Fine } else { Verdict::Flood }
    }

    /// Returns whether the client's WINDOW_UPDATE frames are within the rate limit. Two frames are
    /// exempt for each message sent, each KiB sent and each new stream.
    fn allows_window_updates(&mut self, counts: &Counts, sent: &mut Sent, now: Instant) -> bool {
        let bytes = std::mem::take(&mut sent.bytes) + self.odd_bytes;
        self.odd_bytes = bytes % 1024;
        let due =
            2 * (bytes / 1024 + std::mem::take(&mut sent.messages) + u64::from(counts.headers));
        self.earned = (self.earned + due).min(MAX_EARNED);
        let paid = u64::from(counts.windows).min(self.earned);
        self.earned -= paid;
        let left = counts.windows - paid as u32;
        left == 0 || self.windows.take(left, now)
    }

    fn ping_strikes_out(&mut self, has_calls: bool, has_sent: &mut bool, now: Instant) -> bool {
        let last = self.last_ping.replace(now);
        if std::mem::take(has_sent) {
            self.ping_strikes = 0;
            return false;
        }
        let min = if has_calls { self.min_time } else { self.idle_min_time };
        if last.is_some_and(|last| now.saturating_duration_since(last) < min) {
            self.ping_strikes += 1;
        }
        self.ping_strikes > MAX_STRIKES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pings(n: u32) -> Counts {
        Counts { pings: n, ..Counts::default() }
    }

    #[test]
    fn pings_in_haste_strike_out_and_sending_forgives() {
        let start = Instant::now();
        let limits = Limits::default();
        let at = |s| start + Duration::from_secs(s);
        let mut sent = Sent::default();
        let mut flood = FloodDetector::new(&limits, start);
        // The first ping is allowed, and so are pings that respect the minimum interval.
        for s in [1, 6, 11, 16] {
            assert_eq!(flood.check_limits(&pings(1), 1, &mut sent, at(s)), Verdict::Fine);
        }
        assert_eq!(flood.check_limits(&pings(2), 1, &mut sent, at(17)), Verdict::Fine);
        sent.any = true;
        assert_eq!(flood.check_limits(&pings(3), 1, &mut sent, at(18)), Verdict::Fine);
        assert_eq!(flood.check_limits(&pings(1), 1, &mut sent, at(19)), Verdict::TooManyPings);
    }

    #[test]
    fn without_calls_two_hours_hold() {
        let start = Instant::now();
        let mut sent = Sent::default();
        let mut every_minute = |limits: &Limits| {
            let mut flood = FloodDetector::new(limits, start);
            let at = |m: u64| start + Duration::from_secs(60 * m);
            let mut verdict = Verdict::Fine;
            for m in 1..=4 {
                verdict = flood.check_limits(&pings(1), 0, &mut sent, at(m));
            }
            verdict
        };
        let mut limits = Limits::default();
        assert_eq!(every_minute(&limits), Verdict::TooManyPings);
        limits.keepalive_permit_without_stream = true;
        assert_eq!(every_minute(&limits), Verdict::Fine);
    }

    #[test]
    fn floods_are_judged_by_rate() {
        let start = Instant::now();
        let limits = Limits { max_control_per_second: 10, ..Limits::default() };
        let mut flood = FloodDetector::new(&limits, start);
        let mut sent = Sent::default();
        let burst = |n| Counts { control: n, ..Counts::default() };
        assert_eq!(flood.check_limits(&burst(20), 1, &mut sent, start), Verdict::Fine);
        let later = start + Duration::from_secs(1);
        assert_eq!(flood.check_limits(&burst(10), 1, &mut sent, later), Verdict::Fine);
        assert_eq!(flood.check_limits(&burst(1), 1, &mut sent, later), Verdict::Flood);
    }

    #[test]
    fn all_open_calls_may_be_cancelled_at_once_but_not_again_and_again() {
        let now = Instant::now();
        let mut flood = FloodDetector::new(&Limits::default(), now);
        let mut turn = |resets, open| {
            let counts = Counts { resets, open, ..Counts::default() };
            flood.check_limits(&counts, open, &mut Sent::default(), now)
        };
        for expected in [Verdict::Fine, Verdict::Fine, Verdict::Flood] {
            assert_eq!(turn(0, 60_000), Verdict::Fine);
            assert_eq!(turn(60_000, 0), expected);
        }
    }

    #[test]
    fn a_ping_for_what_was_sent_is_no_flood() {
        let start = Instant::now();
        let limits = Limits { max_control_per_second: 10, ..Limits::default() };
        let mut flood = FloodDetector::new(&limits, start);
        let ping = pings(1);
        let mut sent = Sent::default();
        for _ in 0..1_000 {
            sent.any = true;
            assert_eq!(flood.check_limits(&ping, 1, &mut sent, start), Verdict::Fine);
        }
    }

    #[test]
    fn a_setting_weighs_as_much_as_it_moves() {
        let start = Instant::now();
        let limits = Limits { max_control_per_second: 10, ..Limits::default() };
        let mut sent = Sent::default();
        let one = Counts { settings: 1, ..Counts::default() };
        let mut verdict =
            |calls| FloodDetector::new(&limits, start).check_limits(&one, calls, &mut sent, start);
        assert_eq!(verdict(0), Verdict::Fine);
        assert_eq!(verdict(1_000), Verdict::Fine);
        assert_eq!(verdict(10_000), Verdict::Flood);
    }

    #[test]
    fn window_updates_are_earned_by_what_is_sent() {
        let start = Instant::now();
        let limits = Limits { max_window_updates_per_second: 10, ..Limits::default() };
        let windows = |n| Counts { windows: n, ..Counts::default() };
        let judged = |n, bytes, messages| {
            let mut sent = Sent { bytes, messages, ..Sent::default() };
            FloodDetector::new(&limits, start).check_limits(&windows(n), 1, &mut sent, start)
        };
        assert_eq!(judged(20, 0, 0), Verdict::Fine);
        assert_eq!(judged(21, 0, 0), Verdict::Flood);
        assert_eq!(judged(21, 1024, 0), Verdict::Fine);
        assert_eq!(judged(2_020, 1024 * 1000, 0), Verdict::Fine);
        assert_eq!(judged(2_021, 1024 * 1000, 0), Verdict::Flood);
        assert_eq!(judged(2_020, 0, 1000), Verdict::Fine);
        let opened = Counts { headers: 100, ..windows(220) };
        let mut sent = Sent::default();
        assert_eq!(
            FloodDetector::new(&limits, start).check_limits(&opened, 1, &mut sent, start),
            Verdict::Fine
        );
    }

    #[test]
    fn small_pieces_of_data_add_up() {
        let start = Instant::now();
        let limits = Limits { max_window_updates_per_second: 10, ..Limits::default() };
        let mut flood = FloodDetector::new(&limits, start);
        let mut sent = Sent::default();
        for _ in 0..100_000 {
            sent.bytes = 512;
            let one = Counts { windows: 1, ..Counts::default() };
            assert_eq!(flood.check_limits(&one, 1, &mut sent, start), Verdict::Fine);
        }
    }
}
