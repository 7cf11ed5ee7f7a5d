//! Checks the directives of a systemd unit that affect a server: `EnvironmentFile` and the system
//! call filter.

use std::fs;
use std::path::{Path, PathBuf};

use etch_cli::Failure;
use etch_disk::fs::absent_as_none;
use etch_gotext as go;

use super::finding::{Finding, Severity, Target};
use super::settings::scan;
use crate::failed;

/// One assignment in a unit.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Directive {
    /// The line, and the file if it is a drop-in.
    place: String,
    value: String,
}

/// The assignments that are in effect, by directive. All are empty for a file that is not a unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unit {
    environment_files: Vec<Directive>,
    filters: Vec<Directive>,
    error_numbers: Vec<Directive>,
    /// The paths of the drop-ins that have flags or `ETCD_*` variables.
    drop_ins_with_settings: Vec<String>,
}

/// A file that adds to a unit or overrides its directives.
pub struct DropIn {
    path: String,
    text: String,
}

/// Reads the drop-ins `UNIT.d/*.conf` beside a service's unit, in the order in which they apply.
pub fn drop_ins(unit: &str) -> Result<Vec<DropIn>, Failure> {
    let has_extension = |path: &Path, name| path.extension().is_some_and(|it| it == name);
    let dir = PathBuf::from(format!("{unit}.d"));
    if !has_extension(Path::new(unit), "service") {
        return Ok(Vec::new());
    }
    let mut paths: Vec<PathBuf> = absent_as_none(fs::read_dir(&dir))
        .and_then(|entries| entries.into_iter().flatten().map(|entry| Ok(entry?.path())).collect())
        .map_err(|e| failed(go::io_error("open", &dir, &e)))?;
    paths.retain(|path| has_extension(path, "conf"));
    paths.sort();
    let read = |path: &PathBuf| {
        let bytes = fs::read(path).map_err(|e| failed(go::io_error("open", path, &e)))?;
        let text = String::from_utf8_lossy(&bytes).into_owned();
        Ok(DropIn { path: path.display().to_string(), text })
    };
    paths.iter().map(read).collect()
}

impl Unit {
    /// Finds the directives in the text of any file, and in its drop-ins.
    pub fn parse(text: &str, drop_ins: &[DropIn]) -> Self {
        let mut unit = Self::default();
        unit.apply("", text);
        for DropIn { path, text } in drop_ins {
            unit.apply(&format!("{path}, "), text);
            if !scan(text).is_empty() {
                unit.drop_ins_with_settings.push(path.clone());
            }
        }
        unit
    }

    /// Applies the `[Service]` sections of one file. `file` precedes the line number in findings.
    fn apply(&mut self, file: &str, text: &str) {
        let mut section = "";
        for (content, line) in text.lines().map(str::trim).zip(1..) {
            if content.starts_with('[') {
                section = content;
            }
            let Some((name, value)) = content.split_once('=') else { continue };
            let value = value.trim();
            let list = match (section, name.trim()) {
                ("[Service]", "EnvironmentFile") => &mut self.environment_files,
                ("[Service]", "SystemCallFilter") => &mut self.filters,
                // systemd ignores a malformed value, such as a name that is followed by a comment.
                ("[Service]", "SystemCallErrorNumber")
                    if value.bytes().all(|byte| byte.is_ascii_alphanumeric()) =>
                {
                    &mut self.error_numbers
                }
                _ => continue,
            };
            // An empty value resets the directive.
            if value.is_empty() {
                list.clear();
            } else {
                list.push(Directive {
                    place: format!("{file}line {line}"),
                    value: value.to_owned(),
                });
            }
        }
    }

    /// Returns whether the unit takes settings from another file.
    pub fn has_other_files(&self) -> bool {
        !self.environment_files.is_empty() || !self.drop_ins_with_settings.is_empty()
    }

    /// Adds the findings about the unit to `out`.
    pub fn check(&self, targets: &[Target], out: &mut Vec<Finding>) {
        let named = self.environment_files.iter().map(|Directive { place, value }| {
            // A leading dash makes the file optional.
            let path = value.trim_prefix('-');
            format!("{place}: EnvironmentFile names the file {path}, which was not checked")
        });
        let drop_ins = self.drop_ins_with_settings.iter();
        let drop_ins =
            drop_ins.map(|path| format!("the settings in the drop-in {path} were not checked"));
        for what in named.chain(drop_ins) {
            let finding = Finding::new("other-file", what, "give that file as --config-file");
            let effect = "also takes settings from that file";
            out.push(finding.on(targets, |_| Some((Severity::Warning, effect))));
        }
        out.extend(self.filter(targets));
    }

    /// Reports a system call filter whose forbidden calls do not fail with `ENOSYS`.
    fn filter(&self, targets: &[Target]) -> Option<Finding> {
        let place = &self.filters.first()?.place;
        let effect = match self.error_numbers.last().map(|number| number.value.as_str()) {
            Some("ENOSYS") => return None,
            None | Some("kill") => (
                Severity::Warning,
                "is killed without a log line if the filter forbids a call that etcd does not make, such as mincore",
            ),
            Some(_) => (
                Severity::Note,
                "does not start if the filter forbids clone3, as @system-service does on RHEL 8",
            ),
        };
        let what = format!("{place}: SystemCallFilter is set without SystemCallErrorNumber=ENOSYS");
        let finding = Finding::new(
            "system-call-filter",
            what,
            "add the line SystemCallErrorNumber=ENOSYS to the unit's [Service] section",
        );
        Some(finding.on(targets, |target| (target == Target::Etch).then_some(effect)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::settings::Settings;
    use super::*;

    #[test]
    fn filters_and_other_files_are_reported() {
        use Severity::{Note, Warning};
        use Target::{Etcd, Etch};
        let filter = "SystemCallFilter=@system-service";
        for (lines, target, severity) in [
            (&[filter][..], Etch, Some(Warning)),
            (&[filter], Etcd(7), None),
            (&[filter, "SystemCallErrorNumber = ENOSYS"], Etch, None),
            (&[filter, "#SystemCallErrorNumber=ENOSYS"], Etch, Some(Warning)),
            (&[filter, "SystemCallErrorNumber=EPERM"], Etch, Some(Note)),
            (
                &[filter, "SystemCallErrorNumber=ENOSYS", "SystemCallErrorNumber="],
                Etch,
                Some(Warning),
            ),
            (&[filter, "SystemCallFilter=", "Environment=ETCD_NAME=m1"], Etch, None),
            (&["EnvironmentFile=-/etc/etcd.conf"], Etcd(7), Some(Warning)),
        ] {
            let text = format!("[Service]\nExecStart=/usr/bin/etcd\n{}\n", lines.join("\n"));
            let mut findings = Vec::new();
            Settings::parse(text.as_bytes()).unwrap().unit.check(&[target], &mut findings);
            assert_eq!(findings.iter().find_map(Finding::severity), severity, "{text}{target}");
        }
    }
}
