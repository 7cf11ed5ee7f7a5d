//! This member's past roles in raft, for the operator's log and for the errors of timeouts, and
//! the time since which the member has had its leader.

use crate::output::{Note, Role};

/// The role that was last logged, and the time at which this member last became the leader.
#[derive(Debug, Default)]
pub(crate) struct Leadership {
    /// The role and term of the last [`Note::Role`].
    noted_role: Option<(Role, u64)>,
    led_since_ms: u64,
    /// The term of the leader that this member's writes can reach, and since when they can.
    reachable: Option<(u64, u64)>,
}

impl Leadership {
    /// When this member last began to lead; 0 if it has not led since its start.
    pub fn led_since_ms(&self) -> u64 {
        self.led_since_ms
    }

    pub fn began(&mut self, now_ms: u64) {
        self.led_since_ms = now_ms;
    }

    /// Records the term of the leader that this member's writes can reach now, if there is one.
    pub fn set_reachable(&mut self, term: Option<u64>, now_ms: u64) {
        if term != self.reachable.map(|(term, _)| term) {
            self.reachable = term.map(|term| (term, now_ms));
        }
    }

    /// Whether the same leader has been reachable without a break since before `time_ms`.
    pub fn is_reachable_since(&self, time_ms: u64) -> bool {
        self.reachable.is_some_and(|(_, since_ms)| since_ms < time_ms)
    }

    /// Adds a note for each role that this member has taken since the last call.
    #[inline]
    pub fn note_role(&mut self, role: Role, term: u64, has_pre_vote: bool, notes: &mut Vec<Note>) {
        let before = self.noted_role.replace((role, term));
        if before == self.noted_role {
            return;
        }
        // A sole voter passes through these roles within one call of raft.
        if role == Role::Leader && before != Some((Role::Candidate, term)) {
            if has_pre_vote && before != Some((Role::PreCandidate, term - 1)) {
                notes.push(Note::Role(Role::PreCandidate, term - 1));
            }
            notes.push(Note::Role(Role::Candidate, term));
        }
        notes.push(Note::Role(role, term));
    }
}
