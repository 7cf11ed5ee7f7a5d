//! Raft's internal state, for debugging.

/// Raft's state at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// This member's id.
    pub id: u64,
    /// The term.
    pub term: u64,
    /// This member's vote in that term; 0 if it has not voted.
    pub vote: u64,
    /// The highest index known to be committed.
    pub commit: u64,
    /// The leader; 0 while there is none.
    pub leader: u64,
    /// This member's role, as etcd names it.
    pub role: &'static str,
    /// The highest index applied.
    pub applied: u64,
    /// On a leader, the progress of all members including itself, sorted by id.
    pub progress: Vec<Progress>,
    /// The target of a transfer of leadership; 0 if there is none.
    pub successor: u64,
}

/// How much of the log a member has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The member's id.
    pub id: u64,
    /// The highest index that the member is known to have.
    pub matched: u64,
    /// The index of the next entry to send to the member.
    pub next: u64,
    /// The member's replication state, as etcd names it.
    pub state: String,
}
