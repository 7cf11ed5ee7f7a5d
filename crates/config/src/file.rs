//! Reads the configuration file, in YAML or JSON, with the same keys as etcd. Error messages name
//! the file, the line and the key.

use crate::yaml::{self, Invalid, Node, Value, scalar};
use anyhow::anyhow;
use etch_os::logging::Level;
use serde_json::json;

use crate::groups::{GROUPS, Group, Target, restricts_nothing};
use crate::note::{Note, NoteKind};
use crate::parse::{letters, meant_by, plain_name};
use crate::table::{self, A_SIZE, Flag, Kind};
use crate::tls::demand;
use crate::unapplied::Cause;
use crate::{Config, extension, redact, urls};

/// Flags that have no top-level key in the file.
const NOT_IN_FILE: &[&str] = &[
    "raft-read-timeout",
    "raft-write-timeout",
    "config-file",
    "version",
    "check-config",
    "env-file",
    "discovery-fallback",
    "socket-reuse-port",
    "socket-reuse-address",
];

/// Why a file was refused.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FileError {
    /// The file cannot be read, is not YAML, or has invalid content.
    Invalid(String),
    /// A URL in the file is invalid. etcd prints this error to stderr instead of logging it.
    Url(String),
}

/// Reads the bytes of a file into `config`.
pub(super) fn apply(
    config: &mut Config,
    path: &str,
    bytes: &[u8],
    notes: &mut Vec<Note>,
) -> Result<(), FileError> {
    let locate = |Invalid { line, why }| FileError::Invalid(format!("{path}:{line}: {why}"));
    let text = yaml::decode(bytes).map_err(locate)?;
    let root = yaml::parse(&text).map_err(locate)?;
    if matches!(root.value, Value::Null) {
        const EMPTY: &str = "the configuration file is empty: all settings have their defaults";
        notes.push(Note::new(Level::Warn, EMPTY, vec![("file", json!(path))]));
    }
    let default_cluster = config.initial_cluster.clone();
    let mut reader = Reader { config, path, notes };
    reader.keys(None, &root)?;
    reader.later_documents(&text);
    // In the configuration file, unlike on the command line, 0 means the default of one year.
    config.self_signed_cert_validity = config.self_signed_cert_validity.max(1);
    let discovers = !config.discovery.srv.is_empty() || !config.discovery.endpoints.is_empty();
    if discovers && config.initial_cluster == default_cluster {
        config.initial_cluster.clear();
    }
    Ok(())
}

/// Returns `true` if the flag is set by a top-level key of the file, and not by a key in a nested
/// section.
pub(super) fn is_top_level(name: &str) -> bool {
    group_of(name).is_none() && !NOT_IN_FILE.contains(&name)
}

/// Returns the nested section of the file that has a key for this flag.
fn group_of(flag: &str) -> Option<&'static Group> {
    let sets = |target: &Target| matches!(target, Target::Flag(name) if *name == flag);
    GROUPS.iter().find(|group| group.keys.iter().any(|(_, target)| sets(target)))
}

fn invalid(path: &str, line: usize, key: &str, why: impl std::fmt::Display) -> FileError {
    FileError::Invalid(format!("{path}:{line}: {key}: {why}"))
}

struct Reader<'r> {
    config: &'r mut Config,
    path: &'r str,
    notes: &'r mut Vec<Note>,
}

