//! The output of `cluster status`.

use std::time::{SystemTime, UNIX_EPOCH};

use etch_cli::Failure;
use etch_cli::columns::{left_aligned, shorten, visible};
use etch_cli::table::table;
use etch_cluster::Judgment;
use etch_cluster::health::{Finding, Line, Replica};
use etch_gotext as go;
use serde::Serialize;

use super::{Display, Format, print};
use crate::exit;

const HEADINGS: [&str; 8] = ["NAME", "ID", "ROLE", "PROGRAM", "VERSION", "LAG", "SIZE", "ALARMS"];
/// The headings of the table of integrity checks. The checks have a separate table, because scripts depend on
/// the columns of the member table.
const CHECK_HEADINGS: [&str; 4] = ["NAME", "SCRUBBED", "COMPARED", "CHECKSUMS"];
const REPLICA_HEADINGS: [&str; 6] = ["REPLICA", "SOURCE", "VERSION", "REVISION", "LAG", "DELAY"];
/// The line width of the simple output format.
const WIDTH: usize = 100;

/// The result of `cluster status`. IDs are hexadecimal strings, because many JSON tools would round
/// 64-bit numbers.
#[derive(Serialize)]
pub struct Report {
    /// The cluster's ID, if a member runs.
    pub cluster: Option<String>,
    /// The leader's name, if it is known.
    pub leader: Option<String>,
    /// Whether the exit status is 0.
    pub healthy: bool,
    /// The members, sorted by name.
    pub members: Vec<Line>,
    /// The read replicas that are following a member or another replica.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<Replica>,
    /// Remarks on the cluster as a whole.
    pub notes: Vec<String>,
    /// All findings, with their levels and advice.
    #[serde(flatten)]
    pub judgment: Judgment,
}

fn check_cells(line: &Line, now_s: u64) -> Option<Vec<String>> {
    let integrity = line.integrity.as_ref()?;
    let age = |at: Option<u64>| at.map_or("-".into(), |at| ago(now_s.saturating_sub(at)));
    Some(vec![
        shorten(&visible(line.name.as_bytes()), WIDTH / 2),
        age(integrity.scrubbed_at),
        age(integrity.compared_at),
        if integrity.is_on { format!("{}%", integrity.checksummed_percent) } else { "off".into() },
    ])
}

fn member_cells(line: &Line, name_width: usize) -> Vec<String> {
    let cells = [
        Some(shorten(&visible(line.name.as_bytes()), name_width)),
        line.id.clone(),
        line.role.map(str::to_owned),
        line.program.map(str::to_owned),
        line.version.as_ref().map(|version| visible(version.as_bytes())),
        line.lag.map(|lag| lag.to_string()),
        line.size.map(go::size),
        (!line.alarms.is_empty()).then(|| line.alarms.join(",")),
    ];
    cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
}

impl Report {
    /// Renders the report in the simple output format. Names are shortened to the width that the
    /// other columns leave.
    pub fn text(&self, now_s: u64) -> String {
        let columns = |name_width| left_aligned(&HEADINGS, self.cells(name_width));
        let narrowest = HEADINGS[0].len();
        let used = columns(narrowest).lines().map(|line| line.chars().count()).max().unwrap_or(0);
        columns(narrowest + WIDTH.saturating_sub(used))
            + &self.checks(now_s, |rows| left_aligned(&CHECK_HEADINGS, rows))
            + &self.replicas(|rows| left_aligned(&REPLICA_HEADINGS, rows))
            + &self.remarks()
    }

    fn checks(&self, now_s: u64, table: impl Fn(Vec<Vec<String>>) -> String) -> String {
        let rows: Vec<_> =
            self.members.iter().filter_map(|line| check_cells(line, now_s)).collect();
        if rows.is_empty() { String::new() } else { format!("\n{}", table(rows)) }
    }

    fn cells(&self, name_width: usize) -> Vec<Vec<String>> {
        self.members.iter().map(|line| member_cells(line, name_width)).collect()
    }

    fn replicas(&self, table: impl Fn(Vec<Vec<String>>) -> String) -> String {
        let cells =
            |Replica { name, source, version, revision, lag_entries, lag_ms, .. }: &Replica| {
                let texts = [name, source, version]
                    .map(|text| shorten(&visible(text.as_bytes()), WIDTH / 3));
                [texts, [revision.to_string(), lag_entries.to_string(), format!("{lag_ms} ms")]]
                    .concat()
            };
        let rows: Vec<_> = self.replicas.iter().map(cells).collect();
        if rows.is_empty() { String::new() } else { format!("\n{}", table(rows)) }
    }

