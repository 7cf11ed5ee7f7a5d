//! Checks the directives of a systemd unit that affect a server: `EnvironmentFile` and the system
//! call filter.

use super::finding::{Finding, Severity, Target};

/// One assignment in a unit.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Directive {
    line: usize,
    value: String,
}

/// The assignments that are in effect, by directive. All are empty for a file that is not a unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unit {
    environment_files: Vec<Directive>,
    filters: Vec<Directive>,
    error_numbers: Vec<Directive>,
}

impl Unit {
    /// Finds the directives in the text of any file.
    pub fn parse(text: &str) -> Self {
        let mut unit = Self::default();
        for (content, line) in text.lines().zip(1..) {
            let Some((name, value)) = content.split_once('=') else { continue };
            let list = match name.trim() {
                "EnvironmentFile" => &mut unit.environment_files,
                "SystemCallFilter" => &mut unit.filters,
                "SystemCallErrorNumber" => &mut unit.error_numbers,
                _ => continue,
            };
            match value.trim() {
                // An empty value resets the directive.
                "" => list.clear(),
                value => list.push(Directive { line, value: value.to_owned() }),
            }
        }
        unit
    }

    /// Returns whether the unit takes variables from another file.
    pub fn has_environment_file(&self) -> bool {
        !self.environment_files.is_empty()
    }

    /// Adds the findings about the unit to `out`.
    pub fn look(&self, targets: &[Target], out: &mut Vec<Finding>) {
        for Directive { line, value } in &self.environment_files {
            // A leading dash makes the file optional.
            let path = value.strip_prefix('-').unwrap_or(value);
            let what = format!(
                "line {line}: EnvironmentFile names the file {path}, which was not checked"
            );
            let finding = Finding::new("other-file", what, "give that file as --config-file");
            let effect = "also takes settings from that file";
            out.push(finding.on(targets, |_| Some((Severity::Warning, effect))));
        }
        out.extend(self.filter(targets));
    }

    /// Reports a system call filter whose forbidden calls do not fail with `ENOSYS`.
    fn filter(&self, targets: &[Target]) -> Option<Finding> {
        let line = self.filters.first()?.line;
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
        let what =
            format!("line {line}: SystemCallFilter is set without SystemCallErrorNumber=ENOSYS");
        let finding = Finding::new(
            "system-call-filter",
            what,
            "set SystemCallErrorNumber=ENOSYS in the unit",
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
            Settings::parse(text.as_bytes()).unwrap().unit.look(&[target], &mut findings);
            assert_eq!(findings.iter().find_map(Finding::severity), severity, "{text}{target}");
        }
    }
}
