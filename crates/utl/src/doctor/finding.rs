//! A finding of `doctor`: a problem, its effect on each server release, and the recommended action.

use std::fmt;

use etch_state::version::{ETCD, Version};

/// The minor version of the oldest etcd release that `doctor` can check for.
pub const OLDEST: u32 = 5;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Worth knowing.
    Note,
    /// The server starts, but there is a problem.
    Warning,
    /// The server does not start, or does not serve requests.
    Error,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Error => "error",
        })
    }
}

/// A server release that is to be started on the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// etcd 3 with this minor version.
    Etcd(u32),
    /// This release of etch.
    Etch,
}

impl Target {
    /// Returns the minor version of the etcd release that this target is, or is compatible with.
    pub fn minor(self) -> u32 {
        match self {
            Self::Etcd(minor) => minor,
            Self::Etch => ETCD.minor,
        }
    }

    /// Returns the target's storage version.
    pub fn version(self) -> Version {
        Version { major: 3, minor: self.minor(), patch: 0 }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Etcd(minor) => write!(f, "etcd 3.{minor}"),
            Self::Etch => f.write_str("etch"),
        }
    }
}

/// How a finding affects some of the target servers when they start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    pub targets: Vec<Target>,
    pub severity: Severity,
    pub text: String,
}

/// A problem that `doctor` has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// A stable, machine-readable identifier for the kind of finding.
    pub code: &'static str,
    pub what: String,
    pub effects: Vec<Effect>,
    /// The recommended action for the operator.
    pub action: String,
    /// Whether `--repair` can fix the problem.
    pub can_repair: bool,
}

impl Finding {
    /// Creates a finding without effects. Add them with [`Self::on`].
    pub fn new(code: &'static str, what: impl Into<String>, action: impl Into<String>) -> Self {
        let what = what.into();
        let action = action.into();
        Self { code, what, effects: Vec::new(), action, can_repair: false }
    }

    /// Marks the finding as fixable by `--repair`.
    pub fn repairable(self) -> Self {
        Self { can_repair: true, ..self }
    }

    /// Adds the finding's effect on each of `targets`. Targets with the same effect are grouped.
    pub fn on<T: Into<String>>(
        mut self,
        targets: &[Target],
        effect: impl Fn(Target) -> Option<(Severity, T)>,
    ) -> Self {
        for target in targets {
            let Some((severity, text)) = effect(*target) else { continue };
            let text = text.into();
            match self.effects.iter_mut().find(|e| e.severity == severity && e.text == text) {
                Some(same) => same.targets.push(*target),
                None => self.effects.push(Effect { targets: vec![*target], severity, text }),
            }
        }
        self
    }

    /// Returns the severity of the worst effect, or `None` if no target is affected.
    pub fn severity(&self) -> Option<Severity> {
        self.effects.iter().map(|effect| effect.severity).max()
    }

    /// Returns whether the finding is a warning or error that `--repair` can fix.
    pub fn is_due(&self) -> bool {
        self.can_repair && self.severity() > Some(Severity::Note)
    }
}
