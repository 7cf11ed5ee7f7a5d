//! Splits the input lines of `txn` and `watch` into words as etcdctl does, with quotes and Go's
//! string escapes.

use std::io::BufRead;

use etch_cli::Failure;

use crate::{exit, words};

/// Returns the failure for an invalid line of input.
pub fn invalid(text: impl std::fmt::Display) -> Failure {
    Failure::new(exit::INVALID_INPUT, text)
}

/// Reads the next line, without its line break. Returns `None` at the end of the input, and
/// discards a last line that has no line break.
pub fn next(input: &mut impl BufRead) -> Result<Option<Vec<u8>>, Failure> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line).map_err(|e| invalid(e.to_string()))?;
    Ok((line.pop() == Some(b'\n')).then_some(line))
}

/// Splits a line into words. A word may be in single quotes, or in double quotes with Go's escapes.
///
/// A quote that is not closed is an error if `is_strict`. Otherwise it is skipped, as in etcdctl.
pub fn split(line: &[u8], is_strict: bool) -> Result<Vec<String>, Failure> {
    let unclosed = || invalid("a quote is not closed");
    let mut split = Vec::new();
    let mut at = 0;
    while at < line.len() {
        let rest = &line[at..];
        match rest[0] {
            b'"' => match quoted_end(rest) {
                Some(end) => {
                    let word = unquote(&rest[..end]).ok_or_else(|| invalid("invalid syntax"))?;
                    split.push(words::from_bytes(&word));
                    at += end;
                }
                None if is_strict => return Err(unclosed()),
                None => at += 1,
            },
            b'\'' => match rest[1..].iter().position(|b| *b == b'\'') {
                Some(length) => {
                    split.push(words::from_bytes(&rest[1..=length]));
                    at += length + 2;
                }
                None if is_strict => return Err(unclosed()),
                None => at += 1,
            },
            b if is_space(b) => at += 1,
            _ => {
                let end = rest.iter().position(|b| is_space(*b)).unwrap_or(rest.len());
                split.push(words::from_bytes(&rest[..end]));
                at += end;
            }
        }
    }
    Ok(split)
}

/// Returns `true` for the white space that separates words.
pub fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | b'\x0c')
}

/// Returns the offset just past the closing quote of the double-quoted string at the start of
/// `text`.
pub fn quoted_end(text: &[u8]) -> Option<usize> {
    let mut at = 1;
    while at < text.len() {
        match text[at] {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    None
}

/// Decodes a double-quoted Go string literal. Returns `None` if the literal is invalid.
pub fn unquote(quoted: &[u8]) -> Option<Vec<u8>> {
    let mut rest = quoted.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    let mut out = Vec::with_capacity(rest.len());
    while let [first, more @ ..] = rest {
        match first {
            b'"' | b'\n' => return None,
            b'\\' => rest = escape(more, &mut out)?,
            byte => {
                out.push(*byte);
                rest = more;
            }
        }
    }
    Some(out)
}

/// Decodes the escape sequence after a backslash into `out`, and returns the remaining text.
fn escape<'t>(text: &'t [u8], out: &mut Vec<u8>) -> Option<&'t [u8]> {
    let [kind, rest @ ..] = text else { return None };
    let plain = match kind {
        b'a' => 0x07,
        b'b' => 0x08,
        b'f' => 0x0c,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'v' => 0x0b,
        b'\\' | b'"' => *kind,
        b'x' => return number(rest, 2, 16).map(|(byte, rest)| (out.push(byte as u8), rest).1),
        b'0'..=b'7' => {
            let (byte, rest) = number(text, 3, 8)?;
            out.push(u8::try_from(byte).ok()?);
            return Some(rest);
        }
        b'u' | b'U' => {
            let (code, rest) = number(rest, if *kind == b'u' { 4 } else { 8 }, 16)?;
            let c = char::from_u32(code)?;
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            return Some(rest);
        }
        _ => return None,
    };
    out.push(plain);
    Some(rest)
}

/// Parses `digits` digits, and returns their value and the remaining text.
fn number(text: &[u8], digits: usize, base: u32) -> Option<(u32, &[u8])> {
    let (number, rest) = text.split_at_checked(digits)?;
    let number = std::str::from_utf8(number).ok().filter(|n| !n.starts_with('+'))?;
    Some((u32::from_str_radix(number, base).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_may_stand_in_quotes() {
        let split = |line: &[u8]| split(line, false).map(|words| words.join("|"));
        assert_eq!(split(b"put a 'b  c' \"d\\x41\\n\\u00e9\""), Ok("put|a|b  c|dA\n\u{e9}".into()));
        assert_eq!(split(b"put a\"b c\" "), Ok("put|a\"b|c\"".into()));
        assert_eq!(split(b"put '' \"\""), Ok("put||".into()));
        // An unclosed quote is skipped.
        assert_eq!(split(b"put a \"open"), Ok("put|a|open".into()));
        assert_eq!(split(b"put \"\\q\""), Err(invalid("invalid syntax")));
    }

    #[test]
    fn bytes_may_be_escaped() {
        assert_eq!(unquote(b"\"\\xff\\377\\\"\\\\\""), Some(b"\xff\xff\"\\".to_vec()));
        for wrong in [&b"\"\\'\""[..], b"\"\\400\"", b"\"\\x1\"", b"\"\\ud800\"", b"\"", b"x"] {
            assert_eq!(unquote(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn a_line_without_an_end_is_lost() {
        let mut input = &b"one\n\ntwo"[..];
        assert_eq!(next(&mut input), Ok(Some(b"one".to_vec())));
        assert_eq!(next(&mut input), Ok(Some(b"".to_vec())));
        assert_eq!(next(&mut input), Ok(None));
    }
}
