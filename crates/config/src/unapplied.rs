//! The rule for a setting of etch that is given but not applied: the server logs a warning,
//! `--check-config` fails, and the member creates no new cluster. A member that has data starts.
//!
//! The rule covers every flag that is declared with [`table::own`].

use anyhow::{bail, ensure};
use etch_os::logging::Level;
use serde_json::json;

use crate::note::{Note, NoteKind};
use crate::parse::{ACTIONS, letters, variable, without_line_break};
use crate::table::{self, Flag};
use crate::{Config, extension};

/// The settings without which a server would give its data away, or would not be a replica. If such
/// a setting is invalid, empty or hidden, even a server with data does not start.
const PROTECTIVE: [&str; 3] = ["replica-of", "replica-feed", "certs-dir"];

/// Why a setting is not applied.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cause {
    /// The value of a variable or key is invalid.
    Invalid,
    /// A flag or variable is given beside a configuration file, which results in another value.
    Hidden,
    /// The name has the wrong separators, the wrong case, or the wrong prefix.
    Misspelt,
}

/// A setting that is given but not applied.
pub(super) struct Unapplied {
    pub flag: &'static Flag,
    /// The flag, variable or key as the operator wrote it.
    pub name: String,
    pub cause: Cause,
    /// The message for the operator.
    pub why: String,
}

impl Config {
    /// Fails if a setting of etch is not applied. A new cluster might lack the members, the
    /// authentication or the backup that the operator has asked for.
    pub fn check_may_create_cluster(&self) -> anyhow::Result<()> {
        ensure!(
            self.unapplied.is_empty(),
            "this member creates no new cluster until you correct or remove the settings that it ignores: {}",
            self.unapplied.join("; ")
        );
        Ok(())
    }
}

/// Warns of `flags`, which have no effect because the flag `main` is off. If `is_mistake`, the
/// flags also fail `--check-config`, and the error is returned.
pub(super) fn report_unused(
    flags: &[String],
    main: &str,
    is_mistake: bool,
    notes: &mut Vec<Note>,
) -> Option<String> {
    let first = flags.first()?;
    let message = format!("these flags have no effect without {main}");
    let why = format!("{}: {message}", flags.join(", "));
    notes.push(Note::new(Level::Warn, message, vec![("flags", json!(flags))]));
    if is_mistake {
        notes.push(extension::ignored(first, &why));
    }
    is_mistake.then_some(why)
}

fn own_flags() -> impl Iterator<Item = &'static Flag> {
    table::all().filter(|flag| !flag.is_in_etcd && !ACTIONS.contains(&flag.name))
}

/// Finds the settings that `config` lacks. Call this before values are derived from other values.
/// `command_line` holds only the values from the command line.
pub(super) fn find(
    config: &mut Config,
    command_line: &Config,
    env: &[(String, String)],
    notes: &[Note],
) -> Vec<Unapplied> {
    let mut outside = command_line.clone();
    let mut found = Vec::new();
    for flag in own_flags() {
        found.extend(invalid(flag, notes));
        if !config.config_file.is_empty() {
            found.extend(hidden(flag, config, &mut outside, env));
        }
        if !config.given.contains(flag.name) {
            found.extend(misspelt(flag, env, notes));
        }
    }
    found
}

fn invalid(flag: &'static Flag, notes: &[Note]) -> Option<Unapplied> {
    let variable = variable(flag.name);
    let mut ignored = notes.iter().filter(|note| note.kind == NoteKind::Ignored);
    let note = ignored.find(|note| [flag.name, &variable].contains(&note.text("setting")))?;
    let name = note.text("setting").to_owned();
    Some(Unapplied { flag, name, cause: Cause::Invalid, why: note.text("error").to_owned() })
}

fn hidden(
    flag: &'static Flag,
    config: &mut Config,
    outside: &mut Config,
    env: &[(String, String)],
) -> Option<Unapplied> {
    let (name, is_valid) = if outside.given.contains(flag.name) && !flag.show(outside).is_empty() {
        (format!("--{}", flag.name), true)
    } else {
        let name = variable(flag.name);
        let (_, value) = env.iter().find(|(key, value)| *key == name && !value.is_empty())?;
        (name, flag.set(outside, without_line_break(value)).is_ok())
    };
    let differs = !is_valid || flag.show(outside) != flag.show(config);
    let why = format!(
        "{name} has no effect beside a configuration file: put {} into {}",
        flag.name, config.config_file
    );
    differs.then_some(Unapplied { flag, name, cause: Cause::Hidden, why })
}

fn misspelt(flag: &'static Flag, env: &[(String, String)], notes: &[Note]) -> Option<Unapplied> {
    let spellings = ["", "etcd", "etch"].map(|prefix| format!("{prefix}{}", letters(flag.name)));
    let variable = variable(flag.name);
    let of_env = env.iter().find_map(|(name, value)| {
        // A variable without a prefix belongs to another program.
        let is_meant =
            !value.is_empty() && *name != variable && spellings[1..].contains(&letters(name));
        is_meant.then_some((name.as_str(), variable.as_str()))
    });
    let unknown = notes.iter().filter(|note| note.kind == NoteKind::UnknownKey);
    let key = unknown.map(|note| note.text("key")).find(|key| spellings.contains(&letters(key)));
    let (name, meant) = key.zip(Some(flag.name)).or(of_env)?;
    let why = format!("{name} is unknown (the setting is named {meant})");
    Some(Unapplied { flag, name: name.to_owned(), cause: Cause::Misspelt, why })
}

