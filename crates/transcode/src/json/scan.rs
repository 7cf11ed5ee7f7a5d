//! Splits a byte stream into top-level JSON values as the bytes arrive. Like Go's JSON decoder, the
//! scanner checks the syntax of a whole value before returning it, and it has the same error
//! messages.

use bytes::{Buf, Bytes, BytesMut};

use crate::json::text::{plain_len, quoted_byte};

/// The maximum nesting depth, the same as in Go's JSON decoder.
const MAX_DEPTH: usize = 10_000;
/// After a longer value, the buffer is replaced. An idle stream would otherwise keep that memory.
const KEPT_BYTES: usize = 16 << 10;

/// Why a request body is not a sequence of JSON values, with the message of Go's `encoding/json`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// This byte is not allowed at the place that the text describes.
    #[error("invalid character {byte} {place}", byte = quoted_byte(*.0), place = .1)]
    InvalidCharacter(u8, String),
    /// Arrays and objects are nested too deeply.
    #[error("exceeded max depth")]
    TooDeep,
    /// The body ends within a value.
    #[error("unexpected EOF")]
    UnexpectedEof,
}

/// Splits incoming bytes into complete JSON values.
#[derive(Default)]
pub struct Values {
    buffer: BytesMut,
    /// The number of bytes of `buffer` that have been scanned.
    looked: usize,
    scanner: Scanner,
    failed: Option<SyntaxError>,
}

impl Values {
    /// Appends received bytes to the buffer.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the number of buffered bytes that have not been returned as a value yet.
    pub fn held(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next JSON value, or `None` if more input is needed. After a syntax error, every
    /// call returns that error.
    pub fn take_next(&mut self) -> Result<Option<Bytes>, SyntaxError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        if matches!(self.scanner.state, State::Begin) {
            let spaces = self.buffer.iter().take_while(|c| is_space(**c)).count();
            self.buffer.advance(spaces);
        }
        while let Some(c) = self.buffer.get(self.looked).copied() {
            match self.scanner.step(c) {
                Ok(Step::Goes) => {
                    self.looked += 1;
                    if matches!(self.scanner.state, State::Text) {
                        self.looked += plain_len(&self.buffer[self.looked..]);
                    }
                }
                // A number's end is detected only at the next byte, which is not part of the value.
                Ok(Step::EndedBefore) => return Ok(Some(self.take())),
                Ok(Step::EndsHere) => {
                    self.looked += 1;
                    return Ok(Some(self.take()));
                }
                Err(error) => {
                    self.failed = Some(error.clone());
                    return Err(error);
                }
            }
        }
        Ok(None)
    }

    /// Returns the next remaining value after the input has ended. An incomplete value is an error.
    pub fn end(&mut self) -> Result<Option<Bytes>, SyntaxError> {
        if let Some(value) = self.take_next()? {
            return Ok(Some(value));
        }
        if self.buffer.is_empty() {
            return Ok(None);
        }
        match self.scanner.step(b' ') {
            Ok(Step::EndedBefore) => Ok(Some(self.take())),
            _ => Err(SyntaxError::UnexpectedEof),
        }
    }

