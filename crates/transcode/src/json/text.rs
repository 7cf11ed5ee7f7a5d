//! JSON strings: skips their plain parts in requests, and quotes them for responses and error messages.

/// Returns the number of bytes before the first quote, backslash or control character.
pub(crate) fn plain_len(bytes: &[u8]) -> usize {
    const BLOCK: usize = 32;
    let is_plain = |c: &u8| *c >= b' ' && *c != b'"' && *c != b'\\';
    // Without an early exit inside a block, the compiler uses vector instructions.
    let is_all_plain = |block: &&[u8; BLOCK]| block.iter().fold(true, |all, c| all & is_plain(c));
    let skipped = bytes.as_chunks::<BLOCK>().0.iter().take_while(is_all_plain).count() * BLOCK;
    skipped + bytes[skipped..].iter().take_while(|c| is_plain(c)).count()
}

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
    fn a_plain_part_ends_at_the_first_special_byte() {
        for byte in 0..=u8::MAX {
            let is_special = matches!(byte, 0..0x20 | b'"' | b'\\');
            for at in 0..70 {
                let mut bytes = [b'a'; 70];
                bytes[at] = byte;
                assert_eq!(plain_len(&bytes), if is_special { at } else { 70 }, "{byte} at {at}");
            }
        }
    }

    #[test]
    fn bytes_are_shown_as_go_shows_them() {
        assert_eq!(quoted_byte(b'x'), "'x'");
        assert_eq!(quoted_byte(b'\''), r"'\''");
        assert_eq!(quoted_byte(0), r"'\x00'");
        assert_eq!(quoted_byte(0xff), "'ÿ'");
        assert_eq!(quoted_byte(0x85), r"'\u0085'");
    }
}