impl Reader<'_> {
    /// Reads the keys of the nested section `group`, or of the top level if `group` is `None`.
    fn keys(&mut self, group: Option<&'static Group>, node: &Node) -> Result<(), FileError> {
        let entries = match &node.value {
            Value::Null => return Ok(()),
            Value::Keys(entries) => entries,
            other => {
                let why = format!("expected keys, found {}", kind(other));
                return Err(match group {
                    Some(group) => invalid(self.path, node.line, group.path, why),
                    None => FileError::Invalid(format!("{}:{}: {why}", self.path, node.line)),
                });
            }
        };
        // Read etcd's keys before etch's own keys, which `extension::try_set` validates against
        // them.
        let mut sorted: Vec<_> = entries.iter().collect();
        sorted.sort_by_key(|(key, _)| {
            table::find(&key.text.to_lowercase()).is_some_and(|flag| !flag.is_in_etcd)
        });
        for (key, value) in sorted {
            let name = key.text.to_lowercase();
            let path = match group {
                Some(group) => format!("{}.{name}", group.path),
                None => name.clone(),
            };
            if let Some((line, ignored)) = &key.duplicate {
                if group.is_none() && matches!(ignored.value, Value::Keys(_)) {
                    self.unread(&path, *line, ignored, false);
                }
                let why = format!("this key is also in line {line}, which is ignored");
                self.note(NoteKind::MisplacedKey, key.line, &path, &why);
            }
            if let Some(inner) = GROUPS.iter().find(|group| group.path == path) {
                self.config.given.insert(name);
                self.keys(Some(inner), value)?;
                continue;
            }
            let found = match group {
                Some(group) => {
                    group.keys.iter().find(|(known, _)| *known == name).map(|(_, target)| *target)
                }
                None => table::find(&name)
                    .filter(|flag| is_top_level(flag.name) && !flag.is_superseded(self.config))
                    .map(|flag| Target::Flag(flag.name)),
            };
            match found {
                Some(Target::Flag(flag)) => {
                    if let Some(flag) = table::find(flag) {
                        self.set_flag(&path, flag, value)?;
                    }
                }
                Some(Target::Field(kind)) => set(self.config, self.path, &path, kind, value)?,
                Some(Target::Nothing) => self.note(
                    NoteKind::Other,
                    key.line,
                    &path,
                    "this key has no effect in this release of etch",
                ),
                None => {
                    let strict = group.filter(|group| {
                        group.is_strict && !restricts_nothing(&name, &value.value, entries)
                    });
                    self.unknown(strict, key.line, &redact::key(&path))?;
                    self.unread(&path, key.line, value, false);
                }
            }
        }
        Ok(())
    }

    /// Records the keys after the first YAML document. etcd ignores that text, even if it is invalid.
    fn later_documents(&mut self, text: &str) {
        for document in yaml::documents(text).map_while(Result::ok).skip(1) {
            let Value::Keys(entries) = &document.value else { continue };
            for (key, value) in entries {
                self.unread(&key.text.to_lowercase(), key.line, value, true);
            }
        }
    }

    /// Records a key that is not read, if it stands for a flag or `is_later` than the first document.
    fn unread(&mut self, path: &str, line: usize, node: &Node, is_later: bool) {
        let name = plain_name(path);
        // A demand for certificates also counts in a misspelt section. Other unknown sections may
        // only define YAML anchors.
        let sides = [("client", demand::OF_CLIENTS), ("peer", demand::OF_PEERS)];
        let side = sides.into_iter().find(|(side, _)| name.starts_with(side));
        if let (Some(_), Value::Keys(entries)) = (side, &node.value) {
            for (key, value) in entries {
                self.unread(&format!("{path}.{}", key.text), key.line, value, false);
            }
        }
        let demand = side.filter(|_| name.ends_with(&letters(demand::OF_CLIENTS)));
        let flag = demand.map_or_else(|| meant_by(path), |(_, flag)| table::find(flag));
        // A later document may be meant for another program, which spells its keys in another way.
        let flag = flag.filter(|flag| !is_later || flag.is_in_etcd || flag.name == path);
        let (cause, why) = match flag {
            _ if is_later => (Cause::Invalid, ": only the first YAML document is read".to_owned()),
            Some(_) if demand.is_some() => (Cause::Misspelt, " is not read in this place".into()),
            Some(Flag { name, .. }) if *name != path => {
                (Cause::Misspelt, format!(" is unknown (the setting is named {name})"))
            }
            _ => return,
        };
        let key = redact::key(path);
        let why = format!("{}:{line}: {key}{why}", self.path);
        let setting = self.config.ignore(flag.map_or("", |flag| flag.name), &key, cause, why);
        if let Value::Scalar(text) = &node.value {
            let switch = scalar::boolean(text).filter(|_| demand.is_some());
            setting.value = switch.map_or_else(|| text.clone(), |is_on| is_on.to_string());
        }
    }

    fn set_flag(&mut self, key: &str, flag: &Flag, node: &Node) -> Result<(), FileError> {
        let change = |config: &mut Config| {
            if let Value::Scalar(text) = &node.value {
                flag.check_sign(text).map_err(|why| invalid(self.path, node.line, key, why))?;
            }
            flag.mark_given(config);
            set(config, self.path, key, flag.kind.current(), node)
        };
        if flag.is_in_etcd {
            return change(self.config);
        }
        extension::try_set(self.config, flag, key, |config| {
            change(config).map_err(|(FileError::Invalid(why) | FileError::Url(why))| anyhow!(why))
        });
        Ok(())
    }

    /// Handles an unknown key. etcd ignores unknown keys, but ignoring a misspelt security setting
    /// could admit every client, so an unknown key is an error in a `strict` section.
    fn unknown(
        &mut self,
        strict: Option<&Group>,
        line: usize,
        path: &str,
    ) -> Result<(), FileError> {
        match strict {
            Some(group) => {
                let known: Vec<&str> = group.keys.iter().map(|(key, _)| *key).collect();
                let why = format!("unknown key; there are {}", known.join(", "));
                Err(invalid(self.path, line, path, why))
            }
            None => {
                let (kind, why) = match group_of(path) {
                    Some(group) => (
                        NoteKind::MisplacedKey,
                        format!("this key has an effect in the group {} only", group.path),
                    ),
                    None => (NoteKind::UnknownKey, "unknown key in the configuration file".into()),
                };
                self.note(kind, line, path, &why);
                Ok(())
            }
        }
    }

    fn note(&mut self, kind: NoteKind, line: usize, key: &str, message: &str) {
        let place = format!("{}:{line}", self.path);
        let fields = vec![("key", json!(key)), ("file", json!(place))];
        self.notes.push(Note { kind, ..Note::new(Level::Warn, message, fields) });
    }
}

