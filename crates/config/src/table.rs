//! The definition of a flag: name, type, whether it has an effect, and description.

use std::collections::BTreeSet;
use std::time::Duration;

use Kind::*;
use anyhow::{anyhow, bail};
use etch_gotext::{self as go, ParseError};

use crate::Config;
pub(super) use crate::flags::GROUPS;
use crate::former::FORMER;
use crate::gates::FeatureGates;
use crate::unapplied::IfUnapplied;
use crate::urls::{self, Url};

pub(super) const DEFAULT_ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

/// Describes a valid size, for error messages.
pub(super) const A_SIZE: &str = "a size like 1048576, 512M or 1GiB";

/// The type of a flag's value, and its field in [`Config`].
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Text(fn(&mut Config) -> &mut String),
    Switch(fn(&mut Config) -> &mut bool),
    Unsigned(fn(&mut Config) -> &mut u64),
    Unsigned32(fn(&mut Config) -> &mut u32),
    Signed(fn(&mut Config) -> &mut i64),
    /// Bytes, or a size with a unit.
    Size(fn(&mut Config) -> &mut u64),
    /// Like `Size`, but may also be a negative number.
    SignedSize(fn(&mut Config) -> &mut i64),
    /// MiB, or a size with a unit.
    Mebibytes(fn(&mut Config) -> &mut u64),
    Time(fn(&mut Config) -> &mut Duration),
    /// A duration that also accepts days, such as `90d`. [`own`] converts `Time` to this kind.
    TimeWithDays(fn(&mut Config) -> &mut Duration),
    Urls(fn(&mut Config) -> &mut Vec<Url>),
    /// A comma-separated list.
    Words(fn(&mut Config) -> &mut Vec<String>),
    /// A comma-separated set.
    WordSet(fn(&mut Config) -> &mut BTreeSet<String>),
    /// Comma-separated URLs, or `*`.
    Origins(fn(&mut Config) -> &mut BTreeSet<String>),
    Choice(&'static [&'static str], fn(&mut Config) -> &mut String),
    /// The comma-separated stages of `--v2-deprecation`.
    Phases(&'static [&'static str]),
    Gates(fn(&mut Config) -> &mut FeatureGates),
    /// An obsolete flag: accepted as a switch, without effect.
    Ignored,
    /// A deprecated alias of the named flag.
    Renamed(&'static str),
    /// A deprecated boolean flag that the named feature gate has replaced.
    Gate(&'static str),
}

/// The definition of a command-line flag.
pub(super) struct Flag {
    pub name: &'static str,
    pub kind: Kind,
    /// Whether the flag has any effect in this release. Setting a flag that has none logs a
    /// warning.
    pub has_effect: bool,
    /// Whether etcd 3.7 has this flag. If not, etcd ignores the flag's environment variable and
    /// configuration file key; see [`crate::extension`].
    pub is_in_etcd: bool,
    pub if_unapplied: IfUnapplied,
    pub help: &'static str,
}

/// A flag that this release acts on.
pub(super) const fn flag(name: &'static str, kind: Kind, help: &'static str) -> Flag {
    Flag { name, kind, has_effect: true, is_in_etcd: true, if_unapplied: IfUnapplied::Warn, help }
}

/// A flag that etcd 3.7 does not have.
pub(super) const fn own(name: &'static str, kind: Kind, help: &'static str) -> Flag {
    let kind = if let Time(field) = kind { TimeWithDays(field) } else { kind };
    Flag { is_in_etcd: false, if_unapplied: IfUnapplied::NoCluster, ..flag(name, kind, help) }
}

/// A flag that is accepted and changes nothing.
pub(super) const fn no_effect(name: &'static str, kind: Kind, help: &'static str) -> Flag {
    Flag { has_effect: false, ..flag(name, kind, help) }
}

/// Every flag, under its current name.
pub(super) fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|(_, flags)| flags.iter()).chain(super::flags::OTHERS)
}

/// Looks up a flag by its current or deprecated name.
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    all().chain(FORMER).find(|flag| flag.name == name)
}

impl Flag {
    /// Sets what follows if the flag is given but not applied.
    pub const fn if_unapplied(self, rule: IfUnapplied) -> Flag {
        Flag { if_unapplied: rule, ..self }
    }

    /// Whether the flag can be given without a value.
    pub fn is_switch(&self) -> bool {
        matches!(self.kind.current(), Switch(_) | Ignored | Gate(_))
    }

