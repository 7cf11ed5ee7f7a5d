//! Logs to stderr in the format of etcd's tools: time, level, source file, message and JSON fields.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::time;

/// Logs the message `what` at info level. `place` is the source file to show.
pub fn info(place: &str, what: &str, fields: &[(&str, Value)]) {
    line("info", place, what, fields);
}

/// Logs a warning.
pub fn warn(place: &str, what: &str, fields: &[(&str, Value)]) {
    line("warn", place, what, fields);
}

fn line(level: &str, place: &str, what: &str, fields: &[(&str, Value)]) {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let now = i128::from(seconds) * time::SECOND;
    let mut text = format!("{}\t{level}\t{place}\t{what}", time::format(now));
    if !fields.is_empty() {
        let fields: Vec<String> =
            fields.iter().map(|(key, value)| format!("\"{key}\": {value}")).collect();
        text.push_str(&format!("\t{{{}}}", fields.join(", ")));
    }
    eprintln!("{text}");
}
