//! Functions for writing JSON output.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Formats a JSON field: `"NAME":"text"` for UTF-8 that `is_text` accepts, and otherwise
/// `"NAME_base64":"..."`.
pub fn bytes_field(name: &str, bytes: &[u8], is_text: fn(&str) -> bool) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if is_text(text) => {
            ["\"", name, "\":", &serde_json::to_string(text).unwrap_or_default()].concat()
        }
        _ => ["\"", name, "_base64\":\"", &STANDARD.encode(bytes), "\""].concat(),
    }
}

/// Replaces the characters that `needs_escape` selects with `\u` escapes. Those characters must
/// occur only inside the strings of `json`.
pub fn escape(json: &str, needs_escape: impl Fn(char) -> bool) -> String {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        if !needs_escape(c) {
            out.push(c);
            continue;
        }
        for unit in c.encode_utf16(&mut [0; 2]) {
            let _ = write!(out, "\\u{unit:04x}");
        }
    }
    out
}