    /// Returns the flag's current name, which differs from `name` for a deprecated alias.
    pub fn current(&self) -> &'static str {
        match self.kind {
            Renamed(current) => current,
            _ => self.name,
        }
    }

    /// Returns `true` if this flag is deprecated and its replacement is set too. The replacement
    /// takes precedence.
    pub fn is_superseded(&self, config: &Config) -> bool {
        match self.kind {
            Renamed(current) => config.given.contains(current),
            Gate(gate) => config.feature_gates.is_set(gate),
            _ => false,
        }
    }

    /// Parses and sets the value, and records that the flag was given. For a flag that etcd has,
    /// the error message matches etcd's.
    pub fn set(&self, config: &mut Config, text: &str) -> anyhow::Result<()> {
        self.check_sign(text).map_err(anyhow::Error::msg)?;
        self.kind.set(config, text).map_err(|why| match self.kind {
            Size(_) if !self.is_in_etcd => anyhow!("{why}: expected {A_SIZE}"),
            _ => why,
        })?;
        self.mark_given(config);
        Ok(())
    }

    /// Returns `true` for the `--archive-*` flags.
    pub fn is_of_archive(&self) -> bool {
        self.name.starts_with("archive-")
    }

    /// Rejects a negative duration for an `--archive-*` flag. The duration would count as zero,
    /// which turns a part of the backup off.
    pub fn check_sign(&self, text: &str) -> Result<(), &'static str> {
        let is_negative = matches!(self.kind, TimeWithDays(_)) && text.starts_with('-');
        if is_negative && self.is_of_archive() { Err("it must not be negative") } else { Ok(()) }
    }

    /// Records that the flag was given. A deprecated alias is also recorded under the flag's
    /// current name.
    pub fn mark_given(&self, config: &mut Config) {
        config.given.extend([self.name.to_owned(), self.current().to_owned()]);
    }

    /// Formats the flag's value in command-line syntax.
    pub fn show(&self, config: &mut Config) -> String {
        let list = |set: &BTreeSet<String>| set.iter().cloned().collect::<Vec<_>>().join(",");
        match self.kind {
            Text(field) | Choice(_, field) => field(config).clone(),
            Switch(field) => field(config).to_string(),
            Unsigned(field) | Size(field) | Mebibytes(field) => field(config).to_string(),
            Unsigned32(field) => field(config).to_string(),
            Signed(field) | SignedSize(field) => field(config).to_string(),
            Time(field) | TimeWithDays(field) => go::duration(*field(config)),
            Urls(field) => urls::join(field(config)),
            Words(field) => field(config).join(","),
            WordSet(field) | Origins(field) => list(field(config)),
            Phases(_) => config.v2_deprecation.clone(),
            Gates(field) => field(config).to_string(),
            Ignored | Renamed(_) | Gate(_) => String::new(),
        }
    }
}

impl Kind {
    /// Resolves a deprecated alias to the kind of its replacement. Other kinds are returned
    /// unchanged.
    pub fn current(self) -> Kind {
        match self {
            Renamed(current) => find(current).map_or(Ignored, |flag| flag.kind),
            kind => kind,
        }
    }

    /// Parses `text` in command-line syntax and stores the value in `config`. Returns the parser's
    /// message on an error.
    pub fn set(self, config: &mut Config, text: &str) -> anyhow::Result<()> {
        let flag_error = |error: ParseError| anyhow!(error.flag_text());
        match self.current() {
            Text(field) => text.clone_into(field(config)),
            Switch(field) => {
                *field(config) = go::parse_bool(text).map_err(flag_error)?;
            }
            Unsigned(field) => *field(config) = go::parse_uint(text, 0).map_err(flag_error)?,
            Unsigned32(field) => *field(config) = go::parse_uint32(text, 0)?,
            Signed(field) => *field(config) = go::parse_int(text, 0).map_err(flag_error)?,
            Size(field) => {
                *field(config) = go::parse_bytes(text, go::parse_uint).map_err(flag_error)?
            }
            SignedSize(field) => {
                *field(config) = go::parse_bytes(text, go::parse_int).map_err(flag_error)?
            }
            Mebibytes(field) => {
                let number = go::parse_uint(text, 0).or_else(|error| mebibytes(text).ok_or(error));
                *field(config) = number.map_err(flag_error)?;
            }
            Time(field) => {
                let nanos = go::parse_duration(text).map_err(|_| anyhow!("parse error"))?;
                *field(config) = non_negative(nanos);
            }
            TimeWithDays(field) => {
                let nanos = go::parse_duration_with_days(text);
                *field(config) = non_negative(nanos.map_err(|_| {
                    anyhow!("parse error: expected a duration like 10s, 6h or 90d")
                })?);
            }
            // An empty URL list keeps the previous value.
            Urls(_) if text.is_empty() => {}
            Urls(field) => {
                let mut list = urls::parse_list(text)?;
                list.dedup();
                *field(config) = list;
            }
            Words(field) => *field(config) = text.split(',').map(str::to_owned).collect(),
            WordSet(field) => *field(config) = text.split(',').map(str::to_owned).collect(),
            Origins(field) if text == "*" => {
                field(config).insert(text.to_owned());
            }
            Origins(field) => {
                *field(config) = urls::parse_list(text)?.iter().map(Url::to_string).collect();
            }
            Choice(choices, field) if choices.contains(&text) => text.clone_into(field(config)),
            Choice(..) => bail!("invalid value"),
            Phases(choices) => {
                if let Some(bad) = text.split(',').find(|phase| !choices.contains(phase)) {
                    bail!("invalid value {bad:?}");
                }
                config.may_drop_v2_content = crate::may_drop_v2_content(text);
            }
            Gates(field) => field(config).set(text)?,
            Gate(name) => {
                let open = go::parse_bool(text).map_err(flag_error)?;
                config.feature_gates.set(&format!("{name}={open}"))?;
            }
            Ignored | Renamed(_) => {}
        }
        Ok(())
    }
}

/// Parses a size with a unit, and returns it in MiB, rounded up.
pub(crate) fn mebibytes(text: &str) -> Option<u64> {
    go::parse_size(text).map(|bytes| bytes.div_ceil(1 << 20))
}

/// Nanoseconds as a duration; a negative number is zero.
pub(crate) fn non_negative(nanos: i64) -> Duration {
    Duration::from_nanos(nanos.try_into().unwrap_or(0))
}
