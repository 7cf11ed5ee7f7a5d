//! Parses the command line as Go's `flag` package does, and the environment.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail};
use etch_os::logging::Level;
use serde_json::json;

use crate::former::FORMER;
use crate::note::Note;
use crate::table::Flag;
use crate::urls::without_password;
use crate::{Config, extension, table};

/// Why a command line was refused.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CommandLineError {
    /// Help was asked for.
    Help,
    /// An invalid flag or value, with the error message of Go's `flag` package.
    Flag(String),
    /// The name of a flag that does not exist.
    Unknown(String),
    /// An argument that is not a flag.
    Argument(String),
}

/// The names of all current flags.
pub fn flag_names() -> impl Iterator<Item = &'static str> {
    table::all().map(|flag| flag.name)
}

/// Returns the flag's name if parsing `args` fails because of an unknown flag. `args` excludes the
/// program's name.
pub fn unknown_flag(args: &[String]) -> Option<String> {
    match command_line(&mut Config::default(), args) {
        Err(CommandLineError::Unknown(name)) => Some(name),
        _ => None,
    }
}

/// Reads the arguments after the program's name into `config`.
pub(super) fn command_line(config: &mut Config, args: &[String]) -> Result<(), CommandLineError> {
    // The error for the argument that has `later` arguments after it.
    let stray = |later: usize| {
        CommandLineError::Argument(without_secrets(args).swap_remove(args.len() - later - 1))
    };
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        if arg == "--" {
            break;
        }
        let Some(body) = arg.strip_prefix('-').filter(|body| !body.is_empty()) else {
            return Err(stray(rest.len()));
        };
        let body = body.trim_prefix('-');
        if body.is_empty() || body.starts_with(['-', '=']) {
            return Err(CommandLineError::Flag(format!("bad flag syntax: {arg}")));
        }
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        let Some(flag) = table::find(name) else {
            return Err(match name {
                "help" | "h" => CommandLineError::Help,
                _ => CommandLineError::Unknown(name.to_owned()),
            });
        };
        // The check must not approve a file that it has not read.
        if name == "env-file" && config.given.contains(name) {
            return Err(CommandLineError::Flag("--env-file can be given only once".into()));
        }
        let value = match value {
            Some(value) => value,
            None if flag.is_switch() => "true".to_owned(),
            None => rest.next().cloned().ok_or_else(|| {
                CommandLineError::Flag(format!("flag needs an argument: -{name}"))
            })?,
        };
        flag.set(config, &value).map_err(|why| {
            CommandLineError::Flag(if flag.is_switch() {
                format!("invalid boolean value {value:?} for -{name}: {why}")
            } else {
                format!("invalid value {value:?} for flag -{name}: {why}")
            })
        })?;
    }
    match rest.next() {
        Some(_) => Err(stray(rest.len())),
        None => Ok(()),
    }
}

/// The environment variable of a flag.
pub(super) fn variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

/// A name without its separators and in lower case, for finding the setting that was meant.
pub(super) fn letters(name: &str) -> String {
    name.replace(['-', '_'], "").to_lowercase()
}

/// Returns the letters of a key or variable, without a prefix such as `etcd_`.
pub(super) fn plain_name(name: &str) -> String {
    let letters = letters(name);
    letters.strip_prefix("etcd").or(letters.strip_prefix("etch")).unwrap_or(&letters).to_owned()
}

/// Returns the flag that a key stands for, in any spelling.
pub(super) fn meant_by(name: &str) -> Option<&'static Flag> {
    let plain = plain_name(name);
    table::all().find(|flag| letters(flag.name) == plain && !ACTIONS.contains(&flag.name))
}

/// Like [`meant_by`], but a variable without a prefix belongs to another program.
pub(super) fn meant_by_variable(name: &str) -> Option<&'static Flag> {
    if plain_name(name) == letters(name) { None } else { meant_by(name) }
}

/// Flags of the actions that start no server. They have no environment variable.
pub(super) const ACTIONS: [&str; 3] = ["version", "check-config", "env-file"];

