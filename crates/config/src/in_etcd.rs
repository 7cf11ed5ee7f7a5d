//! What etcd accepts of etch's settings. `etchutl doctor` uses this to check a move back to etcd.

use crate::file::is_top_level;
use crate::groups::{GROUPS, Target};
use crate::table::{self, Kind};

/// The only type of value that etcd accepts for a key of the configuration file. etch also converts
/// values of other types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    /// A string.
    Text,
    /// A boolean.
    Switch,
    /// An integer.
    Number,
    /// A duration, as an integer.
    Nanoseconds,
    /// A list of strings.
    List,
}

/// What has replaced an experimental flag in etcd 3.6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Successor {
    /// The flag with this name.
    Flag(&'static str),
    /// The feature gate with this name.
    Gate(&'static str),
}

/// Returns the successor of the flag `name`, if that flag was replaced.
pub fn successor(name: &str) -> Option<Successor> {
    match table::find(name)?.kind {
        Kind::Renamed(current) => Some(Successor::Flag(current)),
        Kind::Gate(gate) => Some(Successor::Gate(gate)),
        _ => None,
    }
}

/// Returns the names of the flags that no release of etcd has.
pub fn own_flags() -> impl Iterator<Item = &'static str> {
    table::all().filter(|flag| !flag.is_in_etcd).map(|flag| flag.name)
}

/// Returns whether the configuration file has a nested section with this dotted path.
pub fn is_section(path: &str) -> bool {
    GROUPS.iter().any(|group| group.path == path)
}

/// Returns the type of a key of etcd's configuration file, or `None` for an unknown key. A key in a
/// nested section is written with dots, as in `socket-options.reuse-port`.
pub fn key_type(key: &str) -> Option<KeyType> {
    let kind = match key.rsplit_once('.') {
        None if !is_top_level(key) || own_flags().any(|own| own == key) => return None,
        None => table::find(key)?.kind,
        Some((path, key)) => {
            let group = GROUPS.iter().find(|group| group.path == path)?;
            match group.keys.iter().find(|(name, _)| *name == key)?.1 {
                Target::Flag(name) => table::find(name)?.kind,
                Target::Field(kind) => kind,
                Target::Nothing => return None,
            }
        }
    };
    match kind.current() {
        Kind::Text(_) | Kind::Choice(..) | Kind::Urls(_) | Kind::Origins(_) | Kind::Gates(_) => {
            Some(KeyType::Text)
        }
        Kind::Switch(_) | Kind::Gate(_) => Some(KeyType::Switch),
        Kind::Unsigned(_)
        | Kind::Unsigned32(_)
        | Kind::Signed(_)
        | Kind::Size(_)
        | Kind::SignedSize(_)
        | Kind::Mebibytes(_) => Some(KeyType::Number),
        Kind::Time(_) | Kind::TimeWithDays(_) => Some(KeyType::Nanoseconds),
        Kind::WordSet(_) if key == "host-whitelist" => Some(KeyType::Text),
        Kind::Words(_) | Kind::WordSet(_) => Some(KeyType::List),
        Kind::Phases(_) | Kind::Ignored | Kind::Renamed(_) => None,
    }
}
