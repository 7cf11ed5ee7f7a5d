//! Settings that are given but not applied. The readers record them in [`Config::unapplied`], and
//! the column [`IfUnapplied`] of the flag table decides what follows.
//!
//! A new rule needs a call of [`Config::ignore`] and a value in that column. The start, the creation
//! of a cluster, `--check-config` and `etchutl doctor` then all follow the rule.

use std::mem;

use anyhow::{anyhow, ensure};
use etch_os::logging::Level;
use serde_json::json;

use crate::env_file::EnvFile;
use crate::former::FORMER;
use crate::note::Note;
use crate::parse::{ACTIONS, meant_by_variable, variable, without_line_break};
use crate::table::{self, Flag};
use crate::{Config, Consequence};

/// What follows if a flag is given but not applied.
#[derive(Clone, Copy)]
pub(super) enum IfUnapplied {
    /// The server warns. See [`Unapplied::warning`].
    Warn,
    /// The member creates no new cluster, which might lack the members, the authentication or the
    /// backup that the operator has asked for. A member that has data starts.
    NoCluster,
    /// Even a server with data does not start, because it would give its data away, or would not be
    /// a replica. An empty value is refused too.
    Refuse,
    /// The function decides by the other settings. It may make them safe, and add to the message.
    Depends(fn(&mut Config, &mut Unapplied) -> Consequence),
}

/// Why a setting is not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// A variable or key has an invalid value, or the key is in a later YAML document.
    Invalid,
    /// A flag or variable is given beside a configuration file, which results in another value.
    Hidden,
    /// The name has the wrong separators, the wrong case, the wrong prefix or the wrong section.
    Misspelt,
    /// The name only resembles that of a flag.
    Unknown,
    /// The setting is read, but needs another setting that is missing.
    Incomplete,
}

/// A setting that is given but not applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unapplied {
    /// The flag that was meant; empty if there is none.
    pub(super) flag: &'static str,
    /// The flag, variable or key as the operator wrote it.
    pub(super) name: String,
    /// The value, if a rule can need it. It may be a password, so messages do not show it.
    pub(super) value: String,
    pub(super) cause: Cause,
    /// The message for the operator.
    pub(super) why: String,
    /// Whether this is a variable of the process, which may be meant for another program.
    is_inherited: bool,
    pub(super) consequence: Consequence,
}

impl Unapplied {
    /// The mildest consequence. Only an inherited variable passes `--check-config`.
    pub(super) fn warning(&self) -> Consequence {
        if self.is_inherited { Consequence::Hint } else { Consequence::Ignored }
    }

    /// The warning of a server that starts.
    pub(super) fn note(&self) -> Note {
        let message = match self.consequence {
            Consequence::Hint => "ignored a setting",
            _ => "ignored an invalid setting",
        };
        let fields = vec![("setting", json!(self.name)), ("error", json!(self.why))];
        Note::new(Level::Warn, message, fields)
    }
}

impl Config {
    /// Fails if a setting is not applied that a new cluster must not lack. `has_auth` says whether the
    /// cluster would start with authentication on.
    pub fn check_may_create_cluster(&self, has_auth: bool) -> anyhow::Result<()> {
        let needed = self.unapplied.iter().filter(|it| it.consequence >= Consequence::NoCluster);
        let mut reasons: Vec<String> = needed.map(|setting| setting.why.clone()).collect();
        reasons.extend(self.unmet_demands(has_auth));
        ensure!(
            reasons.is_empty(),
            "this member creates no new cluster until you correct or remove the settings that it ignores: {}",
            reasons.join("; ")
        );
        Ok(())
    }

    /// Records that the setting `name`, which stands for `flag`, is not applied.
    pub(super) fn ignore(
        &mut self,
        flag: &'static str,
        name: &str,
        cause: Cause,
        why: String,
    ) -> &mut Unapplied {
        self.unapplied.push_mut(Unapplied {
            flag,
            name: name.to_owned(),
            value: String::new(),
            cause,
            why,
            is_inherited: false,
            consequence: Consequence::Ignored,
        })
    }

    /// Warns of the given flags that `is_unused` selects, which have no effect because the flag
    /// `main` is off. If `is_mistake`, they also count as not applied.
    pub(super) fn report_unused(
        &mut self,
        is_unused: impl Fn(&str) -> bool,
        main: &str,
        is_mistake: bool,
        notes: &mut Vec<Note>,
    ) {
        let given = self.given.iter().filter(|name| is_unused(name));
        let unused: Vec<&Flag> = given.filter_map(|name| table::find(name)).collect();
        let Some(first) = unused.first() else { return };
        let names: Vec<String> = unused.iter().map(|flag| format!("--{}", flag.name)).collect();
        let message = format!("these flags have no effect without {main}");
        if is_mistake {
            let why = format!("{}: {message}", names.join(", "));
            self.ignore(first.name, &names[0], Cause::Incomplete, why);
        }
        notes.push(Note::new(Level::Warn, message, vec![("flags", json!(names))]));
    }

