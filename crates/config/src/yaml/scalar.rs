//! Integers, sizes and booleans as configuration files may write them, in more forms than flags.

use etch_gotext::{parse_bool, parse_int, parse_size, parse_uint};

/// Parses an integer in YAML 1.1 syntax, or a float without a fractional part, such as `2.0` or
/// `1e9`.
pub fn integer(text: &str) -> Option<i128> {
    const LARGEST: f64 = 1e18;
    let digits = text.replace('_', "");
    let whole =
        parse_int(&digits, 0).map(i128::from).or_else(|_| parse_uint(&digits, 0).map(i128::from));
    whole.ok().or_else(|| {
        let number: f64 = digits.parse().ok()?;
        (number.fract() == 0.0 && number.abs() < LARGEST).then_some(number as i128)
    })
}

/// A size in bytes: an [`integer`], or a number with a unit.
pub fn size(text: &str) -> Option<i128> {
    integer(text).or_else(|| parse_size(text).map(i128::from))
}

/// Parses a boolean in YAML 1.1 syntax (`yes`, `off`) or in the syntax of a flag (`true`, `0`).
pub fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" | "on" => Some(true),
        "n" | "no" | "off" => Some(false),
        lower => parse_bool(lower).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_write_numbers_and_truth_in_more_ways() {
        for (text, number) in [
            ("1000", Some(1000)),
            ("1_000", Some(1000)),
            ("-5", Some(-5)),
            ("0x10", Some(16)),
            ("010", Some(8)),
            ("089", Some(89)),
            ("1e9", Some(1_000_000_000)),
            ("2.0", Some(2)),
            ("18446744073709551615", Some(u64::MAX.into())),
            ("2.5", None),
            (".inf", None),
            ("inf", None),
            ("", None),
            ("x", None),
        ] {
            assert_eq!(integer(text), number, "{text}");
        }
        for (text, is) in
            [("Yes", Some(true)), ("OFF", Some(false)), ("true", Some(true)), ("2", None)]
        {
            assert_eq!(boolean(text), is, "{text}");
        }
    }
}
