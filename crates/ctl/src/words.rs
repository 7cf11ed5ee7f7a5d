//! Command-line arguments that are not valid UTF-8.
//!
//! Keys and values may be any bytes, but `etch_cli` parses strings. Invalid bytes are therefore
//! escaped as Unicode private-use characters before parsing, and restored afterwards. Anything
//! else must be UTF-8: an escaped path would name another file.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;
use etch_cli::{Failure, Matches, Value};

use crate::bad_args;

/// The commands whose arguments are keys, values or the words of a command to execute, each with
/// the position of the first such argument.
const BINARY_ARGUMENTS: [(&str, usize); 12] = [
    ("del", 0),
    ("elect", 0),
    ("export", 0),
    ("get", 0),
    ("history", 0),
    ("lock", 0),
    ("ls", 0),
    ("put", 0),
    ("role grant-permission", 1),
    ("role revoke-permission", 1),
    ("usage", 0),
    ("watch", 0),
];

/// The flags whose values are parts of keys.
const BINARY_FLAGS: [&str; 4] = ["prefix", "grant-prefix", "dest-prefix", "separators"];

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

/// Refuses escaped bytes in the flags and arguments that are used as text. The message omits the
/// value, which can be a password.
pub fn check(matches: &Matches) -> Result<(), Failure> {
    let is_binary = |word: &String| word.chars().any(|c| shown(c).is_some());
    for flag in matches.flags.iter().filter(|flag| !BINARY_FLAGS.contains(&flag.name)) {
        let words = match &flag.value {
            Value::Text(text) => std::slice::from_ref(text),
            Value::List(list) => list.as_slice(),
            _ => continue,
        };
        if words.iter().any(is_binary) {
            return Err(not_text(format_args!("--{}", flag.name)));
        }
    }
    let command = matches.path.strip_prefix(matches.program.name).unwrap_or_default().trim_start();
    let binary = BINARY_ARGUMENTS.iter().find(|(name, _)| *name == command);
    let texts = binary.map_or(usize::MAX, |(_, first)| *first);
    match matches.args.iter().take(texts).position(is_binary) {
        Some(at) => Err(not_text(format_args!("argument {} of {command}", at + 1))),
        None => Ok(()),
    }
}

/// Returns the failure for a setting that is not UTF-8.
pub fn not_text(setting: impl std::fmt::Display) -> Failure {
    bad_args(format!(
        "{setting} is not valid UTF-8; only keys, values and commands can have any bytes"
    ))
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
