//! Parses a YAML configuration file into a tree whose nodes have line numbers. As in etcd's YAML
//! library, the last of duplicate keys wins, and only the first document is read. The module
//! `scalar` parses numbers and booleans.

pub mod scalar;

use std::collections::HashMap;
use std::mem;
use std::rc::Rc;

use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError};

/// The maximum depth of a tree, with aliases expanded. Code that walks or drops a tree recurses
/// this deep.
const MAX_DEPTH: usize = 1000;
/// Aliases may expand to this many bytes in all, and [`ALIAS_FACTOR`] more for each byte of the text. So the time that it
/// takes to merge keys, or to walk the tree, is linear in the length of the text.
const ALIAS_BYTES: usize = 16 << 20;
const ALIAS_FACTOR: usize = 16;
/// The number of bytes that each node counts towards the alias expansion limit, in addition to its
/// text.
const NODE_BYTES: usize = 16;

/// A YAML value with its line number.
#[derive(Debug)]
pub struct Node {
    /// The line on which the node begins, counted from 1.
    pub line: usize,
    /// The node's content.
    pub value: Value,
    /// Whether a scalar is marked as a string, for example with quotes.
    pub is_text: bool,
}

/// The content of a YAML node.
#[derive(Debug)]
pub enum Value {
    /// A null value: a key without a value, `~` or `null`.
    Null,
    /// A string, number or boolean as text, without quotes.
    Scalar(String),
    /// A list.
    List(Vec<Rc<Node>>),
    /// A mapping, in file order. Keys are unique, ignoring case.
    Keys(Vec<(Key, Rc<Node>)>),
}

/// A key of a YAML mapping.
#[derive(Clone, Debug)]
pub struct Key {
    /// The key's text, in its original case.
    pub text: String,
    /// The key's line number, counted from 1.
    pub line: usize,
    /// The line and the ignored value of a duplicate of this key in the same mapping. Keys merged
    /// with `<<` do not count as duplicates.
    pub duplicate: Option<(usize, Rc<Node>)>,
    is_merged: bool,
}

/// An error in the syntax or encoding of a YAML file.
#[derive(Debug, PartialEq, Eq)]
pub struct Invalid {
    /// The line of the error, counted from 1.
    pub line: usize,
    /// The error message.
    pub why: String,
}

/// Decodes a file from UTF-8, or from the encoding that its byte order mark names.
pub fn decode(bytes: &[u8]) -> Result<String, Invalid> {
    let (text, _, is_invalid) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without a byte order mark can pass as valid UTF-8 that has NUL characters.
    match text.find(|c| c == '\0' || (is_invalid && c == char::REPLACEMENT_CHARACTER)) {
        None => Ok(text.into_owned()),
        Some(at) => Err(Invalid {
            line: 1 + text[..at].matches('\n').count(),
            why: "a character is not UTF-8: save the file in that encoding".to_owned(),
        }),
    }
}

/// Reads the first document of a text. It is refused if its aliases make it too deep or too large, or if it ends by
/// mistake, so that more text follows without a `---`.
pub fn parse(text: &str) -> Result<Rc<Node>, Invalid> {
    let empty = || Rc::new(Node { line: 1, value: Value::Null, is_text: false });
    let root = documents(text).next().transpose()?.unwrap_or_else(empty);
    let events = Parser::new_from_str(text).map(|event| event.map(|(event, _)| event));
    let mut rest = events.skip_while(
        |event| matches!(event, Ok(event) if !matches!(event, Event::DocumentEnd { .. })),
    );
    match rest.find(|event| !matches!(event, Ok(Event::DocumentEnd { .. }))) {
        Some(Err(error)) => Err(Invalid {
            line: error.marker().line(),
            why: "the rest of the file would be ignored: check the indentation and the braces up to here".to_owned(),
        }),
        _ => Ok(root),
    }
}

/// Reads the documents of a text one after the other. The caller must stop at the first error.
pub fn documents(text: &str) -> impl Iterator<Item = Result<Rc<Node>, Invalid>> {
    let alias_budget = text.len().saturating_mul(ALIAS_FACTOR).saturating_add(ALIAS_BYTES);
    let mut builder = Builder { open: Vec::new(), anchors: HashMap::new(), alias_budget };
    Parser::new_from_str(text).filter_map(move |event| match event {
        Ok((event, span)) => builder.take(event, span.start.line()).transpose(),
        Err(error) => Some(Err(explain(&error))),
    })
}

