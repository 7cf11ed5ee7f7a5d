//! Command line flags: their definitions, the parsing of their values, and their lines in the help.

use etch_gotext as go;

/// The typed value of a flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A boolean.
    Switch(bool),
    /// A string.
    Text(String),
    /// A signed 64-bit integer.
    Int(i64),
    /// An unsigned 64-bit integer.
    Uint(u64),
    /// An unsigned 32-bit integer.
    Uint32(u32),
    /// A span of time in nanoseconds.
    Duration(i64),
    /// A list of strings, given with commas or by repeating the flag.
    List(Vec<String>),
}

/// One flag of a command.
#[derive(Clone, Debug)]
pub struct Flag {
    /// The long name, without dashes.
    pub name: &'static str,
    /// The one-letter shorthand, if any.
    pub short: Option<char>,
    /// The description in the help. A word in backquotes becomes the placeholder for the flag's
    /// value.
    pub help: &'static str,
    /// The current value, which starts as the default.
    pub value: Value,
    /// The default value as the help shows it. Empty if the help omits the default, as for `false`.
    pub default: String,
    /// Whether the help omits the flag.
    pub hidden: bool,
    /// Whether the flag exists only in etch, and not in etcd's command.
    pub own: bool,
    /// Whether the command fails if the flag is not given.
    pub required: bool,
    /// The deprecation notice, which says what to use instead. Empty if the flag is not deprecated.
    pub deprecated: &'static str,
    /// The values that completion offers.
    pub values: &'static [&'static str],
    /// Whether an integer flag accepts a size unit such as `MiB`, or a duration flag accepts days.
    pub has_units: bool,
    /// Whether a list flag takes each value as one item, even if the value is empty or has commas.
    pub is_verbatim: bool,
    /// The value that `--flag` alone stands for. If this is set, any other value must be written as
    /// `--flag=value`. Empty if the flag always needs a value.
    pub bare: &'static str,
    /// Whether the flag was set explicitly, on the command line or through `Matches::set`.
    pub given: bool,
}

impl Flag {
    fn new(name: &'static str, value: Value, help: &'static str) -> Self {
        let default = shown(&value);
        Self {
            name,
            short: None,
            help,
            value,
            default,
            hidden: false,
            own: false,
            required: false,
            deprecated: "",
            values: &[],
            has_units: false,
            is_verbatim: false,
            bare: "",
            given: false,
        }
    }

    /// Creates a boolean flag that is false by default.
    pub fn switch(name: &'static str, help: &'static str) -> Self {
        Self::switch_with(name, false, help)
    }

    /// Creates a boolean flag with the given default.
    pub fn switch_with(name: &'static str, default: bool, help: &'static str) -> Self {
        Self::new(name, Value::Switch(default), help).bare("true")
    }

    /// Creates a string flag.
    pub fn text(name: &'static str, default: &str, help: &'static str) -> Self {
        Self::new(name, Value::Text(default.to_owned()), help)
    }

    /// Creates a signed 64-bit integer flag.
    pub fn int(name: &'static str, default: i64, help: &'static str) -> Self {
        Self::new(name, Value::Int(default), help)
    }

    /// Creates an unsigned 64-bit integer flag.
    pub fn uint(name: &'static str, default: u64, help: &'static str) -> Self {
        Self::new(name, Value::Uint(default), help)
    }

    /// Creates an unsigned 32-bit integer flag.
    pub fn uint32(name: &'static str, default: u32, help: &'static str) -> Self {
        Self::new(name, Value::Uint32(default), help)
    }

    /// Creates a duration flag, with its default in nanoseconds.
    pub fn duration(name: &'static str, default_ns: i64, help: &'static str) -> Self {
        Self::new(name, Value::Duration(default_ns), help)
    }

    /// Creates a flag that takes a comma-separated list of strings.
    pub fn list(name: &'static str, default: &[&str], help: &'static str) -> Self {
        let list = default.iter().map(|item| (*item).to_owned()).collect();
        Self::new(name, Value::List(list), help)
    }

    /// Creates a string flag that may be repeated. Values are not split at commas.
    pub fn texts(name: &'static str, help: &'static str) -> Self {
        Self { is_verbatim: true, ..Self::list(name, &[], help) }
    }

    /// Sets the flag's one-letter shorthand.
    pub fn short(mut self, letter: char) -> Self {
        self.short = Some(letter);
        self
    }

    /// Hides the flag from the help.
    pub fn hidden(mut self) -> Self {
        self.hidden = true;
        self
    }

    /// Marks the flag as existing only in etch, and not in etcd's command.
    pub fn own(mut self) -> Self {
        self.own = true;
        self
    }

    /// Makes the flag mandatory.
    pub fn required(mut self) -> Self {
        self.required = true;
        self
    }

