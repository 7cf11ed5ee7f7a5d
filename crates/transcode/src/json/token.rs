//! A tokenizer for one JSON value. Errors have the same messages, lines and columns as in Go's
//! protobuf library.

use std::borrow::Cow;

use crate::json::number;
use crate::json::text::{plain_len, quoted_byte};

/// Why a JSON value is not a message of the expected type. The messages are those of Go's
/// `protojson`, which follows `proto:` with a space or a no-break space, chosen pseudo-randomly for
/// each binary. etcd 3.7.1, built from its tag, uses the no-break space.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Messages are nested too deeply.
    #[error("proto:\u{a0}exceeded max recursion depth")]
    TooDeep,
    /// The text ends within a value.
    #[error("proto:\u{a0}unexpected EOF")]
    UnexpectedEof,
    /// A token is malformed or misplaced.
    #[error("proto:\u{a0}syntax error {0}: {1}")]
    Syntax(Position, String),
    /// A field is repeated, or has an invalid value.
    #[error("proto:\u{a0}{0}: {1}")]
    Field(Position, String),
}

/// A line and a column in a JSON text. Both start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    line: usize,
    column: usize,
}

impl std::fmt::Display for Position {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "(line {}:{})", self.line, self.column)
    }
}

/// The type of a JSON token.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    End,
    Null,
    Bool(bool),
    Number,
    Text,
    Name,
    ObjectOpen,
    ObjectClose,
    ArrayOpen,
    ArrayClose,
    Comma,
}

impl Kind {
    fn is_scalar(self) -> bool {
        matches!(self, Kind::Null | Kind::Bool(_) | Kind::Number | Kind::Text)
    }

    fn closes(self) -> bool {
        matches!(self, Kind::ObjectClose | Kind::ArrayClose)
    }
}

/// A JSON token, with its source text and byte offset.
#[derive(Debug)]
pub(crate) struct Token<'a> {
    pub kind: Kind,
    /// The decoded content of a string or a name. It is empty for other tokens.
    pub content: Cow<'a, str>,
    pub raw: &'a [u8],
    at: usize,
}

impl Token<'_> {
    /// Returns the token's source text.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.raw)
    }
}

/// Reads tokens one after another.
pub(crate) struct Tokens<'a> {
    whole: &'a [u8],
    at: usize,
    last: Option<Kind>,
    /// The stack of open containers: true for an object, and false for an array.
    open: Vec<bool>,
    peeked: Option<Token<'a>>,
}

impl<'a> Tokens<'a> {
    pub fn new(whole: &'a [u8]) -> Self {
        Self { whole, at: 0, last: None, open: Vec::new(), peeked: None }
    }

    /// Formats an error message with the token's line and column.
    pub fn fault(&self, token: &Token<'_>, text: impl std::fmt::Display) -> ReadError {
        ReadError::Field(self.position(token.at), text.to_string())
    }

    /// Formats the syntax error for an unexpected token.
    pub fn unexpected(&self, token: &Token<'_>) -> ReadError {
        self.syntax(token.at, format_args!("unexpected token {}", token.text()))
    }

    fn syntax(&self, at: usize, text: impl std::fmt::Display) -> ReadError {
        ReadError::Syntax(self.position(at), text.to_string())
    }

    fn position(&self, at: usize) -> Position {
        let before = &self.whole[..at];
        let line = before.iter().filter(|c| **c == b'\n').count() + 1;
        let start = before.iter().rposition(|c| *c == b'\n').map_or(0, |at| at + 1);
        Position { line, column: String::from_utf8_lossy(&before[start..]).chars().count() + 1 }
    }

    /// Returns the type of the next token without taking the token.
    pub fn peek(&mut self) -> Result<Kind, ReadError> {
        let token = self.read()?;
        Ok(self.peeked.insert(token).kind)
    }

