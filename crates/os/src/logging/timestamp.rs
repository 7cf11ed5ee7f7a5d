//! Formats the timestamps of log lines.

use std::fmt::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use time::UtcDateTime;

/// Appends `now` in UTC with microseconds, as in `2006-01-02T15:04:05.999999Z`. Years before 1970
/// and after 9999 are clamped.
pub(super) fn push_timestamp(out: &mut String, now: SystemTime) {
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = since.as_secs().try_into().unwrap_or(i64::MAX);
    let utc = UtcDateTime::from_unix_timestamp(seconds).unwrap_or(UtcDateTime::MAX);
    let date = utc.date();
    let (hour, minute, second) = utc.as_hms();
    let _ = write!(out, "{date}T{hour:02}:{minute:02}:{second:02}.{:06}Z", since.subsec_micros());
}

/// A timestamp formatter with a cache. Within one second, only the microseconds are formatted
/// again.
#[derive(Debug, Default)]
pub struct Timestamps {
    second: u64,
    text: String,
}

/// The length of the part of a timestamp that comes before the microseconds.
const UP_TO_MICROS: usize = "2006-01-02T15:04:05.".len();

impl Timestamps {
    /// Formats `now` as the timestamp of a log line, without quotes.
    pub fn at(&mut self, now: SystemTime) -> &str {
        let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        if self.text.is_empty() || self.second != since.as_secs() {
            self.second = since.as_secs();
            self.text.clear();
            push_timestamp(&mut self.text, now);
        } else {
            self.text.truncate(UP_TO_MICROS);
            let micros = since.subsec_micros();
            let digit = |unit| char::from(b'0' + (micros / unit % 10) as u8);
            self.text.extend([100_000, 10_000, 1_000, 100, 10, 1].map(digit));
            self.text.push('Z');
        }
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn times_are_utc() {
        for (seconds, micros, text) in [
            (0, 0, "1970-01-01T00:00:00.000000Z"),
            (951_782_400, 5, "2000-02-29T00:00:00.000005Z"),
            (1_795_239_381, 933_049, "2026-11-21T05:36:21.933049Z"),
            (4_107_542_399, 999_999, "2100-02-28T23:59:59.999999Z"),
            (4_107_542_400, 0, "2100-03-01T00:00:00.000000Z"),
            (1 << 40, 0, "9999-12-31T23:59:59.000000Z"),
        ] {
            let mut out = String::new();
            push_timestamp(&mut out, UNIX_EPOCH + Duration::new(seconds, micros * 1_000));
            assert_eq!(out, text);
        }
    }

    #[test]
    fn times_that_follow_each_other_are_the_same_texts() {
        let mut times = Timestamps::default();
        for micros in [1_999_999, 2_000_000, 2_000_001, 2_123_456, 60_000_007] {
            let now = UNIX_EPOCH + Duration::from_micros(micros);
            let mut alone = String::new();
            push_timestamp(&mut alone, now);
            assert_eq!(times.at(now), alone);
        }
    }
}
