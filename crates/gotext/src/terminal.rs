//! Keeps users' text from acting on a terminal or a shell. Ordinary text stays as it is, so that the
//! output remains that of etcd's tools.

use std::fmt::Write as _;

/// Whether a character can move the cursor, begin an escape sequence or reorder the text around it.
pub fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces the control characters of a name with Go's escapes, such as `\x1b`.
pub fn escape_controls(name: &str) -> String {
    escape(name, "")
}

/// Like [`escape_controls`], but keeps line breaks and tabs.
pub fn escape_controls_in_lines(text: &str) -> String {
    escape(text, "\n\t")
}

/// Like [`escape_controls`], for a key. Zero bytes and invalid UTF-8 stay, because the bounds of
/// ordinary key ranges have such bytes.
pub fn escape_controls_in_key(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        out.extend_from_slice(escape(chunk.valid(), "\0").as_bytes());
        out.extend_from_slice(chunk.invalid());
    }
    out
}

fn escape(text: &str, kept: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control(c) && !kept.contains(c) {
            crate::quote::quote_char(c, &mut out);
        } else {
            out.push(c);
        }
    }
    out
}

/// Escapes the control characters that JSON allows in its strings. The meaning of `json` does not change.
pub fn escape_controls_in_json(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        if is_control(c) && !c.is_ascii() {
            let _ = write!(out, "\\u{:04x}", u32::from(c));
        } else {
            out.push(c);
        }
    }
    out
}

/// Formats text as one word of a shell command that a message suggests.
pub fn shell_word(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "/._-:,@=".contains(c)) {
        return text.to_owned();
    }
    if !text.contains(is_control) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut word = String::from("$'");
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() {
            word.push(byte.into());
        } else {
            let _ = write!(word, "\\{byte:03o}");
        }
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        let text = "a\x1b[2J\u{9b}\u{202e}\n\\é\"";
        assert_eq!(escape_controls(text), r#"a\x1b[2J\u009b\u202e\n\é""#);
        assert_eq!(escape_controls_in_lines("a\r\n\tb"), "a\\r\n\tb");
        assert_eq!(escape_controls_in_key(b"\0\x1b\xff"), b"\0\\x1b\xff");
        assert_eq!(escape_controls_in_json("\"é\u{9b}\"\n"), "\"é\\u009b\"\n");
    }

    #[test]
    fn a_shell_word_has_no_active_characters() {
        for (text, word) in [
            ("https://a:1,b", "https://a:1,b"),
            ("", "''"),
            ("$(a) `b` it's", r"'$(a) `b` it'\''s'"),
            ("a\x1b'1", r"$'a\033\0471'"),
        ] {
            assert_eq!(shell_word(text), word);
        }
    }
}
