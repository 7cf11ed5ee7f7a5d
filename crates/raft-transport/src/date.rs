//! Formats and parses the timestamps of probes (RFC 3339).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcDateTime};

/// Writes a time in UTC, always with nine decimal places. Years before 1970 and after 9999 are clamped.
pub(crate) fn write(time: SystemTime) -> String {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = since.as_secs().try_into().unwrap_or(i64::MAX);
    let utc = UtcDateTime::from_unix_timestamp(seconds).unwrap_or(UtcDateTime::MAX);
    let date = utc.date();
    let (hour, minute, second) = utc.as_hms();
    format!("{date}T{hour:02}:{minute:02}:{second:02}.{:09}Z", since.subsec_nanos())
}

/// Parses an RFC 3339 timestamp with any UTC offset, between the years 1970 and 9999.
pub(crate) fn read(text: &str) -> Option<SystemTime> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    UNIX_EPOCH.checked_add(Duration::new(time.unix_timestamp().try_into().ok()?, time.nanosecond()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_and_read() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00.000000005Z"),
            (951_782_400, "2000-02-29T00:00:00.000000005Z"),
            (1_798_761_599, "2026-12-31T23:59:59.000000005Z"),
        ] {
            let time = UNIX_EPOCH + Duration::new(seconds, 5);
            assert_eq!(write(time), text);
            assert_eq!(read(text), Some(time));
        }
        let zoned = read("2026-12-31T23:59:59.25+01:30").expect("a time");
        assert_eq!(zoned, UNIX_EPOCH + Duration::from_millis((1_798_761_599 - 5400) * 1000 + 250));
    }

    #[test]
    fn times_at_the_ends_of_the_calendar_do_not_panic() {
        let far = UNIX_EPOCH + Duration::from_secs(1 << 40);
        assert_eq!(write(far), "9999-12-31T23:59:59.000000000Z");
        assert!(read("9999-12-31T23:59:59-23:59").is_some());
        assert_eq!(read("0000-01-01T00:00:00+23:59"), None);
    }

    #[test]
    fn what_is_no_time_is_not_read() {
        for text in
            ["", "T", "2026-12-31", "2026-13-01T00:00:00Z", "2026-1-1T0:0:0é", "x-1-1T0:0:0Z"]
        {
            assert_eq!(read(text), None, "{text:?}");
        }
    }
}
