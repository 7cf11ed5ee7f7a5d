//! The format of docs/operators/export.md: JSON lines, with a header, one line for each key, and a
//! trailer with the number of keys.

mod read;
#[cfg(test)]
mod tests;
mod unicode;

pub use read::{Header, read, read_with_prefix};

use crate::json::{bytes_field, escape};

const FORMAT: &str = "etch-export";
const VERSION: u64 = 1;

/// A key and its value, read from an export file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key, which is never empty.
    pub key: Vec<u8>,
    /// The key's value.
    pub value: Vec<u8>,
    /// Whether the key had a lease when it was exported.
    pub has_lease: bool,
}

/// Formats the header, which is the first line of an export file.
pub fn header(prefix: &[u8], revision: i64) -> String {
    let prefix = bytes_field("prefix", prefix, is_text);
    let fields = format!(r#""format":"{FORMAT}","version":{VERSION},"revision":{revision}"#);
    ascii(format!("{{{fields},{prefix}}}\n"))
}

/// Formats the export line for one key.
pub fn line(key: &[u8], value: &[u8], lease: i64) -> String {
    let key = bytes_field("key", key, is_text);
    let value = bytes_field("value", value, is_text);
    let lease = if lease == 0 { String::new() } else { format!(r#","lease":"{lease:016x}""#) };
    ascii(["{", &key, ",", &value, &lease, "}\n"].concat())
}

/// Formats the last line of an export file. A file without this line counts as truncated.
pub fn trailer(count: u64) -> String {
    format!("{{\"count\":{count}}}\n")
}

fn is_text(text: &str) -> bool {
    let is_allowed = |byte: u8| !byte.is_ascii_control() || matches!(byte, b'\t' | b'\r' | b'\n');
    // Without an early exit, the compiler uses vector instructions.
    text.bytes().fold(true, |all, byte| all & is_allowed(byte))
}

/// Escapes all non-ASCII characters in a line of JSON, because Windows editors and pipes may corrupt
/// such characters.
fn ascii(line: String) -> String {
    if line.is_ascii() { line } else { escape(&line, |c| !c.is_ascii()) }
}
