//! The one judgment of a cluster's health, for `cluster status`, the console and the metric. Not here: gathering the
//! evidence (`etch_server`, `etch_ctl`).

mod checks;
mod cluster;
mod process;
mod replicas;
mod resources;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

pub use self::checks::{Archive, Certificate, Checks, RepairTest, Replica, Vitals};
pub use self::view::View;
use crate::{MemberStatus, Survey};

/// What is known beside the survey. Members are named by peer URL.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// Milliseconds since 1970, for the expiry of certificates.
    pub now_ms: u64,
    /// What members without a status page have told on their client ports. It has no member table.
    pub etcds: BTreeMap<String, MemberStatus>,
    /// The members whose last syncs were slow. That takes two surveys to see.
    pub slow_disks: BTreeSet<String>,
}

/// What a finding means for the judgment, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// Something is wrong: the cluster is not healthy.
    Problem,
    /// Evidence is missing that can be had: the cluster does not count as healthy.
    Unknown,
    /// The cluster is healthy, but needs attention.
    Warning,
    /// A remark, such as a check that a member's program does not have.
    Note,
}

/// One result of the judgment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// What it means for the judgment.
    pub level: Level,
    /// Clients are refused now, or soon will be, or can get wrong answers.
    pub is_emergency: bool,
    /// The name of the member that it is about; none for the whole cluster.
    pub member: Option<String>,
    /// What was found.
    pub text: String,
    /// What to do; may be empty. It must do no harm in any situation that leads to this finding.
    pub advice: &'static str,
}

impl Finding {
    fn about(&mut self, name: &str) -> &mut Self {
        self.member = Some(name.to_owned());
        self
    }

    fn advise(&mut self, advice: &'static str) -> &mut Self {
        self.advice = advice;
        self
    }

    fn emergency_if(&mut self, is_emergency: bool) -> &mut Self {
        self.is_emergency = is_emergency;
        self
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.member {
            Some(name) => write!(f, "{name}: {}", self.text),
            None => f.write_str(&self.text),
        }
    }
}

/// The health of a cluster at the time of a survey.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Judgment {
    /// Those about members first.
    pub findings: Vec<Finding>,
}

impl Judgment {
    /// Whether nothing is wrong, and nothing unknown that could be known.
    pub fn is_healthy(&self) -> bool {
        self.faults().next().is_none()
    }

    /// The findings for which the cluster is not healthy.
    pub fn faults(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.level <= Level::Unknown)
    }

    /// Whether only evidence is missing, which a later survey may have.
    pub fn is_undecided(&self) -> bool {
        self.findings.iter().map(|finding| finding.level).min() == Some(Level::Unknown)
    }

    fn add(&mut self, level: Level, text: impl Into<String>) -> &mut Finding {
        let (at, text) = (self.findings.len(), text.into());
        self.findings.push(Finding { level, is_emergency: false, member: None, text, advice: "" });
        &mut self.findings[at]
    }

    fn problem(&mut self, text: impl Into<String>) -> &mut Finding {
        self.add(Level::Problem, text)
    }
}

/// Judges a survey that was just taken.
pub fn judge(survey: &Survey, evidence: &Evidence) -> Judgment {
    let (view, mut judgment) = (View::new(survey, evidence), Judgment { findings: Vec::new() });
    process::judge(&view, &mut judgment);
    cluster::judge(&view, &mut judgment);
    resources::judge(&view, &mut judgment);
    replicas::judge(&view, &mut judgment);
    judgment.findings.sort_by_key(|finding| (finding.member.is_none(), finding.member.clone()));
    judgment
}