    fn take(&mut self) -> Bytes {
        self.scanner = Scanner::default();
        let value = self.buffer.split_to(std::mem::take(&mut self.looked)).freeze();
        if value.len() > KEPT_BYTES {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        value
    }
}

fn is_space(c: u8) -> bool {
    matches!(c, b' ' | b'\t' | b'\r' | b'\n')
}

/// The result of scanning one byte.
enum Step {
    /// The top-level value is not complete yet.
    Goes,
    /// The value ends with this byte.
    EndsHere,
    /// The value ended before this byte.
    EndedBefore,
}

/// The scanner's position in an enclosing container: an object key, an object value or an array
/// element.
#[derive(Clone, Copy)]
enum Container {
    Key,
    Value,
    Array,
}

#[derive(Clone, Copy)]
enum State {
    Begin,
    /// Expects a value, or the end of an empty array.
    BeginOrEmpty,
    Key,
    KeyOrEmpty,
    AfterValue,
    Text,
    Escape,
    /// Inside a `\u` escape, with the number of hexadecimal digits that remain.
    Unicode(u8),
    Minus,
    Zero,
    Whole,
    Point,
    Fraction,
    E,
    ESign,
    Exponent,
    /// Inside `true`, `false` or `null`, with the number of bytes matched so far.
    Word(&'static str, usize),
}

struct Scanner {
    state: State,
    within: Vec<Container>,
}

impl Default for Scanner {
    fn default() -> Self {
        Self { state: State::Begin, within: Vec::new() }
    }
}

fn wrong(c: u8, context: &str) -> Result<Step, SyntaxError> {
    Err(SyntaxError::InvalidCharacter(c, context.to_owned()))
}

impl Scanner {
    fn step(&mut self, c: u8) -> Result<Step, SyntaxError> {
        match self.state {
            State::Begin => self.begin(c),
            State::BeginOrEmpty if c == b']' => self.close(),
            State::BeginOrEmpty => self.begin(c),
            State::KeyOrEmpty if c == b'}' => self.close(),
            State::Key | State::KeyOrEmpty => match c {
                b'"' => self.go(State::Text),
                c if is_space(c) => Ok(Step::Goes),
                c => wrong(c, "looking for beginning of object key string"),
            },
            State::AfterValue => self.after_value(c),
            State::Text => match c {
                b'"' => self.closed(),
                b'\\' => self.go(State::Escape),
                c if c < b' ' => wrong(c, "in string literal"),
                _ => Ok(Step::Goes),
            },
            State::Escape => match c {
                b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"' => self.go(State::Text),
                b'u' => self.go(State::Unicode(4)),
                c => wrong(c, "in string escape code"),
            },
            State::Unicode(left) => match c {
                c if !c.is_ascii_hexdigit() => wrong(c, "in \\u hexadecimal character escape"),
                _ if left == 1 => self.go(State::Text),
                _ => self.go(State::Unicode(left - 1)),
            },
            State::Word(word, seen) => self.word(word, seen, c),
            _ => self.number(c),
        }
    }

    fn go(&mut self, state: State) -> Result<Step, SyntaxError> {
        self.state = state;
        Ok(Step::Goes)
    }

    fn begin(&mut self, c: u8) -> Result<Step, SyntaxError> {
        match c {
            c if is_space(c) => Ok(Step::Goes),
            b'{' => self.open(Container::Key, State::KeyOrEmpty),
            b'[' => self.open(Container::Array, State::BeginOrEmpty),
            b'"' => self.go(State::Text),
            b'-' => self.go(State::Minus),
            b'0' => self.go(State::Zero),
            b'1'..=b'9' => self.go(State::Whole),
            b't' => self.go(State::Word("true", 1)),
            b'f' => self.go(State::Word("false", 1)),
            b'n' => self.go(State::Word("null", 1)),
            c => wrong(c, "looking for beginning of value"),
        }
    }

    fn open(&mut self, within: Container, state: State) -> Result<Step, SyntaxError> {
        self.within.push(within);
        if self.within.len() > MAX_DEPTH {
            return Err(SyntaxError::TooDeep);
        }
        self.go(state)
    }

    /// Handles the closing bracket of an object or an array.
    fn close(&mut self) -> Result<Step, SyntaxError> {
        self.within.pop();
        self.closed()
    }

    /// Handles a value that ends with the current byte.
    fn closed(&mut self) -> Result<Step, SyntaxError> {
        if self.within.is_empty() {
            return Ok(Step::EndsHere);
        }
        self.go(State::AfterValue)
    }

    fn after_value(&mut self, c: u8) -> Result<Step, SyntaxError> {
        let Some(within) = self.within.last_mut() else { return Ok(Step::EndedBefore) };
        if is_space(c) {
            return self.go(State::AfterValue);
        }
        match (*within, c) {
            (Container::Key, b':') => {
                *within = Container::Value;
                self.go(State::Begin)
            }
            (Container::Value, b',') => {
                *within = Container::Key;
                self.go(State::Key)
            }
            (Container::Array, b',') => self.go(State::Begin),
            (Container::Value, b'}') | (Container::Array, b']') => self.close(),
            (Container::Key, c) => wrong(c, "after object key"),
            (Container::Value, c) => wrong(c, "after object key:value pair"),
            (Container::Array, c) => wrong(c, "after array element"),
        }
    }

    fn word(&mut self, word: &'static str, seen: usize, c: u8) -> Result<Step, SyntaxError> {
        let expected = word.as_bytes()[seen];
        if c != expected {
            let expected = char::from(expected);
            return wrong(c, &format!("in literal {word} (expecting '{expected}')"));
        }
        if seen + 1 == word.len() { self.closed() } else { self.go(State::Word(word, seen + 1)) }
    }