    /// Returns the members of a working cluster that wait for the reason which `finding` reports.
    fn sharing_reason(&self, finding: &Finding) -> Vec<&str> {
        let is_reason = |line: &Line| line.reason.as_ref() == Some(&finding.text);
        if self.leader.is_none() || finding.member.is_none() || !self.members.iter().any(is_reason)
        {
            return Vec::new();
        }
        let alike = self.judgment.findings.iter().filter(|other| other.text == finding.text);
        alike.filter_map(|other| other.member.as_deref()).collect()
    }

    fn remarks(&self) -> String {
        let findings = &self.judgment.findings;
        let mut text = String::new();
        for finding in findings {
            let alike = self.sharing_reason(finding);
            let line = match &alike[..] {
                [first, _, ..] if finding.member.as_deref() != Some(*first) => continue,
                [_, _, ..] => format!("{}: {}", alike.join(", "), finding.text),
                _ => finding.to_string(),
            };
            text += &wrap(&visible(line.as_bytes()));
            if !finding.advice.is_empty() {
                text += &wrap(&format!("  {}", finding.advice));
            }
        }
        let others = self.notes.iter().filter(|note| findings.iter().all(|f| f.text != **note));
        text.extend(others.map(|note| wrap(&visible(note.as_bytes()))));
        if text.is_empty() { text } else { format!("\n{text}") }
    }
}

fn ago(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3600, 'h'), (60, 'm')];
    let (length, unit) =
        units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, 's'));
    format!("{}{unit} ago", seconds / length)
}

/// Wraps a paragraph at `WIDTH`, breaking after spaces and commas. Continuation lines are indented.
pub fn wrap(text: &str) -> String {
    let mut out = String::new();
    let mut line = String::new();
    for word in text.split_inclusive([' ', ',']) {
        let width = line.chars().count() + word.trim_end().chars().count();
        if width > WIDTH.min(etch_cli::layout::width()) && !line.trim().is_empty() {
            out = out + line.trim_end() + "\n";
            line = "  ".to_owned();
        }
        line += word;
    }
    out + line.trim_end() + "\n"
}

impl Display {
    /// Prints the result of `cluster status`.
    pub fn cluster_status(&self, report: &Report) -> Result<(), Failure> {
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let text = match self.format {
            Format::Simple => report.text(now_s),
            Format::Table => {
                table(&HEADINGS, &report.cells(WIDTH))
                    + &report.checks(now_s, |rows| table(&CHECK_HEADINGS, &rows))
                    + &report.replicas(|rows| table(&REPLICA_HEADINGS, &rows))
                    + &report.remarks()
            }
            Format::Json => {
                let json = serde_json::to_string(report);
                let json = json.map_err(|why| Failure::new(exit::ERROR, why.to_string()))?;
                etch_gotext::escape_controls_in_json(&json) + "\n"
            }
            Format::Fields | Format::Protobuf => return Err(self.unsupported()),
        };
        print(text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_of_several_members_is_printed_once() {
        let reasons = [("a", "a is not listed"), ("b", "no room"), ("c", "a is not listed")];
        let line = |(name, reason): (&str, &str)| Line {
            name: name.into(),
            reason: Some(reason.into()),
            ..Line::default()
        };
        let finding = |(name, reason): (&str, &str)| Finding {
            level: etch_cluster::health::Level::Problem,
            is_emergency: false,
            member: Some(name.into()),
            text: reason.into(),
            advice: "",
        };
        let report = Report {
            cluster: None,
            leader: Some("a".into()),
            healthy: false,
            members: reasons.map(line).into(),
            replicas: Vec::new(),
            notes: Vec::new(),
            judgment: Judgment { findings: reasons.map(finding).into() },
        };
        assert_eq!(report.remarks(), "\na, c: a is not listed\nb: no room\n");
    }

    #[test]
    fn long_names_and_reasons_fit_100_columns() {
        let line = Line {
            name: "ip-10-0-113-201.eu-central-1.compute.internal-2".into(),
            id: Some(format!("{:x}", u64::MAX)),
            role: Some("observer"),
            lag: Some(123_456_789),
            size: Some(8 << 30),
            alarms: vec!["CORRUPT".into(), "NOSPACE".into()],
            ..Line::default()
        };
        let notes = vec![["m=http://member.example:2380"; 9].join(","), "word ".repeat(50)];
        let members = vec![line];
        let judgment = Judgment { findings: Vec::new() };
        let text = Report {
            cluster: None,
            leader: None,
            healthy: false,
            members,
            replicas: Vec::new(),
            notes,
            judgment,
        }
        .text(0);
        assert_eq!(text.lines().map(|line| line.chars().count()).max(), Some(WIDTH), "{text}");
        assert!(text.contains("l-2  ffffffffffffffff  observer"), "{text}");
        assert_eq!((text.matches("member.example").count(), text.matches("word").count()), (9, 50));
    }
}
