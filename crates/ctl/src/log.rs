//! Writes JSON log lines to standard error, in the format of etcd's client. Errors that end a
//! command are printed as plain text instead.

use std::io::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use time::UtcDateTime;

use crate::display::json;

/// Writes a line with this level and message, and these fields.
pub fn line(level: &str, message: &str, fields: &[(&str, &str)]) {
    let now = stamp(UNIX_EPOCH.elapsed().unwrap_or_default());
    let mut text = format!("{{\"level\":\"{level}\",\"ts\":\"{now}\",\"msg\":");
    json::plain_text(message, &mut text);
    for (name, value) in fields {
        text.push(',');
        json::plain_text(name, &mut text);
        text.push(':');
        json::plain_text(&etch_cli::redact::assignments(value), &mut text);
    }
    text.push_str("}\n");
    // A failure to write to standard error cannot be reported.
    let _ = etch_cli::stdio::stderr().write_all(text.as_bytes());
}

/// Formats a Unix time as in `2006-01-02T15:04:05.000000Z`. Times after the year 9999 are clamped.
fn stamp(since: Duration) -> String {
    let seconds = since.as_secs().try_into().unwrap_or(i64::MAX);
    let utc = UtcDateTime::from_unix_timestamp(seconds).unwrap_or(UtcDateTime::MAX);
    let date = utc.date();
    let (hour, minute, second) = utc.as_hms();
    format!("{date}T{hour:02}:{minute:02}:{second:02}.{:06}Z", since.subsec_micros())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_those_of_the_calendar() {
        let stamp = |seconds, micros: u32| stamp(Duration::new(seconds, micros * 1_000));
        assert_eq!(stamp(u64::MAX, 0), "9999-12-31T23:59:59.000000Z");
        assert_eq!(stamp(0, 0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(stamp(951_782_400, 7), "2000-02-29T00:00:00.000007Z");
        assert_eq!(stamp(1_795_261_640, 211_700), "2026-11-21T11:47:20.211700Z");
    }
}
