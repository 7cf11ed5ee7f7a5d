//! One line of CSV, the format of flags that take lists.

use std::fmt;

/// A misplaced or missing quote in a line of CSV. Displays as the message of Go's `encoding/csv`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CsvError {
    column: usize,
    why: &'static str,
}

impl fmt::Display for CsvError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "parse error on line 1, column {}: {}", self.column, self.why)
    }
}

impl std::error::Error for CsvError {}

/// Splits a line of CSV into fields, as Go's `encoding/csv` does. A quoted field may contain
/// commas, and `""` for a quote.
///
/// # Errors
///
/// Returns an error if a quote is misplaced or missing.
pub fn csv(text: &str) -> Result<Vec<String>, CsvError> {
    let wrong = |rest: &str, why| CsvError { column: text.len() - rest.len() + 1, why };
    let mut fields = Vec::new();
    let mut rest = text;
    loop {
        let mut field = String::new();
        if let Some(mut quoted) = rest.strip_prefix('"') {
            loop {
                let Some((part, after)) = quoted.split_once('"') else {
                    return Err(wrong("", "extraneous or missing \" in quoted-field"));
                };
                field.push_str(part);
                match after.strip_prefix('"') {
                    Some(more) => {
                        field.push('"');
                        quoted = more;
                    }
                    None => {
                        rest = after;
                        break;
                    }
                }
            }
            if !rest.is_empty() && !rest.starts_with(',') {
                return Err(wrong(rest, "extraneous or missing \" in quoted-field"));
            }
        } else {
            let end = rest.find(',').unwrap_or(rest.len());
            if let Some(at) = rest[..end].find('"') {
                return Err(wrong(&rest[at..], "bare \" in non-quoted field"));
            }
            field.push_str(&rest[..end]);
            rest = &rest[end..];
        }
        fields.push(field);
        match rest.strip_prefix(',') {
            Some(more) => rest = more,
            None => return Ok(fields),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_as_go_reads_csv() {
        for (text, fields) in [
            ("a", vec!["a"]),
            ("a,b,", vec!["a", "b", ""]),
            ("\"a,b\",c", vec!["a,b", "c"]),
            ("\"say \"\"x\"\"\"", vec!["say \"x\""]),
            ("\"\",a", vec!["", "a"]),
        ] {
            assert_eq!(csv(text), Ok(fields.into_iter().map(str::to_owned).collect()), "{text}");
        }
        for (text, why) in [
            ("a\"b", "parse error on line 1, column 2: bare \" in non-quoted field"),
            ("\"a\"b", "parse error on line 1, column 4: extraneous or missing \" in quoted-field"),
            ("\"a", "parse error on line 1, column 3: extraneous or missing \" in quoted-field"),
        ] {
            assert_eq!(csv(text).expect_err(text).to_string(), why);
        }
    }
}
