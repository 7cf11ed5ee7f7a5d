//! Reads the syntax of systemd's `EnvironmentFile=`, and finds the places that systemd does not
//! read as the operator has probably meant them.

use std::fmt;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// A variable that systemd passes to the service, unless a later assignment replaces it.
#[derive(Debug)]
pub struct Assignment {
    /// The line in which the assignment begins, counted from 1.
    pub line: usize,
    /// The name of the variable.
    pub name: String,
    /// The value, without quotes and escapes.
    pub value: String,
}

/// A mistake in a file. The messages do not quote the file, which can contain passwords.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mistake {
    Encoding,
    ByteOrderMark,
    Export,
    NoAssignment,
    CommentInValue,
    AssignmentInValue,
    OpenQuote,
    ContinuedComment,
}

impl fmt::Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Encoding => "systemd refuses the whole file because of this line; save the file as UTF-8",
            Self::ByteOrderMark => "systemd ignores this line; save the file without a byte order mark",
            Self::Export => "systemd ignores this line; remove the word \"export\"",
            Self::NoAssignment => "systemd ignores this line; write NAME=VALUE, with only letters, digits and _ in the name",
            Self::CommentInValue => "systemd reads \" #\" as a part of the value; move the comment to its own line, or quote the value",
            Self::AssignmentInValue => "systemd reads the next assignment as a part of this value; check the quotes and the end of the line",
            Self::OpenQuote => "a quote is not closed, so systemd reads the rest of the file as a part of the value",
            Self::ContinuedComment => "systemd before version 254 ignores this line; remove the \\ at the end of the comment above",
        })
    }
}

/// The contents of an environment file.
#[derive(Debug, Default)]
pub struct Contents {
    /// The assignments, in the order of the file.
    pub assignments: Vec<Assignment>,
    /// Each mistake with its line.
    pub(super) mistakes: Vec<(usize, Mistake)>,
}

impl Contents {
    /// Whether the text begins with other lines than assignments and comments, as YAML, a unit and
    /// most shell scripts do.
    pub fn is_other_format(&self) -> bool {
        let first = self.assignments.first().map_or(usize::MAX, |first| first.line);
        self.mistakes.iter().any(|(line, mistake)| {
            *line < first && !matches!(mistake, Mistake::ByteOrderMark | Mistake::ContinuedComment)
        })
    }
}

/// Reads an environment file as systemd does. Comments may have any encoding.
pub fn parse(bytes: &[u8]) -> Contents {
    let mut reader = Reader { rest: bytes, line: 1, contents: Contents::default() };
    let refused =
        |line| Contents { assignments: Vec::new(), mistakes: vec![(line, Mistake::Encoding)] };
    if bytes.contains(&0) {
        reader.take_while(|byte| byte != 0);
        return refused(reader.line);
    }
    loop {
        reader.take_while(|byte| is_blank(byte) || is_line_end(byte));
        let line = reader.line;
        if reader.rest.is_empty() {
            return reader.contents;
        } else if is_comment_or_empty(reader.rest) {
            reader.comment();
        } else if reader.assignment().is_none() {
            return refused(line);
        }
    }
}

fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Whether the first line of `text` is a comment or is empty.
fn is_comment_or_empty(text: &[u8]) -> bool {
    text.iter().find(|byte| !is_blank(**byte)).is_none_or(|byte| b"#;\n\r".contains(byte))
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Decodes UTF-8. systemd also refuses Unicode's noncharacters.
fn decode(bytes: &[u8]) -> Option<&str> {
    let is_noncharacter =
        |c: char| ('\u{fdd0}'..='\u{fdef}').contains(&c) || u32::from(c) & 0xfffe == 0xfffe;
    std::str::from_utf8(bytes).ok().filter(|text| !text.contains(is_noncharacter))
}

struct Reader<'a> {
    rest: &'a [u8],
    /// The line in which `rest` begins.
    line: usize,
    contents: Contents,
}

impl<'a> Reader<'a> {
    fn take_if(&mut self, is_wanted: impl Fn(u8) -> bool) -> Option<u8> {
        let (&byte, rest) = self.rest.split_first().filter(|(byte, _)| is_wanted(**byte))?;
        self.rest = rest;
        self.line += usize::from(byte == b'\n' || (byte == b'\r' && !rest.starts_with(b"\n")));
        Some(byte)
    }

