//! Quotes strings for JSON responses, and single bytes for error messages.

/// Appends a quoted JSON string. With `html`, also escapes `<`, `>` and `&`, as Go's
/// `encoding/json` does.
pub(crate) fn quote(text: &str, html: bool, out: &mut Vec<u8>) {
    etch_gotext::json_string(text, html, |piece| out.extend_from_slice(piece.as_bytes()));
}

/// A byte between single quotes, as Go's decoder shows it in errors.
pub(crate) fn quoted_byte(c: u8) -> String {
    match c {
        b'\'' => r"'\''".into(),
        b'"' => "'\"'".into(),
        c => format!("'{}'", etch_gotext::quote(char::from(c).to_string()).trim_matches('"')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown_as_go_shows_them() {
        assert_eq!(quoted_byte(b'x'), "'x'");
        assert_eq!(quoted_byte(b'\''), r"'\''");
        assert_eq!(quoted_byte(0), r"'\x00'");
        assert_eq!(quoted_byte(0xff), "'ÿ'");
        assert_eq!(quoted_byte(0x85), r"'\u0085'");
    }
}
