//! Fits tables and help texts to the terminal. Nothing changes until the program calls
//! [`fit_terminal`], so pipes and the names of etcd's tools get etcd's layout.

use std::sync::OnceLock;

/// The width of help texts, and of a terminal that does not report its size.
const STANDARD_WIDTH: usize = 80;
/// The least width of a column in which text is wrapped.
pub(crate) const NARROWEST: usize = 20;

static WIDTH: OnceLock<usize> = OnceLock::new();

/// Turns the fitting on if standard output is a terminal.
pub fn fit_terminal() {
    if let Ok(size) = rustix::termios::tcgetwinsize(std::io::stdout()) {
        WIDTH.get_or_init(|| match size.ws_col {
            0 => STANDARD_WIDTH,
            columns => usize::from(columns).max(2 * NARROWEST),
        });
    }
}

/// Returns the width that output must fit, or `usize::MAX` if there is no limit.
pub fn width() -> usize {
    WIDTH.get().copied().unwrap_or(usize::MAX)
}

fn text_width() -> usize {
    WIDTH.get().map_or(usize::MAX, |width| STANDARD_WIDTH.min(*width))
}

/// Breaks a line after spaces into lines of at most `width` characters. A longer word is cut.
fn break_line(mut line: &str, width: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    while let Some((limit, next)) = line.char_indices().nth(width.max(1)) {
        let space = line[..limit + next.len_utf8()].rfind(' ').filter(|at| *at > 0);
        let (head, rest) = line.split_at(space.unwrap_or(limit));
        lines.push(head.trim_end());
        line = rest.trim_start();
    }
    lines.push(line);
    lines
}

/// Joins `left` and `right`. Further lines of `right` begin below its first line.
pub(crate) fn hang(left: &str, right: &str, width: usize) -> String {
    let indent = left.chars().count();
    let lines = break_line(right, width.saturating_sub(indent));
    format!("{left}{}", lines.join(&format!("\n{:indent$}", "")))
}

/// Formats an entry of a help text. If the padded `name` leaves too little room, the description
/// begins on the next line.
pub(crate) fn entry(name: &str, description: &str) -> String {
    if name.chars().count() <= text_width() / 2 {
        return hang(name, description, text_width());
    }
    format!("{}\n{}", name.trim_end(), hang(&" ".repeat(10), description, text_width()))
}

/// Wraps the long lines of a help text, and keeps their indentation or their second column.
pub fn paragraphs(text: &str) -> String {
    let wrap = |line: &str| {
        let gap = line.rfind("  ").filter(|at| *at < text_width() / 2);
        let (indent, words) = line.split_at(gap.map_or(0, |at| at + 2));
        hang(indent, words, text_width())
    };
    text.split('\n').map(wrap).collect::<Vec<_>>().join("\n")
}

/// Wraps long shell commands with backslashes.
pub(crate) fn commands(text: &str) -> String {
    let wrap = |line: &str| match line.chars().count() > text_width() {
        true => break_line(line, text_width() - 8).join(" \\\n      "),
        false => line.to_owned(),
    };
    text.split('\n').map(wrap).collect::<Vec<_>>().join("\n")
}

/// Formats a table that is too wide as one paragraph for each row, with one line for each cell.
pub(crate) fn records(headings: &[&str], rows: &[Vec<String>]) -> String {
    let longest = headings.iter().map(|heading| heading.chars().count()).max().unwrap_or(0);
    let record = |row: &Vec<String>| {
        let mut out = String::new();
        for (heading, cell) in headings.iter().zip(row) {
            let heading = format!("{:longest$}  ", heading.to_uppercase());
            out += hang(&heading, &cell.replace('\n', " "), width()).trim_end();
            out.push('\n');
        }
        out
    };
    rows.iter().map(record).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_at_spaces_and_long_words_are_cut() {
        assert_eq!(break_line("ab cd efghijü k", 5), ["ab cd", "efghi", "jü k"]);
        assert_eq!(hang("x: ", "ab cd", 6), "x: ab\n   cd");
        assert_eq!(hang("x: ", "ab cd", usize::MAX), "x: ab cd");
    }
}
