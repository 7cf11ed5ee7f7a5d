//! The member table that `cluster status` and the console show.

use serde::Serialize;

use super::View;
use crate::{Integrity, ProbeResult};

/// One row of the member table: a member, or a listed process that has not joined yet.
/// Unknown values are `None`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Line {
    /// The member's name, or its peer URL if it has no name.
    pub name: String,
    /// The member's ID.
    pub id: Option<String>,
    /// The member's peer URL.
    pub peer_url: String,
    /// `leader`, or the name of the member's state, such as `voter` or `joining`.
    pub role: Option<&'static str>,
    /// Whether the member's peer port has answered.
    pub reached: bool,
    /// `etch` or `etcd`.
    pub program: Option<&'static str>,
    /// The version of `program`.
    pub version: Option<String>,
    /// How many applied entries the member is behind the most advanced member.
    pub lag: Option<u64>,
    /// The size of the member's database file in bytes.
    pub size: Option<u64>,
    /// The member's active alarms.
    pub alarms: Vec<String>,
    /// What the member is waiting for, or what is wrong.
    pub reason: Option<String>,
    /// The results of the member's integrity checks. etcd has none.
    pub integrity: Option<Integrity>,
    /// Whether the member runs with `--avoid-leadership`. The field is left out if it is false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub avoids_leadership: bool,
}

impl View<'_> {
    /// Returns the rows of the member table, sorted by name. A row of etcd has no version, because
    /// a survey does not ask for it.
    pub fn lines(&self) -> Vec<Line> {
        let answers = self.survey.answers.iter();
        let mut lines: Vec<Line> = answers.filter_map(|(url, a)| self.line(url, a)).collect();
        // A member with several peer URLs gets only one row, preferably for a URL that answers.
        lines.sort_by_key(|line| (line.name.clone(), line.id.clone(), !line.reached));
        lines.dedup_by(|a, b| a.id.is_some() && (&a.name, &a.id) == (&b.name, &b.id));
        lines
    }

    /// Returns `None` if the URL does not answer and appears only in an outdated member table.
    fn line(&self, url: &str, answer: &ProbeResult) -> Option<Line> {
        let row = self.row(url);
        let mut line = Line { name: self.name(url), peer_url: url.into(), ..Line::default() };
        let mut id = row.map(|row| row.id);
        line.role = row.map(|row| if row.is_learner { "learner" } else { "voter" });
        match answer {
            ProbeResult::Silent(_) if row.is_none() && !self.is_listed(url) => return None,
            ProbeResult::Silent(why) => line.reason = Some(format!("no answer: {why}")),
            ProbeResult::Etcd(_) => line.program = Some("etcd"),
            ProbeResult::Etch(status) => {
                (line.program, line.version) = (Some("etch"), Some(status.version.clone()));
                (line.role, line.reason) = (Some(status.state.name()), status.reason.clone());
                id = status.member.as_ref().map(|member| member.id);
            }
        }
        line.reached = line.program.is_some();
        line.id = id.map(|id| format!("{id:x}"));
        if id.is_some() && id == self.leader {
            line.role = Some("leader");
        }
        if let Some(member) = self.member(url) {
            (line.lag, line.size) = (Some(self.lag(member)), Some(member.db_size));
            line.integrity.clone_from(&member.integrity);
            line.avoids_leadership = member.avoids_leadership;
        }
        let alarms = self.alarms().into_iter().filter(|(owner, _)| Some(*owner) == id);
        line.alarms = alarms.map(|(_, alarm)| alarm.clone()).collect();
        Some(line)
    }
}