    fn number(&mut self, c: u8) -> Result<Step, SyntaxError> {
        match (self.state, c) {
            (State::Minus, b'0') => self.go(State::Zero),
            (State::Minus, b'1'..=b'9') => self.go(State::Whole),
            (State::Minus, c) => wrong(c, "in numeric literal"),
            (State::Whole, b'0'..=b'9') => Ok(Step::Goes),
            (State::Whole | State::Zero, b'.') => self.go(State::Point),
            (State::Whole | State::Zero | State::Fraction, b'e' | b'E') => self.go(State::E),
            (State::Point | State::Fraction, b'0'..=b'9') => self.go(State::Fraction),
            (State::Point, c) => wrong(c, "after decimal point in numeric literal"),
            (State::E, b'+' | b'-') => self.go(State::ESign),
            (State::E | State::ESign | State::Exponent, b'0'..=b'9') => self.go(State::Exponent),
            (State::E | State::ESign, c) => wrong(c, "in exponent of numeric literal"),
            // The number has ended, so scan this byte as the first byte after a value.
            (_, c) => {
                self.state = State::AfterValue;
                self.after_value(c)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_value_leaves_none_of_its_memory_behind() {
        let mut values = Values::default();
        values.push(format!("{:?} {{", "v".repeat(1 << 20)).as_bytes());
        let value = values.take_next().expect("valid").expect("a value");
        assert!(value.is_unique());
        assert_eq!(values.held(), 2);
    }

    fn all(text: &[u8], step: usize) -> (Vec<String>, Option<String>) {
        let mut values = Values::default();
        let mut found = Vec::new();
        let text_of = |b: Bytes| String::from_utf8_lossy(&b).into_owned();
        for chunk in text.chunks(step) {
            values.push(chunk);
            loop {
                match values.take_next() {
                    Ok(Some(value)) => found.push(text_of(value)),
                    Ok(None) => break,
                    Err(error) => return (found, Some(error.to_string())),
                }
            }
        }
        loop {
            match values.end() {
                Ok(Some(value)) => found.push(text_of(value)),
                Ok(None) => return (found, None),
                Err(error) => return (found, Some(error.to_string())),
            }
        }
    }

    #[test]
    fn values_are_found_however_they_come_in() {
        let text = br#" {"a":[1,{"b":"}\"]"}],"c":-1.5e+3} [] 12 null "x"{}"#;
        let want = [r#"{"a":[1,{"b":"}\"]"}],"c":-1.5e+3}"#, "[]", "12", "null", "\"x\"", "{}"];
        for step in 1..text.len() {
            let (found, error) = all(text, step);
            assert_eq!((found, error), (want.iter().map(|s| (*s).to_owned()).collect(), None));
        }
        assert_eq!(all(b"7", 1).0, ["7"]);
        assert_eq!(all(b"  \n", 1), (vec![], None));
    }

    #[test]
    fn what_is_broken_is_refused_in_gos_words() {
        for (text, want) in [
            ("{", "unexpected EOF"),
            ("nul", "unexpected EOF"),
            ("-", "unexpected EOF"),
            ("\"a", "unexpected EOF"),
            ("x", "invalid character 'x' looking for beginning of value"),
            ("{'a':1}", r"invalid character '\'' looking for beginning of object key string"),
            ("{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("{\"a\":1 \"b\"", "invalid character '\"' after object key:value pair"),
            ("[1 2]", "invalid character '2' after array element"),
            ("[1,]", "invalid character ']' looking for beginning of value"),
            ("\"\n\"", r"invalid character '\n' in string literal"),
            (r#""\q""#, "invalid character 'q' in string escape code"),
            (r#""\u00g""#, "invalid character 'g' in \\u hexadecimal character escape"),
            ("-x", "invalid character 'x' in numeric literal"),
            ("1.x", "invalid character 'x' after decimal point in numeric literal"),
            ("1ex", "invalid character 'x' in exponent of numeric literal"),
            ("trux", "invalid character 'x' in literal true (expecting 'e')"),
        ] {
            for step in [1, text.len()] {
                let (found, error) = all(text.as_bytes(), step);
                assert_eq!((found, error.as_deref()), (vec![], Some(want)), "{text}");
            }
        }
        let deep = "[".repeat(MAX_DEPTH + 1);
        assert_eq!(all(deep.as_bytes(), 4096).1.as_deref(), Some("exceeded max depth"));
    }
}
