//! The output of `doctor` in each format, and its exit status.

use etch_cli::table::table;
use etch_cli::{Failure, Matches, print, print_line};
use serde_json::{Value, json};

use super::finding::{Effect, Finding, Severity, Target};
use crate::exit;

/// Exit status where the worst finding is a warning.
const WARNINGS: u8 = 2;
/// The exit status of `doctor` if any finding has the severity `Error`.
const ERRORS: u8 = 3;

/// The result of a `doctor` run.
pub struct Report {
    /// The path of the examined data directory or snapshot.
    pub path: String,
    /// The release that wrote the data, if known.
    pub written_by: Option<String>,
    pub targets: Vec<Target>,
    /// The findings, most severe first.
    pub findings: Vec<Finding>,
}

impl Report {
    /// Creates a report. Drops findings that affect no target, and sorts the rest by severity.
    pub fn new(
        path: String,
        written_by: Option<String>,
        targets: Vec<Target>,
        mut findings: Vec<Finding>,
    ) -> Self {
        findings.retain(|finding| finding.severity().is_some());
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity()));
        Self { path, written_by, targets, findings }
    }

    /// Prints the report in the format selected by `--write-out`.
    pub fn print(&self, matches: &Matches) -> Result<(), Failure> {
        match matches.text("write-out") {
            "simple" => print(self.text().as_bytes()),
            "table" => print(self.table().as_bytes()),
            "json" => print_line(&self.json().to_string()),
            "fields" => print(self.fields().as_bytes()),
            other => {
                let why = format!("{other} not supported as output format");
                Err(Failure::new(exit::BAD_FEATURE, why))
            }
        }
    }

    /// Returns the exit status for the most severe finding. Notes count as success.
    pub fn status(&self) -> Result<(), Failure> {
        match self.findings.first().and_then(Finding::severity) {
            Some(Severity::Error) => Err(Failure::silent(ERRORS)),
            Some(Severity::Warning) => Err(Failure::silent(WARNINGS)),
            Some(Severity::Note) | None => Ok(()),
        }
    }

    /// Formats the report as plain text, which suits a terminal of any width.
    pub fn text(&self) -> String {
        let by = self.written_by.as_ref().map_or(String::new(), |by| format!("data of {by}, "));
        let mut out = format!("{}: {by}checked for {}\n", self.path, names(&self.targets));
        if self.findings.is_empty() {
            out.push_str("no problem found\n");
        }
        for finding in &self.findings {
            let severity = finding.severity().unwrap_or(Severity::Note);
            out.push_str(&format!("\n{severity}: {}: {}\n", finding.code, finding.what));
            for effect in &finding.effects {
                out.push_str(&format!("  {}\n", line(effect)));
            }
            out.push_str(&format!("  What to do: {}\n", finding.action));
        }
        let repairable = self.findings.iter().filter(|finding| finding.is_due());
        let repairable: Vec<&str> = repairable.map(|finding| finding.code).collect();
        if !repairable.is_empty() {
            out.push_str(&format!("\n--repair corrects: {}\n", repairable.join(", ")));
        }
        out
    }

    fn table(&self) -> String {
        let row = |finding: &Finding| {
            let severity = finding.severity().unwrap_or(Severity::Note).to_string();
            let effects: Vec<String> = finding.effects.iter().map(line).collect();
            let code = finding.code.to_owned();
            let what = finding.what.clone();
            vec![severity, code, what, effects.join("\n"), finding.action.clone()]
        };
        let rows: Vec<Vec<String>> = self.findings.iter().map(row).collect();
        table(&["severity", "code", "found", "at the start", "what to do"], &rows)
    }

    fn json(&self) -> Value {
        let effect = |effect: &Effect| {
            json!({
                "targets": effect.targets.iter().map(Target::to_string).collect::<Vec<_>>(),
                "severity": effect.severity.to_string(),
                "text": effect.text,
            })
        };
        let finding = |finding: &Finding| {
            json!({
                "code": finding.code,
                "severity": finding.severity().map(|s| s.to_string()),
                "what": finding.what,
                "effects": finding.effects.iter().map(effect).collect::<Vec<_>>(),
                "action": finding.action,
                "canRepair": finding.can_repair,
            })
        };
        json!({
            "path": self.path,
            "writtenBy": self.written_by,
            "targets": self.targets.iter().map(Target::to_string).collect::<Vec<_>>(),
            "findings": self.findings.iter().map(finding).collect::<Vec<_>>(),
        })
    }

    fn fields(&self) -> String {
        let mut out =
            format!("\"Path\" : {:?}\n\"Targets\" : {:?}\n", self.path, names(&self.targets));
        if let Some(by) = &self.written_by {
            out.push_str(&format!("\"WrittenBy\" : {by:?}\n"));
        }
        for finding in &self.findings {
            let severity = finding.severity().unwrap_or(Severity::Note);
            out.push_str(&format!(
                "\n\"Code\" : {:?}\n\"Severity\" : \"{severity}\"\n",
                finding.code
            ));
            out.push_str(&format!("\"What\" : {:?}\n", finding.what));
            for effect in &finding.effects {
                out.push_str(&format!("\"Effect\" : {:?}\n", line(effect)));
            }
            out.push_str(&format!("\"Action\" : {:?}\n", finding.action));
            out.push_str(&format!("\"CanRepair\" : {}\n", finding.can_repair));
        }
        out
    }
}

fn names(targets: &[Target]) -> String {
    let names: Vec<String> = targets.iter().map(Target::to_string).collect();
    names.join(" and ")
}

fn line(effect: &Effect) -> String {
    format!("{}: {}", names(&effect.targets), effect.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(severities: &[Severity]) -> Report {
        let targets = [Target::Etcd(6), Target::Etch];
        let finding = |severity: &Severity| {
            Finding::new("x", "a thing", "do it").on(&targets, |target| match target {
                Target::Etch => Some((*severity, "minds")),
                Target::Etcd(_) => None,
            })
        };
        let mut findings: Vec<Finding> = severities.iter().map(finding).collect();
        findings.push(Finding::new("y", "no program minds", ""));
        Report::new("d".into(), None, targets.to_vec(), findings)
    }

    #[test]
    fn the_status_says_how_bad_the_worst_is() {
        let status = |severities: &[Severity]| report(severities).status().map_err(|f| f.code);
        assert_eq!(status(&[]), Ok(()));
        assert_eq!(status(&[Severity::Note]), Ok(()));
        assert_eq!(status(&[Severity::Note, Severity::Warning]), Err(2));
        assert_eq!(status(&[Severity::Warning, Severity::Error]), Err(3));
    }

    #[test]
    fn people_and_programs_are_told_the_same() {
        let report = report(&[Severity::Warning, Severity::Error]);
        let text = "d: checked for etcd 3.6 and etch\n\nerror: x: a thing\n  etch: minds\n  What to do: do it\n\nwarning";
        assert!(report.text().starts_with(text), "{}", report.text());
        assert!(report.table().contains("│    error │    x │ a thing │  etch: minds │"));
        let json = report.json();
        assert_eq!(json["findings"][0]["severity"], "error");
        assert_eq!(json["findings"][1]["effects"][0]["targets"], json!(["etch"]));
        assert_eq!(json["findings"].as_array().map(Vec::len), Some(2));
        assert!(report.fields().contains("\"Effect\" : \"etch: minds\"\n"));
    }
}
