//! Writes a tree as YAML, in the layout of `kubectl`.

use std::fmt::Write as _;

use crate::Node;

impl Node {
    /// Formats the tree as YAML, with invisible characters escaped.
    pub fn to_yaml(&self) -> String {
        let mut out = String::new();
        self.write(0, &mut out);
        out
    }

    /// Appends the node as YAML. The first line continues the current line of `out`, and later
    /// lines are indented by `indent`.
    fn write(&self, indent: usize, out: &mut String) {
        let begin_line = |at: usize, out: &mut String| {
            out.extend(std::iter::repeat_n(' ', if at == 0 { 0 } else { indent }))
        };
        match self {
            Self::List(items) if !items.is_empty() => {
                for (at, item) in items.iter().enumerate() {
                    begin_line(at, out);
                    out.push_str("- ");
                    item.write(indent + 2, out);
                }
            }
            Self::Map(entries) if !entries.is_empty() => {
                for (at, (name, value)) in entries.iter().enumerate() {
                    begin_line(at, out);
                    scalar(name, out);
                    let below = match value {
                        Self::List(items) if !items.is_empty() => Some(indent),
                        Self::Map(entries) if !entries.is_empty() => Some(indent + 2),
                        _ => None,
                    };
                    out.push_str(&below.map_or(": ".into(), |column| format!(":\n{:column$}", "")));
                    value.write(below.unwrap_or(indent + 2), out);
                }
            }
            Self::Text(text) if is_block(text, indent) => {
                // Always indent a block scalar. In column 0, parsers would end the block, and a
                // line `---` would begin a new document.
                let indent = indent.max(2);
                out.push_str(if text.ends_with('\n') { "|\n" } else { "|-\n" });
                text.lines().for_each(|line| out.push_str(&format!("{:indent$}{line}\n", "")));
            }
            Self::Text(text) => {
                scalar(text, out);
                out.push('\n');
            }
            other => out.push_str(&(serde_json::to_string(other).unwrap_or_default() + "\n")),
        }
    }
}

/// Returns whether to write `text` as a YAML block scalar. The text must have several lines, parse
/// back unchanged, and not grow too much from the indentation.
fn is_block(text: &str, indent: usize) -> bool {
    let lines = text.lines().count();
    lines > 1
        && lines * indent <= 4 * text.len()
        && !text.starts_with([' ', '\n'])
        && !text.ends_with("\n\n")
        && !text.contains(|c| c != '\n' && is_hidden(c))
}

/// Returns whether `c` must be escaped for display: a control character, or an invisible character
/// that changes how other characters are shown.
pub(crate) fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn scalar(text: &str, out: &mut String) {
    const WORDS: [&str; 9] = ["true", "false", "yes", "no", "on", "off", "y", "n", "null"];
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/' || c == '(')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=()@, ".contains(c))
        && !text.ends_with([':', ' '])
        && !text.contains(": ")
        && !WORDS.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_plain {
        return out.push_str(text);
    }
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' | '\n' | '\t' => out.extend(c.escape_default()),
            c if is_hidden(c) => write!(out, "\\u{:04x}", u32::from(c)).unwrap_or_default(),
            c => out.push(c),
        }
    }
    out.push('"');
}
