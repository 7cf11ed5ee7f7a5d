//! The export format of docs/export.md: a line of JSON for the header, for each key, and for their number. Not here:
//! where the keys come from or go to.

mod read;
#[cfg(test)]
mod tests;
mod unicode;

pub use read::read;

use crate::json::{bytes_field, escape};

const FORMAT: &str = "etch-export";
const VERSION: u64 = 1;

/// A key of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// It is not empty.
    pub key: Vec<u8>,
    /// Its value.
    pub value: Vec<u8>,
    /// Whether it had a lease.
    pub has_lease: bool,
}

/// The first line.
pub fn header(prefix: &[u8], revision: i64) -> String {
    let prefix = bytes_field("prefix", prefix, is_text);
    ascii_line(&format!(
        r#""format":"{FORMAT}","version":{VERSION},"revision":{revision},{prefix}"#
    ))
}

/// The line of a key.
pub fn line(key: &[u8], value: &[u8], lease: i64) -> String {
    let (key, value) = (bytes_field("key", key, is_text), bytes_field("value", value, is_text));
    let lease = if lease == 0 { String::new() } else { format!(r#","lease":"{lease:016x}""#) };
    ascii_line(&format!("{key},{value}{lease}"))
}

/// The last line, without which a file counts as truncated.
pub fn trailer(count: u64) -> String {
    ascii_line(&format!(r#""count":{count}"#))
}

fn is_text(text: &str) -> bool {
    !text.bytes().any(|byte| byte.is_ascii_control() && !b"\t\r\n".contains(&byte))
}

/// Only ASCII survives the code pages of Windows' editors and pipes.
fn ascii_line(fields: &str) -> String {
    format!("{{{}}}\n", escape(fields, |c| !c.is_ascii()))
}
