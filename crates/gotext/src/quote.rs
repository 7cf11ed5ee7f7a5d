//! Strings in quotes, as Go's `%q` and its JSON encoders print them.

use std::fmt::Write as _;

use crate::printable::is_printable;

/// Quotes text as Go's `%q` does: in double quotes, with Go's escapes.
pub fn quote(text: impl AsRef<[u8]>) -> String {
    let text = text.as_ref();
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for chunk in text.utf8_chunks() {
        chunk.valid().chars().for_each(|c| quote_char(c, &mut out));
        for byte in chunk.invalid() {
            out.extend(hex_escape(*byte).map(char::from));
        }
    }
    out.push('"');
    out
}

/// Returns the escape `\xNN` of a byte. It is much cheaper than `write!`, so use it for whole values.
#[inline]
pub fn hex_escape(byte: u8) -> [u8; 4] {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    [b'\\', b'x', DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]
}

pub(crate) fn quote_char(c: char, out: &mut String) {
    match c {
        '"' => out.push_str("\\\""),
        '\\' => out.push_str("\\\\"),
        '\u{7}' => out.push_str("\\a"),
        '\u{8}' => out.push_str("\\b"),
        '\u{c}' => out.push_str("\\f"),
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        '\u{b}' => out.push_str("\\v"),
        c if c.is_ascii_control() => out.extend(hex_escape(c as u8).map(char::from)),
        c if c.is_ascii() || is_printable(c) => out.push(c),
        c if (c as u32) < 0x1_0000 => {
            let _ = write!(out, "\\u{:04x}", c as u32);
        }
        c => {
            let _ = write!(out, "\\U{:08x}", c as u32);
        }
    }
}

/// Formats a list of strings as Go's `%q` does: `["a" "b"]`.
pub fn quote_list(list: &[String]) -> String {
    format!("[{}]", list.iter().map(quote).collect::<Vec<_>>().join(" "))
}

/// Passes a JSON string with its quotes to `put`, piece by piece. With `html` it also escapes what `encoding/json` does
/// by default: `<`, `>`, `&` and Unicode's line and paragraph separators.
pub fn json_string(text: &str, html: bool, mut put: impl FnMut(&str)) {
    put("\"");
    for c in text.chars() {
        match c {
            '"' => put("\\\""),
            '\\' => put("\\\\"),
            '\u{8}' => put("\\b"),
            '\u{c}' => put("\\f"),
            '\n' => put("\\n"),
            '\r' => put("\\r"),
            '\t' => put("\\t"),
            c if c < ' ' || (html && matches!(c, '<' | '>' | '&' | '\u{2028}' | '\u{2029}')) => {
                put(&format!("\\u{:04x}", u32::from(c)));
            }
            c => put(c.encode_utf8(&mut [0; 4])),
        }
    }
    put("\"");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_escapes_html_only_if_asked() {
        let quoted = |html| {
            let mut out = String::new();
            json_string("a\"\\\n\u{1}<é", html, |piece| out.push_str(piece));
            out
        };
        assert_eq!(quoted(false), "\"a\\\"\\\\\\n\\u0001<é\"");
        assert_eq!(quoted(true), "\"a\\\"\\\\\\n\\u0001\\u003cé\"");
    }

    #[test]
    fn a_hex_escape_has_two_lowercase_digits() {
        for byte in 0..=u8::MAX {
            assert_eq!(hex_escape(byte), format!("\\x{byte:02x}").as_bytes());
        }
    }

    #[test]
    fn text_is_quoted_as_go_quotes_it() {
        assert_eq!(quote("a\"b\\\n\u{1}é"), "\"a\\\"b\\\\\\n\\x01é\"");
        assert_eq!(quote(b"\xff\xfea"), "\"\\xff\\xfea\"");
        assert_eq!(quote("\u{200b}\u{e000}"), "\"\\u200b\\ue000\"");
    }
}
