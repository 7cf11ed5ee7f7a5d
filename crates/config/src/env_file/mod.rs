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

pub use self::syntax::parse;
use self::syntax::{Assignment, Mistake};
use crate::former::{FORMER, REMOVED};
use crate::parse::{ACTIONS, is_secret, meant_by_variable, variable};
use crate::{Config, Consequence, Finding, table};

/// etcd reads this variable, although it has no such flag.
const WITHOUT_FLAG: &str = "ETCD_UNSUPPORTED_ARCH";

/// An environment file, and the check's findings about it. The default stands for no file.
#[derive(Default)]
pub(super) struct EnvFile {
    pub path: String,
    pub findings: Vec<Finding>,
    /// The last assignment of each variable.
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
        Ok(Self::new(path, &bytes))
    }

    /// Parses the contents of the file at `path`.
    pub fn new(path: &str, bytes: &[u8]) -> Self {
        let contents = parse(bytes);
        let mut file = Self { path: path.to_owned(), ..Self::default() };
        for (line, mistake) in contents.mistakes {
            let is_fatal = mistake == Mistake::Encoding;
            let consequence = if is_fatal { Consequence::Refusal } else { Consequence::Ignored };
            file.report(consequence, line, &mistake.to_string());
        }
        let flags = table::all().chain(FORMER).filter(|flag| !ACTIONS.contains(&flag.name));
        let known: Vec<String> = flags.map(|flag| variable(flag.name)).collect();
        for assignment in contents.assignments {
            file.add(assignment, &known);
        }
        file
    }

    fn report(&mut self, consequence: Consequence, line: usize, what: &str) {
        self.findings.push(Finding::new(consequence, format!("{}:{line}: {what}", self.path)));
    }

    fn add(&mut self, assignment: Assignment, known: &[String]) {
        let Assignment { line, name, value } = &assignment;
        let (line, lower) = (*line, name.to_lowercase());
        if known.contains(name) {
            if value.contains('$') && !is_secret(&lower.replace('_', "-")) {
                let what = format!("systemd does not expand the $ in {name}");
                self.report(Consequence::Hint, line, &what);
            }
        } else if let Some(("etcd" | "etch", _)) = lower.split_once('_')
            && name != WITHOUT_FLAG
            && !REMOVED.iter().any(|flag| variable(flag) == *name)
            // A misspelt name is reported as a setting that is not applied.
            && meant_by_variable(name).is_none()
        {
            self.report(Consequence::Ignored, line, &format!("{name} is unknown"));
        }
        if let Some(earlier) = self.variables.insert(name.clone(), assignment) {
            let what = format!("{} replaces line {}", earlier.name, earlier.line);
            self.report(Consequence::Hint, line, &what);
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

    /// Returns `name` for a message, after its file and line if the file assigns it.
    pub fn place(&self, name: &str) -> String {
        match self.variables.get(name) {
            Some(Assignment { line, .. }) => format!("{}:{line}: {name}", self.path),
            None => name.to_owned(),
        }
    }
}
