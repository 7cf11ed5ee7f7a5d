//! The output of `cluster status`. Not here: asking the members.

use etch_cli::Failure;
use etch_cli::columns::{left_aligned, shorten, visible};
use etch_cli::table::table;
use etch_gotext as go;
use serde::Serialize;

use super::{Display, Format, print};
use crate::exit;

const HEADINGS: [&str; 8] = ["NAME", "ID", "ROLE", "PROGRAM", "VERSION", "LAG", "SIZE", "ALARMS"];
/// The width of the simple form.
const WIDTH: usize = 100;

/// The whole cluster. IDs are hexadecimal text: as numbers, many JSON tools would round them.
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
    /// Remarks on the cluster as a whole.
    pub notes: Vec<String>,
}

/// One member. What is not known is `None`.
#[derive(Default, Serialize)]
pub struct Line {
    /// Its name, or else its peer URL.
    pub name: String,
    /// Its ID.
    pub id: Option<String>,
    /// Its peer URL.
    pub peer_url: String,
    /// `leader`, or the name of its state.
    pub role: Option<&'static str>,
    /// Whether its peer port has answered.
    pub reached: bool,
    /// `etch` or `etcd`.
    pub program: Option<&'static str>,
    /// The version of that program.
    pub version: Option<String>,
    /// The number of entries that another member has applied, and it has not.
    pub lag: Option<u64>,
    /// The size of its database file in bytes.
    pub size: Option<u64>,
    /// The alarms that were raised for it.
    pub alarms: Vec<String>,
    /// What it waits for, or what is wrong.
    pub reason: Option<String>,
}

impl Line {
    fn cells(&self, name_width: usize) -> Vec<String> {
        let cells = [
            Some(shorten(&visible(self.name.as_bytes()), name_width)),
            self.id.clone(),
            self.role.map(str::to_owned),
            self.program.map(str::to_owned),
            self.version.as_ref().map(|version| visible(version.as_bytes())),
            self.lag.map(|lag| lag.to_string()),
            self.size.map(go::size),
            (!self.alarms.is_empty()).then(|| self.alarms.join(",")),
        ];
        cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
    }
}

impl Report {
    /// The simple form. Names get the width that the other columns leave.
    pub fn text(&self) -> String {
        let columns = |name_width| left_aligned(&HEADINGS, self.cells(name_width));
        let narrowest = HEADINGS[0].len();
        let used = columns(narrowest).lines().map(|line| line.chars().count()).max().unwrap_or(0);
        columns(narrowest + WIDTH.saturating_sub(used)) + &self.remarks()
    }

    fn cells(&self, name_width: usize) -> Vec<Vec<String>> {
        self.members.iter().map(|line| line.cells(name_width)).collect()
    }

    fn remarks(&self) -> String {
        let reason = |line: &Line| Some(format!("{}: {}", line.name, line.reason.as_ref()?));
        let all = self.members.iter().filter_map(reason).chain(self.notes.iter().cloned());
        let text: String = all.map(|remark| wrap(&visible(remark.as_bytes()))).collect();
        if text.is_empty() { text } else { format!("\n{text}") }
    }
}

/// A paragraph in lines that fit the width, broken after spaces and commas. Further lines are indented.
pub fn wrap(text: &str) -> String {
    let (mut out, mut line) = (String::new(), String::new());
    for word in text.split_inclusive([' ', ',']) {
        let width = line.chars().count() + word.trim_end().chars().count();
        if width > WIDTH && !line.trim().is_empty() {
            out = out + line.trim_end() + "\n";
            line = "  ".to_owned();
        }
        line += word;
    }
    out + line.trim_end() + "\n"
}

impl Display {
    /// The state of the cluster.
    pub fn cluster_status(&self, report: &Report) -> Result<(), Failure> {
        let text = match self.format {
            Format::Simple => report.text(),
            Format::Table => table(&HEADINGS, &report.cells(WIDTH)) + &report.remarks(),
            Format::Json => {
                let json = serde_json::to_string(report);
                json.map_err(|why| Failure::new(exit::ERROR, why.to_string()))? + "\n"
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
    fn long_names_and_reasons_fit_100_columns() {
        let line = Line {
            name: "ip-10-0-113-201.eu-central-1.compute.internal-2".into(),
            id: Some(format!("{:x}", u64::MAX)),
            role: Some("observer"),
            lag: Some(123_456_789),
            size: Some(8 << 30),
            alarms: vec!["CORRUPT".into(), "NOSPACE".into()],
            reason: Some(["m=http://member.example:2380"; 9].join(",")),
            ..Line::default()
        };
        let (members, notes) = (vec![line], vec!["word ".repeat(50)]);
        let text = Report { cluster: None, leader: None, healthy: false, members, notes }.text();
        assert_eq!(text.lines().map(|line| line.chars().count()).max(), Some(WIDTH), "{text}");
        assert!(text.contains("l-2  ffffffffffffffff  observer"), "{text}");
        assert_eq!((text.matches("member.example").count(), text.matches("word").count()), (9, 50));
    }
}