    fn take(&mut self) -> Option<u8> {
        self.take_if(|_| true)
    }

    fn take_while(&mut self, is_wanted: impl Fn(u8) -> bool) -> &'a [u8] {
        let start = self.rest;
        while self.take_if(&is_wanted).is_some() {}
        self.taken_since(start)
    }

    fn taken_since(&self, start: &'a [u8]) -> &'a [u8] {
        &start[..start.len() - self.rest.len()]
    }

    fn report(&mut self, line: usize, mistake: Mistake) {
        if self.contents.mistakes.last() != Some(&(line, mistake)) {
            self.contents.mistakes.push((line, mistake));
        }
    }

    fn comment(&mut self) {
        while let Some(byte) = self.take_if(|byte| !is_line_end(byte)) {
            let is_continued = byte == b'\\' && self.take().is_some_and(is_line_end);
            if is_continued && !is_comment_or_empty(self.rest) {
                self.report(self.line, Mistake::ContinuedComment);
            }
        }
    }

    /// Reads a line that is no comment. Returns `None` if systemd refuses its encoding.
    fn assignment(&mut self) -> Option<()> {
        let (line, start) = (self.line, self.rest);
        // The first byte belongs to the name, even if it is an equals sign.
        self.take();
        self.take_while(|byte| byte != b'=' && !is_line_end(byte));
        let name = self.taken_since(start);
        let after_mark = name.strip_prefix(BYTE_ORDER_MARK);
        if self.take_if(|byte| byte == b'=').is_none() {
            if !after_mark.is_some_and(is_comment_or_empty) {
                self.report(line, Mistake::NoAssignment);
            }
            return Some(());
        }
        let name = decode(name)?.trim_end_matches([' ', '\t']).to_owned();
        let value = decode(&self.value())?.to_owned();
        if is_name(&name) {
            self.contents.assignments.push(Assignment { line, name, value });
        } else if after_mark.is_some() {
            self.report(line, Mistake::ByteOrderMark);
        } else if name.split_whitespace().next() == Some("export") {
            self.report(line, Mistake::Export);
        } else {
            self.report(line, Mistake::NoAssignment);
        }
        Some(())
    }

    /// Reads any number of quoted parts, and then the unquoted rest of the line.
    fn value(&mut self) -> Vec<u8> {
        let (line, start) = (self.line, self.rest);
        let mut value = Vec::new();
        loop {
            self.take_while(is_blank);
            let Some(quote) = self.take_if(|byte| matches!(byte, b'"' | b'\'')) else {
                break;
            };
            if self.quoted(quote, &mut value).is_none() {
                self.report(line, Mistake::OpenQuote);
                return value;
            }
        }
        // A closing quote separates a comment as a blank does.
        self.unquoted(!self.taken_since(start).is_empty(), &mut value);
        let mut later_words = self.taken_since(start).split(u8::is_ascii_whitespace).skip(1);
        if later_words.any(|word| word.starts_with(b"ETCD_") && word.contains(&b'=')) {
            self.report(line, Mistake::AssignmentInValue);
        }
        value
    }

    /// Appends the text before the closing quote. Returns `None` if the file ends first.
    fn quoted(&mut self, quote: u8, value: &mut Vec<u8>) -> Option<()> {
        loop {
            match self.take()? {
                byte if byte == quote => return Some(()),
                b'\\' if quote == b'"' => match self.take()? {
                    b'\n' => {}
                    byte @ (b'"' | b'\\' | b'`' | b'$') => value.push(byte),
                    byte => value.extend([b'\\', byte]),
                },
                byte => value.push(byte),
            }
        }
    }

    /// Appends the rest of the line without its final blanks. Quotes have no meaning here.
    fn unquoted(&mut self, mut follows_blank: bool, value: &mut Vec<u8>) {
        let mut end = value.len();
        while let Some(byte) = self.take_if(|byte| !is_line_end(byte)) {
            if byte == b'#' && follows_blank {
                self.report(self.line, Mistake::CommentInValue);
            }
            match byte {
                b'\\' => value.extend(self.take().filter(|byte| !is_line_end(*byte))),
                byte => value.push(byte),
            }
            follows_blank = is_blank(byte);
            if !follows_blank {
                end = value.len();
            }
        }
        value.truncate(end);
    }
}