fn explain(error: &ScanError) -> Invalid {
    let why = match error.kind() {
        ErrorKind::TabInBlockIndentation
        | ErrorKind::TabInPlainScalar
        | ErrorKind::TabNotAllowed => "a tab cannot indent a line: use spaces".to_owned(),
        ErrorKind::UnknownAnchor => {
            "a value that begins with * must be in quotes, unless it stands for an &anchor"
                .to_owned()
        }
        _ => error.info().to_owned(),
    };
    Invalid { line: error.marker().line(), why }
}

/// The depth and the size that a node has with its aliases expanded.
#[derive(Clone, Copy)]
struct Extent {
    depth: usize,
    bytes: usize,
}

impl Extent {
    fn leaf(text_len: usize) -> Self {
        Self { depth: 1, bytes: NODE_BYTES + text_len }
    }

    fn add_child(&mut self, child: Extent) {
        self.depth = self.depth.max(child.depth + 1);
        self.bytes = self.bytes.saturating_add(child.bytes);
    }
}

/// A sequence or mapping that is still being parsed.
struct Open {
    anchor: usize,
    node: Node,
    extent: Extent,
    /// A key that has no value yet.
    key: Option<Key>,
    positions: Positions,
}

/// The index of each key in its mapping, by the key in lower case.
type Positions = HashMap<String, usize>;

struct Builder {
    open: Vec<Open>,
    anchors: HashMap<usize, (Rc<Node>, Extent)>,
    /// The bytes that further aliases may expand to.
    alias_budget: usize,
}

impl Builder {
    /// Processes one parser event. Returns the root node once the document is complete.
    fn take(&mut self, event: Event<'_>, line: usize) -> Result<Option<Rc<Node>>, Invalid> {
        let (anchor, node, extent) = match event {
            Event::Scalar { value: text, style, anchor_id: anchor, tag, .. } => {
                let is_text = !matches!(style, ScalarStyle::Plain { .. })
                    || tag.is_some_and(|tag| tag.suffix() == "str");
                let is_null = matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                let extent = Extent::leaf(text.len());
                let value = match is_null && !is_text {
                    true => Value::Null,
                    false => Value::Scalar(text.into_owned()),
                };
                (anchor, Rc::new(Node { line, value, is_text }), extent)
            }
            Event::SequenceStart { anchor_id: anchor, .. } => {
                self.begin(anchor, Node { line, value: Value::List(Vec::new()), is_text: false });
                return Ok(None);
            }
            Event::MappingStart { anchor_id: anchor, .. } => {
                self.begin(anchor, Node { line, value: Value::Keys(Vec::new()), is_text: false });
                return Ok(None);
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let Some(open) = self.open.pop() else { return Ok(None) };
                (open.anchor, Rc::new(open.node), open.extent)
            }
            Event::Alias { anchor_id: anchor, .. } => {
                let (node, extent) = self.expand(anchor, line)?;
                (0, node, extent)
            }
            _ => return Ok(None),
        };
        if self.open.len() + extent.depth > MAX_DEPTH {
            let why = format!("lists, groups and aliases are nested more than {MAX_DEPTH} deep");
            return Err(Invalid { line, why });
        }
        if anchor != 0 {
            self.anchors.insert(anchor, (Rc::clone(&node), extent));
        }
        self.add(node, extent, line)
    }

    fn begin(&mut self, anchor: usize, node: Node) {
        let extent = Extent::leaf(0);
        let positions = Positions::new();
        self.open.push(Open { anchor, node, extent, key: None, positions });
    }

    /// Returns the node that an alias refers to, and charges the node's size to the alias budget.
    fn expand(&mut self, anchor: usize, line: usize) -> Result<(Rc<Node>, Extent), Invalid> {
        let invalid = |why: &str| Invalid { line, why: why.to_owned() };
        let (node, extent) = self
            .anchors
            .get(&anchor)
            .ok_or_else(|| invalid("an alias within what it stands for"))?;
        self.alias_budget = self.alias_budget.checked_sub(extent.bytes).ok_or_else(|| {
            invalid("document contains excessive aliasing: use fewer or smaller aliases")
        })?;
        Ok((Rc::clone(node), *extent))
    }

