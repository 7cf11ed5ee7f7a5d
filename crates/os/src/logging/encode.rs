//! Formats log lines as JSON or for the console.

use std::fmt::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use time::UtcDateTime;

use super::Level;
use super::value::{Value, push_json_string};

/// The standard parts of every log line, which come before its fields.
pub(super) struct Head<'a> {
    pub level: Level,
    pub now: SystemTime,
    pub logger: Option<&'a str>,
    pub file: &'a str,
    pub line: u32,
    pub message: &'a str,
}

/// The fields of a line, in the order in which they are added.
pub struct Fields<'a> {
    out: &'a mut String,
    first: bool,
    separator: &'static str,
    colon: &'static str,
}

impl Fields<'_> {
    /// Adds a field.
    pub fn add(&mut self, key: &str, value: &(impl Value + ?Sized)) {
        if !self.first {
            self.out.push_str(self.separator);
        }
        self.first = false;
        push_json_string(self.out, key);
        self.out.push_str(self.colon);
        value.json(self.out);
    }
}

pub(super) fn json(out: &mut String, head: &Head<'_>, fields: impl FnOnce(&mut Fields<'_>)) {
    out.push_str("{\"level\":\"");
    out.push_str(head.level.name());
    out.push_str("\",\"ts\":\"");
    push_timestamp(out, head.now);
    out.push('"');
    if let Some(logger) = head.logger {
        out.push_str(",\"logger\":");
        push_json_string(out, logger);
    }
    out.push_str(",\"caller\":\"");
    push_caller(out, head.file, head.line);
    out.push_str("\",\"msg\":");
    push_json_string(out, head.message);
    fields(&mut Fields { out, first: false, separator: ",", colon: ":" });
    out.push_str("}\n");
}

pub(super) fn console(out: &mut String, head: &Head<'_>, fields: impl FnOnce(&mut Fields<'_>)) {
    push_timestamp(out, head.now);
    out.push('\t');
    out.push_str(head.level.name());
    out.push('\t');
    if let Some(logger) = head.logger {
        out.push_str(logger);
        out.push('\t');
    }
    push_caller(out, head.file, head.line);
    out.push('\t');
    out.push_str(head.message);
    let before = out.len();
    out.push_str("\t{");
    let mut list = Fields { out, first: true, separator: ", ", colon: ": " };
    fields(&mut list);
    if list.first {
        out.truncate(before);
        out.push('\n');
    } else {
        out.push_str("}\n");
    }
}

/// Appends the source location in short form: line 12 of `crates/server/src/http/pages.rs` becomes
/// `server/http/pages.rs:12`.
fn push_caller(out: &mut String, file: &str, line: u32) {
    let file = file.rfind("crates/").map_or(file, |at| &file[at + "crates/".len()..]);
    match file.split_once("src/") {
        Some((krate, rest)) => {
            out.push_str(krate);
            out.push_str(rest);
        }
        None => out.push_str(file),
    }
    let _ = write!(out, ":{line}");
}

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

    #[test]
    fn callers_are_short() {
        for (file, text) in [
            ("crates/server/src/run.rs", "server/run.rs:7"),
            ("/build/crates/server/src/http/pages.rs", "server/http/pages.rs:7"),
            ("src/main.rs", "main.rs:7"),
            ("elsewhere.rs", "elsewhere.rs:7"),
        ] {
            let mut out = String::new();
            push_caller(&mut out, file, 7);
            assert_eq!(out, text);
        }
    }
}