    /// Records the flags and variables that have another value in the configuration file. Call this
    /// before values are derived from other values.
    pub(super) fn find_hidden(
        &mut self,
        command_line: &Config,
        env: &[(String, String)],
        env_file: &EnvFile,
    ) {
        let mut outside = command_line.clone();
        for flag in table::all().chain(FORMER) {
            if !flag.has_effect || flag.name == "config-file" || ACTIONS.contains(&flag.name) {
                continue;
            }
            let given = outside.given.contains(flag.name).then(|| flag.show(&mut outside));
            let name = variable(flag.name);
            let inherited = env.iter().find(|(key, value)| *key == name && !value.is_empty());
            let (name, value) = match (given, inherited) {
                (Some(value), _) if !value.is_empty() => (format!("--{}", flag.name), value),
                (_, None) => continue,
                (_, Some((_, value))) if flag.is_in_etcd => (name, value.clone()),
                (_, Some((_, value))) => (name, without_line_break(value).into()),
            };
            let mut changed = self.clone();
            if flag.kind.set(&mut changed, &value).is_err() || changed != *self {
                let why = format!(
                    "{} has no effect beside a configuration file: move the setting into {}",
                    env_file.place(&name),
                    self.config_file
                );
                let setting = self.ignore(flag.name, &name, Cause::Hidden, why);
                setting.is_inherited = !name.starts_with('-') && !env_file.has(&name);
                setting.value = value;
            }
        }
    }

    /// Records the variables with a wrong prefix, wrong separators or the wrong case.
    pub(super) fn find_misspelt(&mut self, env: &[(String, String)], env_file: &EnvFile) {
        for (name, value) in env.iter().filter(|(_, value)| !value.is_empty()) {
            let Some(flag) = meant_by_variable(name) else { continue };
            let right = variable(flag.name);
            if *name != right {
                let place = env_file.place(name);
                let why = format!("{place} is unknown (the setting is named {right})");
                let setting = self.ignore(flag.name, name, Cause::Misspelt, why);
                setting.is_inherited = !env_file.has(name);
                setting.value.clone_from(value);
            }
        }
    }

    /// Decides the consequence of each recorded setting, and returns the first refusal.
    pub(super) fn judge_unapplied(&mut self) -> anyhow::Result<()> {
        for flag in table::all().filter(|flag| matches!(flag.if_unapplied, IfUnapplied::Refuse)) {
            if self.given.contains(flag.name) && flag.show(self).is_empty() {
                let name = format!("--{}", flag.name);
                self.ignore(flag.name, &name, Cause::Invalid, format!("{name} is empty"));
            }
        }
        for mut setting in mem::take(&mut self.unapplied) {
            let rule = table::find(setting.flag).map_or(IfUnapplied::Warn, |it| it.if_unapplied);
            let is_misspelt = setting.cause == Cause::Misspelt;
            setting.consequence = match rule {
                IfUnapplied::Depends(decide) => decide(self, &mut setting),
                IfUnapplied::Warn => setting.warning(),
                _ if is_misspelt && self.given.contains(setting.flag) => setting.warning(),
                // A misspelt variable may be meant for another program.
                IfUnapplied::Refuse if !is_misspelt => Consequence::Refusal,
                IfUnapplied::Refuse | IfUnapplied::NoCluster => Consequence::NoCluster,
            };
            self.unapplied.push(setting);
        }
        let refused = self.unapplied.iter().find(|it| it.consequence == Consequence::Refusal);
        refused.map_or(Ok(()), |setting| Err(anyhow!("{}", setting.why)))
    }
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
            Loaded::Serve(config, _) => assert!(config.check_may_create_cluster(false).is_err()),
            other => assert!(matches!(flag.if_unapplied, IfUnapplied::Refuse), "{name}: {other:?}"),
        }
        let checked = load(&["--check-config"]).0;
        assert!(matches!(&checked, Loaded::Complain(text, 1) if text.contains(name)), "{name}");
    }

    #[test]
    fn the_rule_covers_every_flag_of_etch() {
        for flag in table::all().filter(|flag| !flag.is_in_etcd && !ACTIONS.contains(&flag.name)) {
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
        config(&[], &[key]).check_may_create_cluster(false).expect("only a warning");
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
            let loaded = run_with_file(&["--memory-limit=1GiB"], file).0;
            assert!(matches!(loaded, Loaded::Serve(c, _) if c.unapplied.len() == count), "{file}");
        }
    }

    #[test]
    fn a_hidden_setting_of_etcd_is_a_warning_and_fails_the_check_unless_it_is_inherited() {
        let env = [("ETCD_CONFIG_FILE", "/dev/null"), ("ETCD_MAX_WALS", "3")];
        for (args, name, is_valid) in [
            (&["--check-config"][..], "ETCD_MAX_WALS", true),
            (&["--check-config", "--name=a"], "--name", false),
        ] {
            config(&args[1..], &env).check_may_create_cluster(false).expect("only a warning");
            assert!(run(&args[1..], &env).1.iter().any(|note| note.text("setting") == name));
            assert_eq!(matches!(run(args, &env).0, Loaded::Print(_)), is_valid, "{name}");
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
        config(&["--usage-depth=3"], &env)
            .check_may_create_cluster(false)
            .expect("all are applied");
    }
}