    fn add(
        &mut self,
        node: Rc<Node>,
        extent: Extent,
        line: usize,
    ) -> Result<Option<Rc<Node>>, Invalid> {
        let Some(open) = self.open.last_mut() else { return Ok(Some(node)) };
        open.extent.add_child(extent);
        match (&mut open.node.value, open.key.take()) {
            (Value::Keys(keys), Some(key)) => {
                if key.text == "<<" {
                    merge(keys, &mut open.positions, &node);
                } else {
                    put(keys, &mut open.positions, key, node);
                }
            }
            (Value::Keys(_), None) => {
                let text = match &node.value {
                    Value::Scalar(text) => text.clone(),
                    Value::Null => "null".to_owned(),
                    Value::List(_) | Value::Keys(_) => {
                        let why = "a list or a group cannot be a key".to_owned();
                        return Err(Invalid { line, why });
                    }
                };
                open.key = Some(Key { text, line, duplicate: None, is_merged: false });
            }
            (Value::List(list), _) => list.push(node),
            _ => {}
        }
        Ok(None)
    }
}

/// Inserts or replaces a key in a mapping. If two keys differ only in case, the key that sorts
/// later in byte order wins, as in etcd.
fn put(keys: &mut Vec<(Key, Rc<Node>)>, positions: &mut Positions, key: Key, node: Rc<Node>) {
    let at = *positions.entry(key.text.to_ascii_lowercase()).or_insert(keys.len());
    let Some(entry) = keys.get_mut(at) else { return keys.push((key, node)) };
    let (ignored, value) =
        if entry.0.text > key.text { (key, node) } else { mem::replace(entry, (key, node)) };
    if !ignored.is_merged && !entry.0.is_merged {
        entry.0.duplicate = Some((ignored.line, value));
    }
}

