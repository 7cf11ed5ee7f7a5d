//! This member's past roles in raft, for the operator's log and for the errors of timeouts.

use crate::output::{Note, Role};

/// The role that was last logged, and the time at which this member last became the leader.
#[derive(Debug, Default)]
pub(crate) struct Leadership {
    /// The role and term of the last [`Note::Role`].
    noted_role: Option<(Role, u64)>,
    led_since_ms: u64,
}

impl Leadership {
    /// When this member last began to lead; 0 if it has not led since its start.
    pub fn led_since_ms(&self) -> u64 {
        self.led_since_ms
    }

    pub fn began(&mut self, now_ms: u64) {
        self.led_since_ms = now_ms;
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
