//! Reads the clock, and converts between nanoseconds since 1970 and Go's JSON time format (RFC 3339 with nanoseconds).

use std::time::{SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The number of nanoseconds in a second.
pub const SECOND: i128 = 1_000_000_000;
/// Go's zero `time.Time`, which is the start of the year 1.
pub const ZERO: i128 = -62_135_596_800 * SECOND;
/// The earliest time that RFC 3339 can express: the start of the year 0.
const FIRST: i128 = -62_167_219_200 * SECOND;
/// The latest time that RFC 3339 can express: the end of the year 9999.
const LAST: i128 = 253_402_300_800 * SECOND - 1;

/// Returns the current time in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Reads a time such as `2016-04-01T09:30:00.25+02:00`.
pub fn parse(text: &str) -> Option<i128> {
    OffsetDateTime::parse(text, &Rfc3339).ok().map(OffsetDateTime::unix_timestamp_nanos)
}

/// Writes a time in UTC, without zeros at the end of its fraction. Years before 0 and after 9999 are clamped.
pub fn format(at: i128) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(at.clamp(FIRST, LAST)).ok();
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_and_written_as_go_does() {
        let rows = [
            ("1970-01-01T00:00:00Z", 0, "1970-01-01T00:00:00Z"),
            ("0001-01-01T00:00:00Z", ZERO, "0001-01-01T00:00:00Z"),
            ("2000-02-29T00:00:00.5Z", 951_782_400_500_000_000, "2000-02-29T00:00:00.5Z"),
            (
                "2026-11-21T13:58:47.257682925+02:00",
                1_795_262_327_257_682_925,
                "2026-11-21T11:58:47.257682925Z",
            ),
        ];
        for (text, nanos, utc) in rows {
            assert_eq!(parse(text), Some(nanos), "{text}");
            assert_eq!(format(nanos), utc);
        }
        assert_eq!(format(i128::MIN), "0000-01-01T00:00:00Z");
        assert_eq!(format(i128::MAX), "9999-12-31T23:59:59.999999999Z");
        for text in
            ["", "2026", "2026-11-21T13:58:47", "2026-11-21T13:58:47.x", "2026-11-21T13:58:47+x"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
