//! Formats log lines as JSON or for the console.

use std::fmt::Write as _;
use std::time::SystemTime;

use super::Level;
use super::timestamp::push_timestamp;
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

#[cfg(test)]
mod tests {
    use super::*;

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
