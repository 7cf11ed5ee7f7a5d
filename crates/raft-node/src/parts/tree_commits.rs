//! The progress of the B+tree's commits, and of the raft snapshots that are saved with them.
//!
//! A commit is first *staged*: it waits until its entries are durable in the WAL. Then the
//! driver runs it. Only one commit is staged or running at a time.

use std::mem;

use crate::output::{Commit, SaveSnapshot};
use crate::tuning::RAFT_SNAPSHOT_BYTES;

/// Tracks what the B+tree contains, and what the next commit has to do.
#[derive(Debug, Default)]
pub(crate) struct TreeCommits {
    /// The applied index in the B+tree. It never falls, and `snapshot_index` is not above it.
    index: u64,
    is_running: bool,
    /// The time at which the last commit was staged.
    staged_ms: u64,
    /// The number of commits staged since startup.
    started: u64,
    /// The commit that waits for the WAL. It is set only while `is_running` is true.
    staged: Option<Commit>,
    /// The time at which the oldest pending change has waited for `--backend-batch-interval`.
    due_ms: Option<u64>,
    /// Whether the next commit does not wait for its interval.
    is_requested: bool,
    /// Whether the next commit also saves a raft snapshot.
    is_snapshot_requested: bool,
    /// The raft snapshot that is saved with the running commit.
    saving: Option<SaveSnapshot>,
    snapshot_index: u64,
    old_request: u64,
    /// Bytes of the entries applied since the newest raft snapshot. A start reads all of them.
    bytes_since_snapshot: usize,
    /// The members that are sent the database after the next commit, each with the term of raft's request.
    receivers: Vec<(u64, u64)>,
}

impl TreeCommits {
    /// Starts with a B+tree at `index`, and the newest raft snapshot at `snapshot_index`. The
    /// first change is committed at once.
    pub fn new(index: u64, snapshot_index: u64) -> Self {
        Self { index, snapshot_index, due_ms: Some(0), ..Self::default() }
    }

    /// Returns the applied index that is durably stored in the B+tree.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The index of the newest raft snapshot.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot_index
    }

    /// The index of the last applied request in etcd 3.5's format; 0 if there was none.
    pub fn old_request(&self) -> u64 {
        self.old_request
    }

    /// Whether a commit is staged or running.
    pub fn is_running(&self) -> bool {
        self.is_running
    }

    /// For how long the commit has been staged or running, or 0 if there is no such commit.
    pub fn running_ms(&self, now_ms: u64) -> u64 {
        if self.is_running { now_ms.saturating_sub(self.staged_ms) } else { 0 }
    }

    /// The number of the last commit that was staged. Commits are numbered from 1 at each start.
    pub fn last_started(&self) -> u64 {
        self.started
    }

    /// The number of the last commit that has finished.
    pub fn last_finished(&self) -> u64 {
        self.started - u64::from(self.is_running)
    }

    /// The time at which the commit interval ends.
    pub fn due_ms(&self) -> u64 {
        self.due_ms.unwrap_or(0)
    }

    /// Makes the next commit due at `due_ms`, unless an earlier change has scheduled that commit.
    pub fn schedule(&mut self, due_ms: u64) {
        self.due_ms.get_or_insert(due_ms);
    }

    /// Whether the commit interval has ended, or a commit was requested.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.is_requested || now_ms >= self.due_ms()
    }

    /// Whether a commit at `index` must save a raft snapshot. `snapshot_count` is the limit for the
    /// entries after the newest snapshot.
    pub fn is_snapshot_due(&self, index: u64, snapshot_count: u64) -> bool {
        let entries = index - self.snapshot_index;
        let is_wanted =
            self.is_snapshot_requested || self.bytes_since_snapshot >= RAFT_SNAPSHOT_BYTES;
        entries > snapshot_count || is_wanted && entries > 0
    }

    /// Counts `bytes` of entries towards the next raft snapshot. `old_request` is the index of the
    /// last of these entries that has etcd 3.5's format.
    pub fn count_entries(&mut self, bytes: usize, old_request: Option<u64>) {
        self.bytes_since_snapshot += bytes;
        self.old_request = old_request.unwrap_or(self.old_request);
    }

    /// Makes the next commit begin without waiting for its interval.
    pub fn request(&mut self) {
        self.is_requested = true;
    }

    /// Makes the next commit save a raft snapshot.
    pub fn request_snapshot(&mut self) {
        self.is_snapshot_requested = true;
    }

    /// Requests a commit after which the database is sent to `member`. Raft has asked for this
    /// snapshot in `term`.
    pub fn add_receiver(&mut self, member: u64, term: u64) {
        self.receivers.push((member, term));
        self.is_requested = true;
    }

    /// Whether another member waits to be sent the database as a snapshot.
    pub fn has_receivers(&self) -> bool {
        !self.receivers.is_empty()
    }

    pub fn take_receivers(&mut self) -> Vec<(u64, u64)> {
        mem::take(&mut self.receivers)
    }

    /// Holds `commit` until its entries are durable in the WAL, and clears the pending requests
    /// for a commit and for a raft snapshot.
    pub fn stage(&mut self, commit: Commit, now_ms: u64) {
        debug_assert!(!self.is_running, "the changes of the previous commit could be lost");
        debug_assert!(self.index <= commit.index, "invariant I2: the B+tree would go back");
        self.is_running = true;
        self.staged_ms = now_ms;
        self.started += 1;
        self.is_requested = false;
        self.is_snapshot_requested = false;
        if commit.snapshot.is_some() {
            self.bytes_since_snapshot = 0;
        }
        self.saving.clone_from(&commit.snapshot);
        self.due_ms = None;
        self.staged = Some(commit);
    }

    pub fn staged(&self) -> Option<&Commit> {
        self.staged.as_ref()
    }

    pub fn take_staged(&mut self) -> Option<Commit> {
        self.staged.take()
    }

    /// Records that the running commit has stored the applied index `index`.
    pub fn finish(&mut self, index: u64) {
        debug_assert!(self.is_running && self.staged.is_none(), "no commit has run");
        self.is_running = false;
        self.index = index;
    }

    /// Takes the raft snapshot that was saved with the last commit, once that commit has finished.
    pub fn take_saved_snapshot(&mut self) -> Option<SaveSnapshot> {
        if self.is_running { None } else { self.saving.take() }
    }

    /// Records that the raft snapshot at `index` is the newest.
    pub fn set_snapshot_index(&mut self, index: u64) {
        self.snapshot_index = index;
    }

    /// Records that the leader's database at `index` has replaced the file.
    pub fn installed(&mut self, index: u64) {
        debug_assert!(self.index <= index, "invariant I2: the B+tree would go back");
        self.index = index;
        self.snapshot_index = index;
        self.bytes_since_snapshot = 0;
        self.saving = None;
    }

    #[cfg(test)]
    pub fn bytes_since_snapshot(&self) -> usize {
        self.bytes_since_snapshot
    }
}
