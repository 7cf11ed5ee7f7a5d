//! The voters and learners of the cluster, as far as this member has applied their changes.

use raft::eraftpb::ConfState;

/// Raft's configuration at the applied index.
#[derive(Debug)]
pub(crate) struct Membership {
    /// This member's id.
    us: u64,
    conf_state: ConfState,
    /// The commit index at the last membership change that was applied while the cluster had other
    /// members. A removed member may have applied the entries up to this index.
    shared_commit: u64,
}

impl Membership {
    pub fn new(us: u64, conf_state: ConfState) -> Self {
        Self { us, conf_state, shared_commit: 0 }
    }

    pub fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }

    pub fn voters(&self) -> &[u64] {
        &self.conf_state.voters
    }

    pub fn learners(&self) -> &[u64] {
        &self.conf_state.learners
    }

    /// Whether this member is a majority by itself.
    pub fn is_sole_voter(&self) -> bool {
        self.conf_state.voters == [self.us]
    }

    /// Whether the cluster has no other member, not even a learner.
    pub fn is_alone(&self) -> bool {
        self.is_sole_voter() && self.conf_state.learners.is_empty()
    }

    /// Whether no present or former member can have applied an entry after the index `applied`.
    pub fn is_furthest(&self, applied: u64) -> bool {
        self.is_alone() && applied >= self.shared_commit
    }

    /// Stores raft's configuration after a membership change. `committed` is raft's commit index at
    /// the time when the change was applied.
    pub fn change(&mut self, conf_state: ConfState, committed: u64) {
        if !self.is_alone() {
            self.shared_commit = committed;
        }
        self.conf_state = conf_state;
    }

    /// Replaces the configuration with that of the leader's snapshot.
    pub fn install(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
    }
}