/// Sets one field of `config` from a YAML node. A key without a value keeps the default.
fn set(config: &mut Config, path: &str, key: &str, to: Kind, node: &Node) -> Result<(), FileError> {
    let value = &node.value;
    if matches!(value, Value::Null) {
        return Ok(());
    }
    let expected = |what: &str| {
        let found = match value {
            Value::Scalar(text) => format!("{:?}", redact::value(text)),
            other => kind(other).to_owned(),
        };
        invalid(path, node.line, key, format!("expected {what}, found {found}"))
    };
    let text = || match value {
        Value::Scalar(text) => Ok(text.as_str()),
        _ => Err(expected("a text")),
    };
    let list = || words(value).ok_or_else(|| expected("a list of texts"));
    let number = || match value {
        Value::Scalar(text) => scalar::integer(text),
        _ => None,
    };
    let size = || text().ok().and_then(scalar::size);
    match to {
        Kind::Text(field) => text()?.clone_into(field(config)),
        // An empty choice is the default.
        Kind::Choice(..) if text()?.is_empty() => {}
        Kind::Choice(choices, field) => {
            let choice = text()?.to_lowercase();
            if !choices.contains(&choice.as_str()) {
                return Err(expected(&choices.join(" or ")));
            }
            *field(config) = choice;
        }
        Kind::Switch(field) => {
            *field(config) = scalar::boolean(text()?).ok_or_else(|| expected("true or false"))?;
        }
        Kind::Unsigned(field) => {
            *field(config) =
                fit(number()).ok_or_else(|| expected("a number that is not negative"))?;
        }
        Kind::Unsigned32(field) => {
            *field(config) = fit(number())
                .ok_or_else(|| expected("a number of 32 bits that is not negative"))?;
        }
        Kind::Signed(field) => {
            *field(config) = fit(number()).ok_or_else(|| expected("a whole number"))?;
        }
        Kind::Size(field) => *field(config) = fit(size()).ok_or_else(|| expected(A_SIZE))?,
        Kind::SignedSize(field) => *field(config) = fit(size()).ok_or_else(|| expected(A_SIZE))?,
        Kind::Mebibytes(field) => {
            *field(config) = fit(number())
                .or_else(|| table::mebibytes(text().ok()?))
                .ok_or_else(|| expected("a number of MiB, or a size like 1GiB"))?;
        }
        Kind::Time(field) | Kind::TimeWithDays(field) => {
            let nanos = match number() {
                Some(nanos) => nanos.try_into().ok(),
                None if matches!(to, Kind::Time(_)) => etch_gotext::parse_duration(text()?).ok(),
                None => etch_gotext::parse_duration_with_days(text()?).ok(),
            };
            let nanos =
                nanos.ok_or_else(|| expected("a duration like 10s, or a number of nanoseconds"))?;
            *field(config) = crate::table::non_negative(nanos);
        }
        Kind::Urls(field) => {
            let list = list()?.join(",");
            if !list.is_empty() {
                *field(config) = urls::parse_list(&list).map_err(|why| {
                    let place = format!("{path}:{}", node.line);
                    FileError::Url(format!("unexpected error setting up {key}: {why} ({place})"))
                })?;
            }
        }
        Kind::Words(field) => *field(config) = list()?,
        Kind::WordSet(_) | Kind::Origins(_) | Kind::Gates(_) => {
            let list = list()?.join(",");
            if !list.is_empty() {
                to.set(config, &list).map_err(|why| invalid(path, node.line, key, why))?;
            }
        }
        Kind::Gate(_) => {
            let open = scalar::boolean(text()?).ok_or_else(|| expected("true or false"))?;
            to.set(config, &open.to_string()).map_err(|why| invalid(path, node.line, key, why))?;
        }
        // etcd accepts any value of this key.
        Kind::Phases(_) => drop(text().map(|text| to.set(config, text))),
        Kind::Ignored | Kind::Renamed(_) => {}
    }
    Ok(())
}

/// The number, if it is within the range of `T`.
fn fit<T: TryFrom<i128>>(number: Option<i128>) -> Option<T> {
    number?.try_into().ok()
}

/// The items of a list, or of a comma-separated string.
fn words(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Scalar(text) => Some(
            text.split(',')
                .map(|word| word.trim().to_owned())
                .filter(|word| !word.is_empty())
                .collect(),
        ),
        Value::List(list) => list
            .iter()
            .filter(|node| !matches!(node.value, Value::Null))
            .map(|node| match &node.value {
                Value::Scalar(text) => Some(text.clone()),
                _ => None,
            })
            .collect(),
        Value::Null | Value::Keys(_) => None,
    }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "nothing",
        Value::Scalar(_) => "a single value",
        Value::List(_) => "a list",
        Value::Keys(_) => "keys",
    }
}

#[cfg(test)]
mod tests;
