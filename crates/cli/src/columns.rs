//! Plain text columns without borders. For the bordered tables of etcd's tools, see `table`.

use etch_gotext as go;

use crate::layout;

/// Formats rows under their headings. All columns but the last are right-aligned, for numbers.
pub fn columns(headings: &[&str], rows: &[Vec<String>]) -> String {
    aligned(headings, rows, |cell, width| format!("{cell:>width$}  "))
}

/// Formats rows under their headings, with all columns left-aligned.
pub fn left_aligned(headings: &[&str], rows: Vec<Vec<String>>) -> String {
    let text = aligned(headings, &rows, |cell, width| format!("{cell:width$}  "));
    text.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// Returns the width of each column.
pub fn widths(headings: &[&str], rows: &[Vec<String>]) -> Vec<usize> {
    let width = |(column, heading): (usize, &&str)| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
        cells.fold(heading.chars().count(), usize::max)
    };
    headings.iter().enumerate().map(width).collect()
}

/// Formats a table whose last column wraps at the terminal's width. If that column would be too
/// narrow, each row becomes a paragraph.
fn aligned(headings: &[&str], rows: &[Vec<String>], pad: fn(&str, usize) -> String) -> String {
    let mut widths = widths(headings, rows);
    let last = widths.pop().unwrap_or(0).min(layout::NARROWEST);
    if widths.iter().map(|width| width + 2).sum::<usize>() + last > layout::width() {
        return layout::records(headings, rows);
    }
    let line = |row: &Vec<String>| {
        let left: String = row.iter().zip(&widths).map(|(cell, width)| pad(cell, *width)).collect();
        layout::hang(&left, row.get(widths.len()).map_or("", String::as_str), layout::width())
            + "\n"
    };
    let headings: Vec<String> = headings.iter().map(|&heading| heading.to_owned()).collect();
    [&headings].into_iter().chain(rows).map(line).collect()
}

/// Converts bytes to text that is safe for a terminal, with Go's escapes for unprintable
/// characters.
pub fn visible(bytes: &[u8]) -> String {
    let quoted = go::quote(bytes);
    quoted[1..quoted.len() - 1].replace("\\\"", "\"")
}

/// The maximum length of a name in a table, in characters.
const LONGEST: usize = 100;

/// Shortens a name to at most 100 characters for a table, by replacing its middle with `…`.
pub fn short(name: &str) -> String {
    shorten(name, LONGEST)
}

/// Shortens a name to at most `width` characters by replacing its middle with `…`. The end is kept,
/// because names with a common prefix differ there.
pub fn shorten(name: &str, width: usize) -> String {
    let count = name.chars().count();
    let end = width * 3 / 10;
    if count <= width {
        return name.to_owned();
    }
    let begin = name.chars().take(width.saturating_sub(end + 1));
    begin.chain(['…']).chain(name.chars().skip(count - end)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_stand_to_the_right() {
        let rows = [vec!["1".to_owned(), "/a".to_owned()], vec!["12345".to_owned(), String::new()]];
        assert_eq!(columns(&["KEYS", "PREFIX"], &rows), " KEYS  PREFIX\n    1  /a\n12345  \n");
        assert_eq!(visible(b"/a\x1b[\"\xff"), "/a\\x1b[\"\\xff");
    }

    #[test]
    fn a_long_name_loses_its_middle() {
        assert_eq!(short(&"ü".repeat(100)), "ü".repeat(100));
        let long = short(&format!("{}/end/", "ü".repeat(5000)));
        assert_eq!(long, format!("{}…{}/end/", "ü".repeat(69), "ü".repeat(25)));
    }
}
