//! `--env-file`: gives `--check-config` the variables of a systemd service.
//!
//! An inherited variable may be meant for another program. The operator has written this file for
//! the server, so each setting in it that the server would not read is an error.

mod syntax;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs;

use anyhow::anyhow;
use etch_gotext::os_error_text;

use self::syntax::Assignment;
pub use self::syntax::parse;
use crate::former::{FORMER, REMOVED};
use crate::parse::{ACTIONS, is_secret, letters, variable};
use crate::{Config, table};

/// etcd reads this variable, although it has no such flag.
const WITHOUT_FLAG: &str = "ETCD_UNSUPPORTED_ARCH";

/// An environment file, and the check's findings about it. The default stands for no file.
#[derive(Default)]
pub(super) struct EnvFile {
    pub path: String,
    pub warnings: Vec<String>,
    pub errors: Vec<String>,
    /// The last assignment of each variable, except for the unknown settings.
    variables: BTreeMap<String, Assignment>,
}

impl EnvFile {
    /// Reads the file of `--env-file`, if the command line has that flag.
    pub fn read(command_line: &Config) -> anyhow::Result<Self> {
        if !command_line.given.contains("env-file") {
            return Ok(Self::default());
        }
        anyhow::ensure!(command_line.check_config, "--env-file needs --check-config");
        let path = &command_line.env_file;
        let bytes = fs::read(path)
            .map_err(|e| anyhow!("--env-file: open {path}: {}", os_error_text(&e)))?;
        let contents = parse(&bytes);
        let errors = contents.mistakes.iter().map(|(line, why)| format!("{path}:{line}: {why}"));
        let mut file = Self { path: path.clone(), errors: errors.collect(), ..Self::default() };
        let flags = table::all().chain(FORMER).filter(|flag| !ACTIONS.contains(&flag.name));
        let known: Vec<String> = flags.map(|flag| variable(flag.name)).collect();
        for assignment in contents.assignments {
            file.add(assignment, &known);
        }
        Ok(file)
    }

    fn add(&mut self, assignment: Assignment, known: &[String]) {
        let Assignment { line, name, value } = &assignment;
        let place = format!("{}:{line}", self.path);
        let lower = name.to_lowercase();
        if known.contains(name) {
            if value.contains('$') && !is_secret(&lower.replace('_', "-")) {
                self.warnings.push(format!("{place}: systemd does not expand the $ in {name}"));
            }
        } else if let Some(("etcd" | "etch", rest)) = lower.split_once('_')
            && name != WITHOUT_FLAG
            && !REMOVED.iter().any(|flag| variable(flag) == *name)
        {
            let spelling = format!("etcd{}", letters(rest));
            let meant = known.iter().find(|known| letters(known) == spelling);
            let hint = meant.map(|meant| format!(" (the setting is named {meant})"));
            self.errors.push(format!("{place}: {name} is unknown{}", hint.unwrap_or_default()));
            return;
        }
        if let Some(earlier) = self.variables.insert(name.clone(), assignment) {
            self.warnings.push(format!("{place}: {} replaces line {}", earlier.name, earlier.line));
        }
    }

    /// Whether the file assigns the variable.
    pub fn has(&self, name: &str) -> bool {
        self.variables.contains_key(name)
    }

    /// Returns the environment of the service. The file overrides the inherited variables, as it
    /// overrides the `Environment=` lines of a unit.
    pub fn environment(&self, inherited: &[(String, String)]) -> Vec<(String, String)> {
        let own = self.variables.values().map(|of| (of.name.clone(), of.value.clone()));
        inherited.iter().filter(|(name, _)| !self.has(name)).cloned().chain(own).collect()
    }

    /// Returns the place of a variable's assignment, for a message, and its value.
    pub fn get(&self, name: &str) -> Option<(String, String)> {
        let Assignment { line, value, .. } = self.variables.get(name)?;
        Some((format!("{}:{line}: {name}", self.path), value.clone()))
    }
}
