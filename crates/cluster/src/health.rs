//! Evaluates the health of a cluster from its members' answers. `cluster status`, the console and
//! the health metric all use this evaluation.

mod auth;
mod checks;
mod cluster;
mod lines;
mod process;
mod replicas;
mod resources;
mod shortages;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

pub use self::checks::{
    Archive, Certificate, Checks, FailedCopies, RepairTest, Replica, Resources, Vitals, Volume,
};
pub use self::lines::Line;
pub use self::view::View;
use crate::{MemberStatus, Survey};

/// Inputs of the health evaluation other than the [`Survey`]. Members are identified by peer URL.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// Milliseconds since 1970, for the expiry of certificates.
    pub now_ms: u64,
    /// The status that etcd members, which have no status page, reported on their client ports.
    /// These values have no member table.
    pub etcds: BTreeMap<String, MemberStatus>,
}

/// The severity of a finding, ordered from most to least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// Something is wrong: the cluster is not healthy.
    Problem,
    /// A check lacks data that should be available. The cluster does not count as healthy.
    Unknown,
    /// The cluster is healthy, but needs attention.
    Warning,
    /// A remark, for example that a member's version does not support a check.
    Note,
}

/// One problem, warning or note from the health evaluation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The severity.
    pub level: Level,
    /// Clients are refused now, or soon will be, or can get wrong answers.
    pub is_emergency: bool,
    /// The name of the affected member, or `None` if the finding is about the whole cluster.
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
    /// All findings. Findings about single members come before those about the whole cluster.
    pub findings: Vec<Finding>,
}

impl Judgment {
    /// Returns `true` if no finding has the level [`Level::Problem`] or [`Level::Unknown`].
    pub fn is_healthy(&self) -> bool {
        self.faults().next().is_none()
    }

    /// Returns the findings that make the cluster unhealthy.
    pub fn faults(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.level <= Level::Unknown)
    }

    /// Returns `true` if the cluster is unhealthy only because data is missing, which a later
    /// survey may provide.
    pub fn is_undecided(&self) -> bool {
        self.findings.iter().map(|finding| finding.level).min() == Some(Level::Unknown)
    }

    fn add(&mut self, level: Level, text: impl Into<String>) -> &mut Finding {
        let at = self.findings.len();
        let text = text.into();
        self.findings.push(Finding { level, is_emergency: false, member: None, text, advice: "" });
        &mut self.findings[at]
    }

    fn problem(&mut self, text: impl Into<String>) -> &mut Finding {
        self.add(Level::Problem, text)
    }
}

/// Evaluates the cluster's health. The survey must be recent.
pub fn judge(survey: &Survey, evidence: &Evidence) -> Judgment {
    let view = View::new(survey, evidence);
    let mut judgment = Judgment { findings: Vec::new() };
    process::judge(&view, &mut judgment);
    cluster::judge(&view, &mut judgment);
    judgment.findings.extend(survey.auth_warning());
    shortages::judge(&view, &mut judgment);
    resources::judge(&view, &mut judgment);
    replicas::judge(&view, &mut judgment);
    judgment.findings.sort_by_key(|finding| (finding.member.is_none(), finding.member.clone()));
    judgment
}
