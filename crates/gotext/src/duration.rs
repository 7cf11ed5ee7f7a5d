//! Durations such as `1m30s`, as Go's `time` package reads and prints them.

use std::fmt;
use std::time::Duration;

use crate::quote;

/// The magnitude of the smallest `i64`.
const LIMIT: u64 = 1 << 63;

/// Why a text is not a duration. Displays as the message of Go's `time.ParseDuration`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DurationError {
    /// This text is malformed or out of range.
    Invalid(String),
    /// A number in this text has no unit.
    MissingUnit(String),
    /// A number has an unknown unit.
    UnknownUnit {
        /// The unknown unit.
        unit: String,
        /// The whole duration.
        text: String,
    },
}

impl fmt::Display for DurationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(text) => write!(f, "time: invalid duration {}", quote(text)),
            Self::MissingUnit(text) => write!(f, "time: missing unit in duration {}", quote(text)),
            Self::UnknownUnit { unit, text } => {
                write!(f, "time: unknown unit {} in duration {}", quote(unit), quote(text))
            }
        }
    }
}

impl std::error::Error for DurationError {}

/// Parses a duration as Go's `time.ParseDuration` does, and returns nanoseconds.
///
/// # Errors
///
/// Returns an error if the duration is malformed or out of range.
pub fn parse_duration(text: &str) -> Result<i64, DurationError> {
    parse(text, false)
}

/// Like [`parse_duration`], but also accepts the unit `d` (24 hours). For settings that exist only
/// in etch.
///
/// # Errors
///
/// Returns an error if the duration is malformed or out of range.
pub fn parse_duration_with_days(text: &str) -> Result<i64, DurationError> {
    parse(text, true)
}

fn parse(text: &str, has_days: bool) -> Result<i64, DurationError> {
    let invalid = || DurationError::Invalid(text.to_owned());
    let mut rest = text.trim_prefix(['-', '+']);
    match rest {
        "0" => return Ok(0),
        "" => return Err(invalid()),
        _ => {}
    }
    let mut total: u128 = 0;
    while !rest.is_empty() {
        let (whole, after) = split_digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), split_digits);
        if whole.is_empty() && fraction.is_empty() {
            return Err(invalid());
        }
        let whole = whole.bytes().try_fold(0, push_digit).ok_or_else(invalid)?;
        let end = after.find(|c: char| c == '.' || c.is_ascii_digit()).unwrap_or(after.len());
        let (name, next) = after.split_at(end);
        let unit: u64 = match name {
            "" => return Err(DurationError::MissingUnit(text.to_owned())),
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "d" if has_days => 86_400_000_000_000,
            _ => {
                return Err(DurationError::UnknownUnit {
                    unit: name.to_owned(),
                    text: text.to_owned(),
                });
            }
        };
        total += u128::from(whole) * u128::from(unit) + fraction_of(unit, fraction);
        if total > LIMIT.into() {
            return Err(invalid());
        }
        rest = next;
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    i64::try_from(sign * total.cast_signed()).map_err(|_| invalid())
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

fn push_digit(number: u64, digit: u8) -> Option<u64> {
    number.checked_mul(10)?.checked_add((digit - b'0').into()).filter(|next| *next <= LIMIT)
}

/// Returns the fraction `0.digits` of `unit`, in nanoseconds. Like Go, uses floating point only for
/// the fraction, so that the rounding is the same.
fn fraction_of(unit: u64, digits: &str) -> u128 {
    let mut number = 0;
    let mut scale = 1.0;
    for digit in digits.bytes() {
        let Some(next) = push_digit(number, digit) else { break };
        number = next;
        scale *= 10.0;
    }
    (number as f64 * (unit as f64 / scale)) as u128
}

/// Formats a duration as Go's `time.Duration.String` does: `1.5s`, `300ms`, `10m0s`, `0s`.
pub fn duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", decimal(nanos, 3)),
        1_000_000..1_000_000_000 => format!("{}ms", decimal(nanos, 6)),
        _ => {
            let minutes = nanos / 60_000_000_000;
            let seconds = decimal(nanos % 60_000_000_000, 9);
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{seconds}s"),
                (0, minutes) => format!("{minutes}m{seconds}s"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

/// Like [`duration`], but takes nanoseconds, which may be negative.
pub fn duration_ns(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    format!("{sign}{}", duration(Duration::from_nanos(nanos.unsigned_abs())))
}

/// Formats `n` with a decimal point before its last `places` digits, without trailing zeros.
fn decimal(n: u128, places: u32) -> String {
    let unit = 10u128.pow(places);
    let text = format!("{}.{:0width$}", n / unit, n % unit, width = places as usize);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_a_unit_only_where_they_are_asked_for() {
        for (days, hours) in [("90d", "2160h"), ("1d12h", "36h"), ("-1d", "-24h"), ("1.5d", "36h")]
        {
            assert_eq!(parse_duration_with_days(days), parse_duration(hours));
            assert!(parse_duration(days).is_err());
        }
        assert!(parse_duration_with_days("999999d").is_err());
    }

    #[test]
    fn durations_are_printed_and_read_back() {
        for (nanos, text) in [
            (0, "0s"),
            (999, "999ns"),
            (1_100, "1.1µs"),
            (2_129_507, "2.129507ms"),
            (300_000_000, "300ms"),
            (-5_000_000_000, "-5s"),
            (60_000_000_000, "1m0s"),
            (3_661_000_000_001, "1h1m1.000000001s"),
            (i64::MAX, "2562047h47m16.854775807s"),
            (i64::MIN, "-2562047h47m16.854775808s"),
        ] {
            assert_eq!(duration_ns(nanos), text);
            assert_eq!(parse_duration(text), Ok(nanos));
        }
    }

    #[test]
    fn other_forms_are_read_as_go_reads_them() {
        for (text, nanos) in [
            ("0", 0),
            ("+1us", 1_000),
            ("-1.5h", -5_400_000_000_000),
            ("1.0000000015s", 1_000_000_001),
            (".5s5.s", 5_500_000_000),
            ("0.3333333333333333333h", 1_200_000_000_000),
            ("9007199254740993ns", (1 << 53) + 1),
        ] {
            assert_eq!(parse_duration(text), Ok(nanos), "{text}");
        }
        let error_of = |text: &str| parse_duration(text).expect_err(text).to_string();
        for text in ["", "x", "-", ".s", "9999999h", "9223372036854775808ns"] {
            assert_eq!(error_of(text), format!("time: invalid duration \"{text}\""));
        }
        for text in ["5", "-1", "5s3", "1.2.3s"] {
            let error = format!("time: missing unit in duration \"{text}\"");
            assert_eq!(error_of(text), error);
        }
        assert_eq!(error_of("5x"), "time: unknown unit \"x\" in duration \"5x\"");
    }
}