    /// Takes the next token.
    pub fn read(&mut self) -> Result<Token<'a>, ReadError> {
        if let Some(token) = self.peeked.take() {
            return Ok(token);
        }
        loop {
            let mut token = self.parse()?;
            self.check(&mut token)?;
            self.last = Some(token.kind);
            if token.kind != Kind::Comma {
                return Ok(token);
            }
        }
    }

    /// Skips the next value, including nested objects and arrays.
    pub fn skip(&mut self) -> Result<(), ReadError> {
        let mut depth = 0_usize;
        loop {
            match self.read()?.kind {
                Kind::ObjectOpen | Kind::ArrayOpen => depth += 1,
                Kind::ObjectClose | Kind::ArrayClose => depth = depth.saturating_sub(1),
                Kind::End => return Err(ReadError::UnexpectedEof),
                _ => {}
            }
            if depth == 0 {
                return Ok(());
            }
        }
    }

    /// Checks that the JSON grammar allows the token at this position. Turns a string that is an
    /// object key into a `Name` token.
    fn check(&mut self, token: &mut Token<'a>) -> Result<(), ReadError> {
        let value_next = self.is_value_next();
        let last = self.last;
        let after_name_or_comma = matches!(last, Some(Kind::Name | Kind::Comma));
        let ended = last.is_some_and(|kind| kind.is_scalar() || kind.closes());
        let good = match token.kind {
            Kind::End if self.open.is_empty() => true,
            Kind::End => return Err(ReadError::UnexpectedEof),
            Kind::Text if !value_next => {
                if !matches!(last, Some(Kind::ObjectOpen | Kind::Comma)) {
                    return Err(self.unexpected(token));
                }
                return self.name(token);
            }
            kind if kind.is_scalar() => value_next,
            Kind::ObjectOpen | Kind::ArrayOpen => {
                self.open.push(token.kind == Kind::ObjectOpen);
                value_next
            }
            Kind::ObjectClose => self.open.pop() == Some(true) && !after_name_or_comma,
            Kind::ArrayClose => self.open.pop() == Some(false) && last != Some(Kind::Comma),
            _ => !self.open.is_empty() && ended,
        };
        if good { Ok(()) } else { Err(self.unexpected(token)) }
    }

    fn name(&mut self, token: &mut Token<'a>) -> Result<(), ReadError> {
        match self.whole.get(self.at) {
            None => Err(ReadError::UnexpectedEof),
            Some(b':') => {
                token.kind = Kind::Name;
                self.consume(1);
                Ok(())
            }
            Some(c) => {
                let c = char::from(*c);
                let text = format!("unexpected character {c}, missing \":\" after field name");
                Err(self.syntax(self.at, text))
            }
        }
    }

    fn is_value_next(&self) -> bool {
        match self.open.last() {
            None => self.last.is_none(),
            Some(true) => self.last == Some(Kind::Name),
            Some(false) => matches!(self.last, Some(Kind::ArrayOpen | Kind::Comma)),
        }
    }

    fn parse(&mut self) -> Result<Token<'a>, ReadError> {
        self.consume(0);
        let rest = &self.whole[self.at..];
        let Some(first) = rest.first() else { return Ok(self.token(Kind::End, 0)) };
        let word = |word: &str| {
            let ends = rest.get(word.len()).is_none_or(|c| !number::is_not_delimiter(*c));
            rest.starts_with(word.as_bytes()) && ends
        };
        let found = match first {
            b'n' if word("null") => Some((Kind::Null, 4)),
            b't' if word("true") => Some((Kind::Bool(true), 4)),
            b'f' if word("false") => Some((Kind::Bool(false), 5)),
            b'-' | b'0'..=b'9' => number::scan(rest).map(|len| (Kind::Number, len)),
            b'"' => {
                let (content, len) = self.string(rest)?;
                return Ok(Token { content, ..self.token(Kind::Text, len) });
            }
            b'{' => Some((Kind::ObjectOpen, 1)),
            b'}' => Some((Kind::ObjectClose, 1)),
            b'[' => Some((Kind::ArrayOpen, 1)),
            b']' => Some((Kind::ArrayClose, 1)),
            b',' => Some((Kind::Comma, 1)),
            _ => None,
        };
        match found {
            Some((kind, len)) => Ok(self.token(kind, len)),
            None => {
                let word = rest.iter().take(32).take_while(|c| number::is_not_delimiter(**c));
                let shown = &rest[..word.count().max(1)];
                let text = format!("invalid value {}", String::from_utf8_lossy(shown));
                Err(self.syntax(self.at, text))
            }
        }
    }

    fn token(&mut self, kind: Kind, len: usize) -> Token<'a> {
        let raw = &self.whole[self.at..self.at + len];
        let token = Token { kind, content: Cow::Borrowed(""), raw, at: self.at };
        self.consume(len);
        token
    }

    /// Skips `len` bytes and the white space after them.
    fn consume(&mut self, len: usize) {
        self.at += len;
        let blank = |c: &&u8| matches!(c, b' ' | b'\n' | b'\r' | b'\t');
        self.at += self.whole[self.at..].iter().take_while(blank).count();
    }

    /// Decodes the quoted string at the start of `whole`. Also returns the number of bytes
    /// consumed. A string without escapes is not copied.
    fn string(&self, whole: &'a [u8]) -> Result<(Cow<'a, str>, usize), ReadError> {
        let eof = || ReadError::UnexpectedEof;
        let bad = |what: &[u8]| {
            self.syntax(
                self.at,
                format_args!("invalid escape code {} in string", etch_gotext::quote(what)),
            )
        };
        let mut out = Vec::new();
        let mut at = 1;
        let content = loop {
            let (plain, rest) = whole[at..].split_at(plain_len(&whole[at..]));
            at += plain.len();
            match *rest.first().ok_or_else(eof)? {
                b'"' if out.is_empty() => break str::from_utf8(plain).ok().map(Cow::Borrowed),
                b'"' => {
                    out.extend_from_slice(plain);
                    break String::from_utf8(out).ok().map(Cow::Owned);
                }
                b'\\' => {
                    out.extend_from_slice(plain);
                    let escape = *rest.get(1).ok_or_else(eof)?;
                    at += 2;
                    match escape {
                        b'"' | b'\\' | b'/' => out.push(escape),
                        b'b' => out.push(8),
                        b'f' => out.push(12),
                        b'n' => out.push(b'\n'),
                        b'r' => out.push(b'\r'),
                        b't' => out.push(b'\t'),
                        b'u' => {
                            let (c, len) = unicode(rest, eof, bad)?;
                            at += len - 2;
                            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                        }
                        _ => return Err(bad(&rest[..2])),
                    }
                }
                c => {
                    let shown = quoted_byte(c);
                    return Err(
                        self.syntax(self.at, format!("invalid character {shown} in string"))
                    );
                }
            }
        };
        Ok((content.ok_or_else(|| self.syntax(self.at, "invalid UTF-8 in string"))?, at + 1))
    }
}

