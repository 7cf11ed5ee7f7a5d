//! Sizes with units: rounded as etcd's logs and tools print them, and parsed for settings.

use crate::parse_uint;

const UNITS: &[&str] = &["B", "kB", "MB", "GB", "TB", "PB", "EB"];

/// Formats a number of bytes in powers of 1000, with at least two digits: `16 kB`, `1.5 MB`.
pub fn size(count: u64) -> String {
    if count < 10 {
        return format!("{count} B");
    }
    let unit = count.ilog(1000) as usize;
    let value = (count as f64 / 1000_f64.powi(unit as i32) * 10.0 + 0.5).floor() / 10.0;
    if value < 10.0 {
        format!("{value:.1} {}", UNITS[unit])
    } else {
        format!("{value:.0} {}", UNITS[unit])
    }
}

/// Parses a size with a unit, such as `512M`, `1.5GiB` or `8 GB`, into bytes. Returns `None` for
/// any other text, including a plain number. As in Kubernetes, `K`, `M`, `G` and `T` are powers of
/// 1000, and `Ki` to `Ti` powers of 1024. A `B` may follow, and case does not matter.
pub fn parse_size(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let factor: u64 = match text[number.len()..].to_ascii_lowercase().as_str() {
        "b" => 1,
        "k" | "kb" => 1_000,
        "m" | "mb" => 1_000_000,
        "g" | "gb" => 1_000_000_000,
        "t" | "tb" => 1_000_000_000_000,
        "ki" | "kib" => 1 << 10,
        "mi" | "mib" => 1 << 20,
        "gi" | "gib" => 1 << 30,
        "ti" | "tib" => 1 << 40,
        _ => return None,
    };
    let number = number.trim_end();
    if let Ok(whole) = parse_uint(number, 0) {
        return whole.checked_mul(factor);
    }
    let bytes = (number.parse::<f64>().ok()? * factor as f64).round();
    // A size that rounds to 0 would mean "no limit" or "the default" to most settings.
    (1.0..u64::MAX as f64).contains(&bytes).then_some(bytes as u64)
}

/// Parses a setting that is a size: as a plain number with `plain`, or else with a unit. If both
/// fail, returns the error from `plain`.
pub fn parse_bytes<T: TryFrom<u64>, E>(
    text: &str,
    plain: impl FnOnce(&str, u32) -> Result<T, E>,
) -> Result<T, E> {
    plain(text, 0).or_else(|error| parse_size(text).and_then(|n| n.try_into().ok()).ok_or(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_read_as_etcds_tools_print_them() {
        let rows = [
            (9, "9 B"),
            (999, "999 B"),
            (1_000, "1.0 kB"),
            (20_480, "20 kB"),
            (1_500_000, "1.5 MB"),
            (82_854_982, "83 MB"),
            (2_147_483_648, "2.1 GB"),
            (u64::MAX, "18 EB"),
        ];
        for (count, text) in rows {
            assert_eq!(size(count), text);
        }
    }

    #[test]
    fn sizes_take_decimal_and_binary_units() {
        for (text, bytes) in [
            ("512M", 512_000_000),
            ("512m", 512_000_000),
            ("8GB", 8_000_000_000),
            ("1Ki", 1024),
            ("1GiB", 1 << 30),
            ("1.5 GiB", 3 << 29),
            ("1_000kB", 1_000_000),
            ("2Ti", 2 << 40),
            ("7B", 7),
            ("0MB", 0),
            ("1024", 1024),
            ("0x1B", 27),
        ] {
            assert_eq!(parse_bytes(text, parse_uint), Ok(bytes), "{text}");
        }
        for text in
            ["", "M", "-1M", "1.5", "1e9", "1iB", "1MM", "0.1B", "inf M", "20000000TiB", "1é"]
        {
            assert_eq!(parse_size(text), None, "{text}");
        }
        assert!(parse_bytes("9000000TiB", crate::parse_int).is_err(), "it needs all 64 bits");
    }
}
