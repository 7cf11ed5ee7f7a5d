//! Numbers and booleans, as Go's `strconv` reads and prints them.

use std::fmt;

use crate::quote;

/// An error from parsing a number or a boolean. Displays as the message of Go's `strconv`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseError {
    function: &'static str,
    text: String,
    why: &'static str,
}

const SYNTAX: &str = "invalid syntax";
const RANGE: &str = "value out of range";

impl ParseError {
    fn new(function: &'static str, text: &str, why: &'static str) -> ParseError {
        ParseError { function, text: text.to_owned(), why }
    }

    /// Returns the shorter message that Go's `flag` package prints for this error.
    pub fn flag_text(self) -> &'static str {
        if self.why == RANGE { RANGE } else { "parse error" }
    }
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "strconv.{}: parsing {}: {}", self.function, quote(&self.text), self.why)
    }
}

impl std::error::Error for ParseError {}

impl From<ParseError> for String {
    fn from(error: ParseError) -> String {
        error.to_string()
    }
}

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub fn parse_bool(text: &str) -> Result<bool, ParseError> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(ParseError::new("ParseBool", text, SYNTAX)),
    }
}

/// Parses an integer as Go's `strconv.ParseInt` does. See [`parse_uint`] for `base`.
pub fn parse_int(text: &str, base: u32) -> Result<i64, ParseError> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    magnitude(text.trim_prefix(['-', '+']), base)
        .and_then(|n| i64::try_from(sign * i128::from(n)).map_err(|_| RANGE))
        .map_err(|why| ParseError::new("ParseInt", text, why))
}

/// Parses an integer as Go's `strconv.ParseUint` does. With base 0 a prefix chooses the base (`0x`,
/// `0o`, `0b`, `0`), and a `_` may be between two digits or after the prefix.
pub fn parse_uint(text: &str, base: u32) -> Result<u64, ParseError> {
    magnitude(text, base).map_err(|why| ParseError::new("ParseUint", text, why))
}

/// [`parse_uint`] for 32 bits.
pub fn parse_uint32(text: &str, base: u32) -> Result<u32, ParseError> {
    parse_uint(text, base)?.try_into().map_err(|_| ParseError::new("ParseUint", text, RANGE))
}

fn magnitude(text: &str, base: u32) -> Result<u64, &'static str> {
    if base != 0 {
        if text.is_empty() || !text.chars().all(|c| c.is_digit(base)) {
            return Err(SYNTAX);
        }
        return u64::from_str_radix(text, base).map_err(|_| RANGE);
    }
    let (base, digits) = match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &text[2..]),
        [b'0', b'o' | b'O', ..] => (8, &text[2..]),
        [b'0', b'b' | b'B', ..] => (2, &text[2..]),
        [b'0', _, ..] => (8, &text[1..]),
        _ => (10, text),
    };
    let digits = digits.strip_prefix('_').filter(|_| base != 10).unwrap_or(digits);
    if digits.split('_').any(str::is_empty) {
        return Err(SYNTAX);
    }
    magnitude(&digits.replace('_', ""), base)
}

/// Displays a number as `strconv.FormatFloat(x, 'g', -1, 64)` does.
#[derive(Clone, Copy, Debug)]
pub struct Float(pub f64);

impl fmt::Display for Float {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let x = self.0;
        if x.is_nan() {
            return f.write_str("NaN");
        }
        if x.is_infinite() {
            return f.write_str(if x > 0.0 { "+Inf" } else { "-Inf" });
        }
        let text = format!("{x:e}");
        let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        let exponent: i32 = exponent.parse().unwrap_or(0);
        if (-4..6).contains(&exponent) || x == 0.0 {
            return write!(f, "{x}");
        }
        let sign = if exponent < 0 { '-' } else { '+' };
        write!(f, "{mantissa}e{sign}{:02}", exponent.abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_0_takes_prefixes_and_underscores() {
        for text in ["15", "0xF", "017", "0o17", "0b1111", "0x_f", "1_5", "0_17"] {
            assert_eq!(parse_uint(text, 0), Ok(15), "{text}");
        }
        for text in ["", "-1", "+1", "1e9", "08", "1__0", "1_", "0x_", "0x", "1.0", "_1", " 1"] {
            let error = format!("strconv.ParseUint: parsing \"{text}\": invalid syntax");
            assert_eq!(parse_uint(text, 0).map_err(String::from), Err(error));
        }
        assert_eq!(parse_int("-0x10", 0), Ok(-16));
        assert_eq!(parse_int("+010", 10), Ok(10));
        for text in ["0x1", "1_0", "--5", "+-1", ""] {
            assert_eq!(parse_int(text, 10).map_err(ParseError::flag_text), Err("parse error"));
        }
    }

    #[test]
    fn numbers_that_do_not_fit_are_out_of_range() {
        assert_eq!(parse_int("-9223372036854775808", 0), Ok(i64::MIN));
        let error = "strconv.ParseInt: parsing \"8000000000000000\": value out of range";
        assert_eq!(parse_int("8000000000000000", 16).map_err(String::from), Err(error.into()));
        assert_eq!(parse_uint("18446744073709551616", 0).map_err(|e| e.why), Err(RANGE));
        assert_eq!(parse_uint32("4294967296", 0).map_err(|e| e.why), Err(RANGE));
    }

    #[test]
    fn floats_look_as_in_go() {
        for (x, text) in [
            (0.0, "0"),
            (-1.0, "-1"),
            (0.0001, "0.0001"),
            (5.8e-05, "5.8e-05"),
            (999_999.0, "999999"),
            (1_048_576.0, "1.048576e+06"),
            (1.8446744073709552e19, "1.8446744073709552e+19"),
            (0.002889661, "0.002889661"),
            (f64::INFINITY, "+Inf"),
        ] {
            assert_eq!(Float(x).to_string(), text);
        }
    }
}