    /// Sets the values that shell completion offers.
    pub fn values(mut self, values: &'static [&'static str]) -> Self {
        self.values = values;
        self
    }

    /// Lets an `int` or `uint` flag accept a size with a unit, such as `512M` or `1GiB`, and lets a
    /// `duration` flag accept days.
    pub fn with_units(mut self) -> Self {
        self.has_units = true;
        self
    }

    /// Allows the flag without a value, in which case the flag is set to `value`.
    pub fn bare(mut self, value: &'static str) -> Self {
        self.bare = value;
        self
    }

    /// Returns whether the flag may appear without a value, and so does not consume the next word.
    pub(crate) fn is_switch(&self) -> bool {
        !self.bare.is_empty()
    }

    /// Parses `text` as the flag's value, and marks the flag as given.
    ///
    /// # Errors
    ///
    /// Returns Go's error message if `text` is invalid for the flag's type.
    pub(crate) fn set(&mut self, text: &str) -> anyhow::Result<()> {
        match &mut self.value {
            Value::Switch(on) => *on = go::parse_bool(text)?,
            Value::Text(held) => text.clone_into(held),
            Value::Int(number) if self.has_units => *number = go::parse_bytes(text, go::parse_int)?,
            Value::Uint(number) if self.has_units => {
                *number = go::parse_bytes(text, go::parse_uint)?
            }
            Value::Int(number) => *number = go::parse_int(text, 0)?,
            Value::Uint(number) => *number = go::parse_uint(text, 0)?,
            Value::Uint32(number) => *number = go::parse_uint32(text, 0)?,
            Value::Duration(ns) if self.has_units => *ns = go::parse_duration_with_days(text)?,
            Value::Duration(ns) => *ns = go::parse_duration(text)?,
            Value::List(list) if self.is_verbatim => list.push(text.to_owned()),
            Value::List(list) => {
                let more = if text.is_empty() { Vec::new() } else { go::csv(text)? };
                if !self.given {
                    list.clear();
                }
                list.extend(more);
            }
        }
        self.given = true;
        Ok(())
    }

    /// Returns the help's placeholder for the flag's value, and the description without backquotes.
    fn described(&self) -> (String, String) {
        let mut parts = self.help.splitn(3, '`');
        if let (Some(before), Some(name), Some(after)) = (parts.next(), parts.next(), parts.next())
        {
            return (name.to_owned(), format!("{before}{name}{after}"));
        }
        let kind = match self.value {
            Value::Switch(_) => "",
            Value::Text(_) => "string",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Uint32(_) => "uint32",
            Value::Duration(_) => "duration",
            Value::List(_) => "strings",
        };
        (kind.to_owned(), self.help.to_owned())
    }

    /// Returns the two columns of the flag's help line: the names, and the description.
    pub(crate) fn columns(&self) -> (String, String) {
        let (kind, help) = self.described();
        let mut left = match self.short {
            Some(letter) => format!("  -{letter}, --{}", self.name),
            None => format!("      --{}", self.name),
        };
        if !kind.is_empty() {
            left = format!("{left} {kind}");
        }
        let mut right = help;
        if !self.default.is_empty() {
            right = format!("{right} (default {})", self.default);
        }
        if !self.deprecated.is_empty() {
            right = format!("{right} (DEPRECATED: {})", self.deprecated);
        }
        (left, right)
    }
}

/// Formats a default value for the help. Returns an empty string for a default that the help omits,
/// such as `false`.
fn shown(value: &Value) -> String {
    match value {
        Value::Switch(false) | Value::Int(0) | Value::Uint(0) | Value::Duration(0) => String::new(),
        Value::Switch(true) => "true".to_owned(),
        Value::Text(text) if text.is_empty() => String::new(),
        Value::Text(text) => go::quote(text),
        Value::Int(number) => number.to_string(),
        Value::Uint(number) => number.to_string(),
        Value::Uint32(number) => number.to_string(),
        Value::Duration(ns) => go::duration_ns(*ns),
        Value::List(list) if list.is_empty() => String::new(),
        Value::List(list) => format!("[{}]", list.join(",")),
    }
}

/// Formats the help lines of `flags` in two columns, sorted by name, for commands that print their
/// own list of flags.
pub fn flag_usages(flags: &[Flag]) -> String {
    usages(flags.iter())
}

/// Formats the help lines of the flags that are not hidden in two columns, sorted by name.
pub(crate) fn usages<'f>(flags: impl Iterator<Item = &'f Flag>) -> String {
    let mut flags: Vec<&Flag> = flags.filter(|f| !f.hidden).collect();
    flags.sort_by_key(|f| f.name);
    let columns: Vec<_> = flags.iter().map(|f| f.columns()).collect();
    let width = columns.iter().map(|(left, _)| left.chars().count()).max().unwrap_or(0);
    let mut out = String::new();
    for (left, right) in columns {
        let gap = " ".repeat(width - left.chars().count() + 3);
        out.push_str(&(crate::layout::entry(&(left + &gap), &right) + "\n"));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_takes_days_only_with_units() {
        assert!(Flag::duration("timeout", 0, "").with_units().set("1d").is_ok());
        assert!(Flag::duration("timeout", 0, "").set("1d").is_err());
    }

    #[test]
    fn only_a_size_takes_a_unit() {
        let mut size = Flag::int("max-recv-bytes", 0, "").with_units();
        assert_eq!((size.set("4MiB").is_ok(), &size.value), (true, &Value::Int(4 << 20)));
        assert_eq!((size.set("-1").is_ok(), &size.value), (true, &Value::Int(-1)));
        assert!(Flag::int("limit", 0, "").set("4M").is_err());
    }
}