/// Merges the keys of `<<: *anchor` into a mapping. In a list of aliases, earlier aliases take
/// precedence.
fn merge(keys: &mut Vec<(Key, Rc<Node>)>, positions: &mut Positions, from: &Node) {
    match &from.value {
        Value::Keys(more) => {
            for (key, value) in more {
                put(keys, positions, Key { is_merged: true, ..key.clone() }, Rc::clone(value));
            }
        }
        Value::List(list) => list.iter().rev().for_each(|from| merge(keys, positions, from)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a tree on one line.
    fn show(node: &Node) -> String {
        match &node.value {
            Value::Null => "-".to_owned(),
            Value::Scalar(text) => format!("'{text}'"),
            Value::List(list) => {
                let list: Vec<String> = list.iter().map(|node| show(node)).collect();
                format!("[{}]", list.join(" "))
            }
            Value::Keys(keys) => {
                let keys = keys.iter().map(|(key, node)| format!("{}={}", key.text, show(node)));
                format!("{{{}}}", keys.collect::<Vec<_>>().join(" "))
            }
        }
    }

    #[test]
    fn texts_are_read_as_people_write_them() {
        for (text, want) in [
            ("", "-"),
            ("# nothing\n", "-"),
            ("---\n", "-"),
            ("---\na: 1\n---\nb: [\n", "{a='1'}"),
            ("a: 1\n...\nb: 2\n", "{a='1'}"),
            ("%YAML 1.1\n---\na: 1\n", "{a='1'}"),
            ("a: 1\r\nb:\r\nc: 'x'\r\n", "{a='1' b=- c='x'}"),
            ("a: 1\nb: 2\na: 3\nB: 4\n", "{a='3' b='2'}"),
            ("a: 1\n<<: {a: 2, b: 3}\nb: 4\n<<: [{c: 5}, {c: 6}]\n", "{a='2' b='4' c='5'}"),
            ("a: ~\nb: \"\"\nc: null\nd: 'null'\n", "{a=- b='' c=- d='null'}"),
            ("a:\t1\t# one\n\t\nb: [1,\n\t2]\n", "{a='1' b=['1' '2']}"),
            ("{\n\t\"a\": \"1\",\n\t\"b\": [true]\n}\n", "{a='1' b=['true']}"),
            (
                "a: &x {c: 1, d: 2}\nb:\n  <<: *x\n  d: 3\ne: *x\n",
                "{a={c='1' d='2'} b={c='1' d='3'} e={c='1' d='2'}}",
            ),
            ("a: !!str 12\nb: |\n  x\n  y\n", "{a='12' b='x\ny\n'}"),
        ] {
            let node = parse(text).unwrap_or_else(|error| panic!("{text:?}: {error:?}"));
            assert_eq!(show(&node), want, "{text:?}");
        }
    }

    #[test]
    fn mistakes_have_their_line() {
        for (text, line, word) in [
            ("a: 1\nb: [\n", 2, "bracket"),
            ("a:\n  b: 1\n\tc: 2\n", 2, "tab"),
            ("a: 1\ncors: *\n", 2, ""),
            ("a: 1\ncors: *all\n", 2, "quotes"),
            ("a: 1\n? [x]\n: 2\n", 2, "cannot be a key"),
        ] {
            let error = parse(text).map(|node| show(&node)).expect_err(text);
            assert!(error.line == line && error.why.contains(word), "{text:?}: {error:?}");
        }
    }

    /// Builds a document whose lines define the anchors `a0`, `a1` and so on. Each line after the
    /// first has `link` as its value, with `@` replaced by an alias of the previous anchor and `#`
    /// by the line's index.
    fn chain(lines: usize, link: &str) -> String {
        let line = |n: usize| {
            let value = link.replace('@', &format!("*a{}", n - 1)).replace('#', &n.to_string());
            format!("a{n}: &a{n} {value}\n")
        };
        "a0: &a0 {k: v}\n".to_owned() + &(1..lines).map(line).collect::<String>()
    }

    #[test]
    fn a_mistake_does_not_end_the_file_silently() {
        for (text, line) in [
            (" a: 1\nb: 2\n", 2),
            (" a: 1\rb: 2\r", 2),
            ("---\n  a: 1\n b: 2\n", 3),
            ("# c\r\n a:\r\n   c: 1\r\nb: 2\r\n", 4),
            ("{a: 1}\nb: 2\n", 2),
            ("{a: 1}\n{b: 2}\n", 2),
        ] {
            assert_eq!(parse(text).map(drop).expect_err(text).line, line, "{text:?}");
        }
        for text in
            ["", "  a: 1\n# c\n  b: 2\n", " a: 1\n---\nb: 2\n", "a: 1\n---\n[", "a: 1\n...\nb\n"]
        {
            assert!(parse(text).is_ok(), "{text:?}");
        }
    }

    #[test]
    fn aliases_that_nest_or_expand_too_much_are_refused() {
        let large_text = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a, ".repeat(1000));
        for (text, why) in [
            (chain(20_000, "[@]"), "nested more than 1000 deep"),
            (chain(20_000, "{k: @}"), "nested more than 1000 deep"),
            (chain(20_000, "{<<: @, k#: v}"), "excessive aliasing"),
            (chain(100, "[@, @]") + "<<: *a99\n", "excessive aliasing"),
            (large_text, "excessive aliasing"),
        ] {
            let error = parse(&text).map(drop).expect_err(why);
            assert!(error.why.contains(why) && error.line > 1, "{error:?}");
        }
    }

    #[test]
    fn a_large_file_may_use_an_alias_in_every_entry() {
        let defaults = "d: &d {requests-per-second: 500, bytes-per-second: 10MiB, watchers: 100}\n";
        let entries = (0..20_000).map(|n| format!("k{n}: {{<<: *d, user: u{n}}}\n"));
        let root = parse(&(defaults.to_owned() + &entries.collect::<String>())).expect("good");
        assert!(matches!(&root.value, Value::Keys(keys) if keys.len() == 20_001));
        let deepest = chain(MAX_DEPTH - 2, "[@]") + &format!("<<: *a{}\n", MAX_DEPTH - 3);
        assert!(show(&parse(&deepest).expect("within the limit")).ends_with(" k='v'}"));
    }

    #[test]
    fn utf8_and_marked_utf16_are_decoded_and_all_other_text_is_refused() {
        let text = "name: é\n";
        let wide = |bytes: fn(u16) -> [u8; 2], mark: bool| {
            let mark = mark.then_some(0xfeff);
            mark.into_iter().chain(text.encode_utf16()).flat_map(bytes).collect::<Vec<u8>>()
        };
        let marked = [&[0xef, 0xbb, 0xbf], text.as_bytes()].concat();
        for bytes in [
            text.as_bytes().to_vec(),
            marked,
            wide(u16::to_le_bytes, true),
            wide(u16::to_be_bytes, true),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:x?}");
        }
        assert_eq!(decode("a: \u{fffd}".as_bytes()).as_deref(), Ok("a: \u{fffd}"));
        for (bytes, line) in [
            (b"a: 1\nname: \xe9\n".to_vec(), 2),
            (b"a\0:\0 \x001\0".to_vec(), 1),
            (wide(u16::to_be_bytes, false), 1),
            // An unpaired surrogate, and half of a character.
            ([wide(u16::to_le_bytes, true), vec![0, 0xd8, b'a', 0]].concat(), 2),
            ([wide(u16::to_le_bytes, true), vec![b'a']].concat(), 2),
        ] {
            assert_eq!(decode(&bytes).map_err(|why| why.line), Err(line), "{bytes:x?}");
        }
    }
}
