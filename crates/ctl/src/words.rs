//! Command-line arguments that are not valid UTF-8.
//!
//! Keys and values may be any bytes, but `etch_cli` parses strings. Invalid bytes are therefore
//! escaped as Unicode private-use characters before parsing, and restored afterwards.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;

/// The first private-use code point for escapes. The byte `b` is escaped as `FIRST + b`.
const FIRST: u32 = 0x10_fe00;

fn hidden(byte: u8) -> char {
    char::from_u32(FIRST + u32::from(byte)).unwrap_or(char::REPLACEMENT_CHARACTER)
}

/// Returns the byte that `c` escapes, or `None` if `c` is an ordinary character.
fn shown(c: char) -> Option<u8> {
    u8::try_from((c as u32).wrapping_sub(FIRST)).ok()
}

/// Converts a command-line argument to a string, escaping invalid UTF-8.
pub fn from_os(argument: OsString) -> String {
    from_bytes(&argument.into_vec())
}

/// Converts bytes to a string, escaping invalid UTF-8. [`bytes()`] reverses the conversion.
pub fn from_bytes(bytes: &[u8]) -> String {
    let mut word = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match shown(c) {
                None => word.push(c),
                // The input contains one of the escape characters, so escape each of that
                // character's bytes.
                Some(_) => word.extend(c.encode_utf8(&mut [0; 4]).bytes().map(hidden)),
            }
        }
        word.extend(chunk.invalid().iter().copied().map(hidden));
    }
    word
}

/// Restores the original bytes of a string from [`from_os`] or [`from_bytes`].
pub fn bytes(word: &str) -> Bytes {
    let mut bytes = Vec::with_capacity(word.len());
    for c in word.chars() {
        match shown(c) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes.into()
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use etch_cli::{Failure, Flag, Matches};

    /// Parses `line` as the arguments of a command that has `flags`. `''` stands for an empty
    /// argument.
    pub fn matches(flags: Vec<Flag>, line: &str) -> Result<Matches, Failure> {
        let words: Vec<String> =
            line.split(' ').filter(|w| !w.is_empty()).map(|w| w.replace("''", "")).collect();
        let program = std::rc::Rc::new(crate::program("etcdctl"));
        let path = String::new();
        let args = Vec::new();
        let none = Matches { path, flags: Vec::new(), args, dash: None, program };
        let flags = flags.into_iter().chain(crate::options::global_flags()).collect();
        none.again(flags, &words).map_err(|why| Failure::new(crate::exit::ERROR, why))
    }

    #[test]
    fn any_bytes_come_through() {
        let all: Vec<u8> = (0..=255).collect();
        let private = "a\u{10fe41}b\u{10feff}".as_bytes();
        for given in [&b"plain"[..], "é\u{2028}".as_bytes(), b"\xff\xfe", &all, private, b""] {
            let word = from_bytes(given);
            assert_eq!(bytes(&word), given, "{word:?}");
        }
        assert_eq!(from_bytes("é=1".as_bytes()), "é=1");
    }
}
