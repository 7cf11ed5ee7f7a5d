//! The output of `member status`.

use std::fmt::Write as _;

use etch_cli::Failure;
use etch_cli::columns::{left_aligned, visible};
use etch_cli::table::table;
use etch_gotext::quote;

use super::json::{self, Object};
use super::{Display, Format, print};

const HEADINGS: [&str; 7] = ["NAME", "ID", "ROLE", "REACHED", "LAG", "SERVER", "VERSION"];

/// One member's row in the output. The optional values are `None` if the member was not reached.
pub struct Row {
    /// The member's name. Empty if the member has never started.
    pub name: String,
    /// The member ID.
    pub id: u64,
    /// `leader`, `follower` or `learner`.
    pub role: &'static str,
    /// The number of committed entries that the member has not applied.
    pub lag: Option<u64>,
    /// `etch` or `etcd`.
    pub server: Option<&'static str>,
    /// The etcd version that the member reports.
    pub version: Option<String>,
}

impl Row {
    fn cells(&self) -> Vec<String> {
        let cells = [
            (!self.name.is_empty()).then(|| visible(self.name.as_bytes())),
            Some(format!("{:x}", self.id)),
            Some(self.role.to_owned()),
            Some(if self.lag.is_some() { "yes" } else { "no" }.to_owned()),
            self.lag.map(|lag| lag.to_string()),
            self.server.map(str::to_owned),
            self.version.clone(),
        ];
        cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
    }

    /// Formats the row as JSON. The ID is a hexadecimal string, because many JSON tools would round
    /// a 64-bit number.
    fn json(&self) -> String {
        let mut out = String::new();
        let mut object = Object::new(&mut out);
        let id = format!("{:x}", self.id);
        for (name, text) in [
            ("name", Some(self.name.as_str())),
            ("id", Some(id.as_str())),
            ("role", Some(self.role)),
            ("server", self.server),
            ("version", self.version.as_deref()),
        ] {
            if let Some(text) = text {
                object.name(name);
                json::text(text, object.out);
            }
        }
        object.plain("reached", self.lag.is_some());
        if let Some(lag) = self.lag {
            object.plain("lag", lag);
        }
        object.close();
        out
    }

    fn fields(&self) -> String {
        let Self { name, id, role, lag, server, version } = self;
        let name = quote(name);
        let reached = lag.is_some();
        let mut out = format!(
            "\"Name\" : {name}\n\"ID\" : \"{id:x}\"\n\"Role\" : \"{role}\"\n\"Reached\" : {reached}\n"
        );
        if let (Some(lag), Some(version)) = (lag, version) {
            let server = quote(server.unwrap_or_default());
            let version = quote(version);
            let _ =
                writeln!(out, "\"Lag\" : {lag}\n\"Server\" : {server}\n\"Version\" : {version}");
        }
        out + "\n"
    }
}

impl Display {
    /// Prints the result of `member status`.
    pub fn member_status(&self, rows: &[Row]) -> Result<(), Failure> {
        let cells = || rows.iter().map(Row::cells).collect::<Vec<_>>();
        let text = match self.format {
            Format::Simple => left_aligned(&HEADINGS, cells()),
            Format::Table => table(&HEADINGS, &cells()),
            Format::Json => {
                format!("[{}]\n", rows.iter().map(Row::json).collect::<Vec<_>>().join(","))
            }
            Format::Fields => rows.iter().map(Row::fields).collect(),
            Format::Protobuf => return Err(self.unsupported()),
        };
        print(text.as_bytes())
    }
}