/// Reads the environment into `config`, except for the flags on the command line.
pub(super) fn environment(
    config: &mut Config,
    env: &[(String, String)],
    notes: &mut Vec<Note>,
) -> anyhow::Result<()> {
    let mut result = Ok(());
    let mut used = BTreeSet::new();
    let given: BTreeMap<String, String> =
        config.given.iter().map(|flag| (variable(flag), flag.clone())).collect();
    let mut flags: Vec<_> = table::all().filter(|flag| !ACTIONS.contains(&flag.name)).collect();
    flags.sort_by_key(|flag| (!flag.is_in_etcd, flag.name));
    // Read the deprecated flag names last, once it is known which of their replacements are set.
    for flag in flags.into_iter().chain(FORMER) {
        let name = variable(flag.name);
        let value = env.iter().find(|(key, value)| *key == name && !value.is_empty());
        let is_hidden = given.contains_key(&name) || flag.is_superseded(config);
        let Some((_, value)) = value.filter(|_| !is_hidden) else { continue };
        used.insert(name.clone());
        let value = if flag.is_of_archive() { without_line_break(value) } else { value };
        let set = |config: &mut Config| {
            flag.set(config, value)
                .map_err(|why| anyhow!("invalid value {value:?} for {name}: {why}"))
        };
        let is_set = match flag.is_in_etcd {
            true => set(config).map_err(|error| result = Err(error)).is_ok(),
            false => extension::try_set(config, flag, &name, set),
        };
        if is_set {
            let shown = if is_secret(flag.name) { "***".into() } else { without_password(value) };
            notes.push(Note::new(
                Level::Info,
                "recognized and used environment variable",
                vec![("variable-name", json!(name)), ("variable-value", json!(shown))],
            ));
        }
    }
    leftovers(env, &used, &given, notes)?;
    result
}

/// Warns of environment variables that no flag has used. A variable that is shadowed by a
/// command-line flag is an error, unless etcd lacks that flag. `given` maps variable names to the
/// flags on the command line.
fn leftovers(
    env: &[(String, String)],
    used: &BTreeSet<String>,
    given: &BTreeMap<String, String>,
    notes: &mut Vec<Note>,
) -> anyhow::Result<()> {
    for (name, value) in env.iter().filter(|(name, _)| !used.contains(name)) {
        let shadowing = given.get(name).and_then(|flag| table::find(flag));
        if shadowing.is_some_and(|flag| flag.is_in_etcd) {
            bail!(
                "conflicting environment variable is shadowed by corresponding command-line flag \
                 (either unset environment variable or disable flag)): {name}"
            );
        }
        if shadowing.is_some() {
            notes.push(Note::new(
                Level::Warn,
                "ignored an environment variable that is shadowed by its command-line flag",
                vec![("environment-variable", json!(name))],
            ));
        } else if name == "ETCD_VERSION" && !value.is_empty() {
            notes.push(Note::new(
                Level::Warn,
                "cannot set special environment variable",
                vec![("key", json!(name)), ("value", json!(value))],
            ));
        } else if name.starts_with("ETCD_") {
            // Unlike etcd, omit the value: the name may be a misspelt name of a password.
            notes.push(Note::new(
                Level::Warn,
                "unrecognized environment variable",
                vec![("environment-variable", json!(name))],
            ));
        }
    }
    Ok(())
}

/// Strips trailing line breaks. A Kubernetes Secret that was created with `echo` ends with a line
/// break.
pub(super) fn without_line_break(value: &str) -> &str {
    value.trim_end_matches(['\r', '\n'])
}

/// Whether the value of the flag must not be shown.
pub(super) fn is_secret(name: &str) -> bool {
    name.contains("password") || name.ends_with("discovery-user")
}

/// The command line as it may be shown: without passwords.
pub(super) fn without_secrets(args: &[String]) -> Vec<String> {
    let mut shown = Vec::with_capacity(args.len());
    let mut hide_next = false;
    // A password with a blank and without quotes continues in the words up to the next flag.
    let mut follows_secret = false;
    for arg in args {
        let (name, value) = match arg.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (arg.as_str(), None),
        };
        let secret = arg.starts_with('-') && is_secret(name);
        let is_hidden = hide_next || follows_secret && !arg.starts_with('-');
        shown.push(match value {
            _ if is_hidden => "***".to_owned(),
            Some(_) if secret => format!("{name}=***"),
            _ => etch_cli::redact::assignments(&without_password(arg)),
        });
        follows_secret = is_hidden || secret;
        hide_next = !hide_next && secret && value.is_none();
    }
    shown
}
