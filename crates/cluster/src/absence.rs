//! Why a process has no running member, or must replace the member that it runs.

use crate::State;

/// A pending repair of the running member.
pub(crate) struct Repair {
    pub why: String,
    /// The earliest time at which the repair may begin, on the monotonic clock.
    pub from: u64,
}

/// Why no member runs.
pub(crate) enum Absence {
    Empty,
    /// The member's data is damaged. The repair must not begin before `until`.
    Damaged {
        why: String,
        until: u64,
    },
    /// The member was removed, and must not rejoin before `until`.
    Removed {
        until: u64,
    },
}

impl Absence {
    pub fn state(&self) -> State {
        match self {
            Self::Empty => State::Joining,
            Self::Damaged { .. } => State::Damaged,
            Self::Removed { .. } => State::Removed,
        }
    }

    /// Builds the reason to report from `wait` and, for a damaged member, the description of the
    /// damage.
    pub fn explain(&self, wait: Option<String>) -> Option<String> {
        match (self, wait) {
            (Self::Damaged { why, .. }, Some(wait)) => Some(format!("{wait}; the damage: {why}")),
            (Self::Damaged { why, .. }, None) => Some(why.clone()),
            (_, wait) => wait,
        }
    }
}