/// Decodes a `\u` escape or a surrogate pair of such escapes. Also returns the number of bytes
/// consumed.
fn unicode(
    rest: &[u8],
    eof: impl Fn() -> ReadError,
    bad: impl Fn(&[u8]) -> ReadError,
) -> Result<(char, usize), ReadError> {
    let hex = |digits: &[u8]| {
        let text = std::str::from_utf8(digits).ok().filter(|t| !t.starts_with('+'))?;
        u32::from_str_radix(text, 16).ok()
    };
    if rest.len() < 6 {
        return Err(eof());
    }
    let first = hex(&rest[2..6]).ok_or_else(|| bad(&rest[..6]))?;
    if let Some(c) = char::from_u32(first) {
        return Ok((c, 6));
    }
    let second = &rest[6..];
    if second.len() < 6 {
        return Err(eof());
    }
    let low = hex(&second[2..6]).filter(|low| (0xdc00..0xe000).contains(low));
    match low {
        Some(low) if second.starts_with(b"\\u") && first < 0xdc00 => {
            let c = 0x10000 + ((first - 0xd800) << 10) + (low - 0xdc00);
            Ok((char::from_u32(c).unwrap_or('\u{fffd}'), 12))
        }
        _ => Err(bad(&second[..6])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_decoded_and_checked_with_and_without_escapes() {
        let long = "é".repeat(40);
        let quoted = format!(r#""{long}\/\u00e9{long}\n.""#);
        assert_eq!(
            Tokens::new(quoted.as_bytes()).read().expect("valid").content,
            format!("{long}/é{long}\n.")
        );
        for (text, want) in [
            (&b"\"a\xff\""[..], "invalid UTF-8 in string"),
            (b"\"\\n\xff\"", "invalid UTF-8 in string"),
            (b"\"a\x01\"", r"invalid character '\x01' in string"),
            (b"\"a\\q\"", r#"invalid escape code "\\q" in string"#),
        ] {
            let got = Tokens::new(text).read().expect_err(want).to_string();
            assert_eq!(got, format!("proto:\u{a0}syntax error (line 1:1): {want}"));
        }
    }
}
