//! Plain text columns without borders. For the bordered tables of etcd's tools, see `table`.

use std::fmt::Write as _;

use etch_gotext as go;

/// Formats rows under their headings. All columns but the last are right-aligned, for numbers.
pub fn columns(headings: &[&str], rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
        cells.chain([headings[column].chars().count()]).max().unwrap_or(0)
    };
    let last = headings.len().saturating_sub(1);
    let widths: Vec<usize> = (0..last).map(width).collect();
    let headings: Vec<String> = headings.iter().map(|&heading| heading.to_owned()).collect();
    let mut out = String::new();
    for row in [&headings].into_iter().chain(rows) {
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(out, "{cell:>width$}  ");
        }
        let _ = writeln!(out, "{}", row.get(last).map_or("", String::as_str));
    }
    out
}

/// Formats rows under their headings, with all columns left-aligned.
pub fn left_aligned(headings: &[&str], mut rows: Vec<Vec<String>>) -> String {
    rows.insert(0, headings.iter().map(|&heading| heading.to_owned()).collect());
    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let line = |row: &Vec<String>| {
        let cells = row
            .iter()
            .enumerate()
            .map(|(column, cell)| format!("{cell:width$}", width = width(column)));
        format!("{}\n", cells.collect::<Vec<_>>().join("  ").trim_end())
    };
    rows.iter().map(line).collect()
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
