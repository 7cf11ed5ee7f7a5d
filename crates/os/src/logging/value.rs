//! JSON encoding of the values of log fields.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use super::timestamp::push_timestamp;

/// A type that can be the value of a log field.
pub trait Value {
    /// Appends the value as JSON.
    fn json(&self, out: &mut String);
}

/// Appends `text` as a quoted JSON string. Only quotes, backslashes and control characters are
/// escaped. Unlike in zap, that includes the control characters beyond ASCII.
pub fn push_json_string(out: &mut String, text: &str) {
    out.push('"');
    let mut plain = 0;
    for (at, c) in text.char_indices() {
        let escape: Option<&str> = match c {
            '"' => Some("\\\""),
            '\\' => Some("\\\\"),
            '\n' => Some("\\n"),
            '\r' => Some("\\r"),
            '\t' => Some("\\t"),
            ' '..='\x7f' => continue,
            _ if etch_gotext::is_control(c) => None,
            _ => continue,
        };
        out.push_str(&text[plain..at]);
        match escape {
            Some(escape) => out.push_str(escape),
            None => {
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            }
        }
        plain = at + c.len_utf8();
    }
    out.push_str(&text[plain..]);
    out.push('"');
}

impl Value for str {
    fn json(&self, out: &mut String) {
        push_json_string(out, self);
    }
}

impl Value for String {
    fn json(&self, out: &mut String) {
        push_json_string(out, self);
    }
}

impl Value for bool {
    fn json(&self, out: &mut String) {
        out.push_str(if *self { "true" } else { "false" });
    }
}

macro_rules! numbers {
    ($($number:ty)*) => {$(
        impl Value for $number {
            fn json(&self, out: &mut String) {
                let _ = write!(out, "{self}");
            }
        }
    )*};
}

numbers!(u8 u16 u32 u64 u128 usize i8 i16 i32 i64 isize);

impl Value for f64 {
    fn json(&self, out: &mut String) {
        if self.is_finite() {
            let _ = write!(out, "{self}");
        } else {
            let _ = write!(out, "\"{self}\"");
        }
    }
}

impl Value for Duration {
    fn json(&self, out: &mut String) {
        push_json_string(out, &etch_gotext::duration(*self));
    }
}

impl Value for SystemTime {
    fn json(&self, out: &mut String) {
        out.push('"');
        push_timestamp(out, *self);
        out.push('"');
    }
}

impl Value for std::io::Error {
    fn json(&self, out: &mut String) {
        push_json_string(out, &self.to_string());
    }
}

impl Value for anyhow::Error {
    fn json(&self, out: &mut String) {
        push_json_string(out, &self.to_string());
    }
}

impl Value for std::fmt::Arguments<'_> {
    fn json(&self, out: &mut String) {
        push_json_string(out, &self.to_string());
    }
}

impl Value for serde_json::Value {
    fn json(&self, out: &mut String) {
        let _ = write!(out, "{self}");
    }
}

impl<T: Value + ?Sized> Value for &T {
    fn json(&self, out: &mut String) {
        (**self).json(out);
    }
}

impl<T: Value> Value for Option<T> {
    fn json(&self, out: &mut String) {
        match self {
            Some(value) => value.json(out),
            None => out.push_str("null"),
        }
    }
}

impl<T: Value> Value for [T] {
    fn json(&self, out: &mut String) {
        out.push('[');
        for (at, value) in self.iter().enumerate() {
            if at > 0 {
                out.push(',');
            }
            value.json(out);
        }
        out.push(']');
    }
}

impl<T: Value> Value for Vec<T> {
    fn json(&self, out: &mut String) {
        self.as_slice().json(out);
    }
}

impl<T: Value, const N: usize> Value for [T; N] {
    fn json(&self, out: &mut String) {
        self.as_slice().json(out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_survive_a_json_parser() {
        for text in ["", "plain", "\"quoted\\\"", "tab\tline\nnul\0bell\u{7}", "µ→\u{1f600}"] {
            let mut out = String::new();
            push_json_string(&mut out, text);
            assert_eq!(serde_json::from_str::<String>(&out).expect("valid JSON"), text);
        }
    }
}