/// Fails if the server must not start without one of the settings.
pub(super) fn check_protective(config: &mut Config, found: &[Unapplied]) -> anyhow::Result<()> {
    for flag in PROTECTIVE.into_iter().filter_map(table::find) {
        // A misspelt variable may be meant for another program.
        let mut certain = found.iter().filter(|setting| setting.cause != Cause::Misspelt);
        if let Some(setting) = certain.find(|setting| setting.flag.name == flag.name) {
            bail!("{}", setting.why);
        }
        if config.given.contains(flag.name) && flag.show(config).is_empty() {
            bail!("--{} is empty", flag.name);
        }
    }
    Ok(())
}

/// Adds the warnings, and records the settings for [`Config::check_may_create_cluster`].
pub(super) fn report(config: &mut Config, found: Vec<Unapplied>, notes: &mut Vec<Note>) {
    // An invalid value has its warning already. A refusal must remain the last note.
    let unreported = found.iter().filter(|setting| setting.cause != Cause::Invalid);
    notes.splice(..0, unreported.map(|setting| extension::ignored(&setting.name, &setting.why)));
    config.unapplied.extend(found.into_iter().map(|setting| setting.why));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::loaded::Loaded;
    use crate::tests::{config, run, run_with_file};

    /// Checks the rule for the setting `name`. `load` takes further arguments.
    fn is_reported(flag: &Flag, name: &str, load: impl Fn(&[&str]) -> (Loaded, Vec<Note>)) {
        let (loaded, notes) = load(&[]);
        assert!(notes.iter().any(|note| note.text("setting") == name), "{name}: {notes:?}");
        match loaded {
            Loaded::Serve(config, _) => assert!(config.check_may_create_cluster().is_err()),
            other => assert!(PROTECTIVE.contains(&flag.name), "{name}: {other:?}"),
        }
        let checked = load(&["--check-config"]).0;
        assert!(matches!(&checked, Loaded::Complain(text, 1) if text.contains(name)), "{name}");
    }

    #[test]
    fn the_rule_covers_every_flag_of_etch() {
        for flag in own_flags() {
            let name = variable(flag.name);
            let env = [(&*name, "?"), ("ETCD_CONFIG_FILE", "/dev/null")];
            is_reported(flag, &name, |args| run(args, &env));
            if flag.set(&mut Config::default(), "?").is_err() {
                is_reported(flag, &name, |args| run(args, &env[..1]));
            }
            for name in [name.replacen("ETCD", "ETCH", 1), name.to_lowercase()] {
                is_reported(flag, &name, |args| run(args, &[(&name, "1")]));
            }
            for key in [
                name.to_lowercase(),
                flag.name.to_owned(),
                format!("--{}", flag.name.replace('-', "_")),
            ] {
                is_reported(flag, &key, |args| run_with_file(args, &format!("{key}: {{a: b}}")));
            }
        }
    }

    #[test]
    fn the_rule_covers_a_second_document_and_a_forgotten_auto_join() {
        let flag = table::find("auto-join-init").expect("a flag");
        is_reported(flag, flag.name, |args| {
            run_with_file(args, "name: a\n---\nauto-join-init: true")
        });
        is_reported(flag, "--auto-join-init", |args| run(args, &[("ETCD_AUTO_JOIN_INIT", "true")]));
    }

    #[test]
    fn archive_settings_without_a_url_fail_the_check_but_prevent_no_cluster() {
        let key = ("ETCD_ARCHIVE_KEY_FILE", "key");
        config(&[], &[key]).check_may_create_cluster().expect("only a warning");
        assert!(
            run(&[], &[key]).1.iter().any(|note| note.message.ends_with("without --archive-url"))
        );
        assert!(matches!(run(&["--check-config"], &[key]).0, Loaded::Complain(_, 1)));
        for (turned_off, _) in [
            run(&["--check-config", "--archive-url="], &[key]),
            run(&["--check-config"], &[key, ("ETCD_ARCHIVE_URL", "")]),
        ] {
            assert!(matches!(turned_off, Loaded::Print(_)), "{turned_off:?}");
        }
    }

    #[test]
    fn a_flag_beside_a_file_counts_only_if_the_file_has_another_value() {
        for (file, count) in [("memory-limit: 1024MiB", 0), ("memory-limit: 2GiB", 1), ("", 1)] {
            let loaded = run_with_file(&["--memory-limit=1GiB", "--name=a"], file).0;
            assert!(matches!(loaded, Loaded::Serve(c, _) if c.unapplied.len() == count), "{file}");
        }
    }

    #[test]
    fn the_variables_of_etcd_and_of_other_programs_prevent_no_cluster() {
        let env = [
            ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "yes"),
            ("ETCD_OBSERVER_PORT", "tcp://10.0.0.1:2379"),
            ("ETCD_ARCHIVE_BUCKET", "b"),
            ("ETCD_AUTO_JOIN", ""),
            ("ETCD_USAGE_DEPTH", "4"),
        ];
        config(&["--usage-depth=3"], &env).check_may_create_cluster().expect("all are applied");
    }
}
