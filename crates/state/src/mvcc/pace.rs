//! The pace of compactions. Without writes it is etcd's: a batch of stored changes, then a pause. Writes add a debt of
//! work that is done regardless of pauses and commits. Steps and writes take turns, so a compaction keeps up with any
//! rate of writes, or slows them down. Not here: the work itself (`compact`), the length of a pause (`raft-node`).

use etch_mutant::mutant;

/// A unit of work is a key of the index, a stored change, or this many bytes of values.
const UNIT_BYTES: usize = 1 << 10;
/// The units of work that a compaction owes for each unit that is written while it runs.
const DEBT_FACTOR: usize = 4;
/// The minimum and maximum number of bytes that a compaction step reads for the hash; its last value may exceed the
/// limit. Steps get larger when the compaction lags behind writes. Writes wait during a step.
const STEP_BYTES: (usize, usize) = (1 << 20, 16 << 20);
/// While this many deletes wait for a commit, a compaction does only the work needed to keep up
/// with writes. Each delete may rewrite a leaf, and WAL syncs queue behind a large commit.
const PENDING_DELETES_MAX: usize = 1000;
/// Replaces [`PENDING_DELETES_MAX`] in a hurried compaction, whose duration would otherwise be that of its commits' syncs.
const HURRIED_PENDING_DELETES_MAX: usize = 20_000;

/// An amount of compaction work, or of writes, in rows and bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    /// Keys of the index, or stored changes.
    pub rows: usize,
    /// Bytes of values.
    pub bytes: usize,
}

impl Work {
    pub fn rows(rows: usize) -> Self {
        Self { rows, bytes: 0 }
    }

    fn units(self) -> usize {
        self.rows + self.bytes / UNIT_BYTES
    }
}

/// Decides how much work the next step of a compaction does, and when the compaction pauses.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The units of work that the compaction must do to keep up with the writes made while it runs.
    debt: usize,
    /// The number of stored changes that the compaction has handled since the last pause.
    batch_rows: usize,
    /// The number of the compaction's deletes that are not yet part of a database commit.
    pub pending_deletes: usize,
    /// Whether a caller waits for the compaction, which then makes no pauses.
    pub is_hurried: bool,
}

impl Pace {
    /// Records changes that were written while a compaction runs.
    pub fn wrote(&mut self, written: Work) {
        mutant!(FixedCompactionStep, return);
        self.debt += DEBT_FACTOR * written.units();
    }

    /// Clears the compaction's debt and its current batch. Called when compactions end or have to wait, because the
    /// debt from a wait would otherwise all be due in a few long steps.
    pub fn reset(&mut self) {
        (self.debt, self.batch_rows) = (0, 0);
    }

    /// Returns how much work the next compaction step may do, given `limit` rows between two pauses. Returns `None` if
    /// the compaction has to wait for a commit.
    pub fn allowance(&self, limit: usize) -> Option<Work> {
        // Do only a part of the work that is owed for writes, so that a step takes no longer than
        // the writes before it.
        let owed = (self.debt / DEBT_FACTOR).max(self.debt.min(limit));
        let free =
            if self.awaits_commit() { 0 } else { limit.saturating_sub(self.batch_rows).max(1) };
        let bytes = (owed * UNIT_BYTES).clamp(STEP_BYTES.0, STEP_BYTES.1);
        Some(Work { rows: owed.max(free), bytes }).filter(|work| work.rows > 0)
    }

    /// Subtracts completed work from the debt, without counting it towards the next pause.
    pub fn pay(&mut self, done: Work) {
        self.debt = self.debt.saturating_sub(done.units());
    }

    /// Records work on stored changes, and returns whether a pause follows it.
    pub fn add_to_batch(&mut self, done: Work, limit: usize) -> bool {
        self.pay(done);
        self.batch_rows += done.rows;
        let is_full = self.batch_rows >= limit;
        if is_full {
            self.batch_rows = 0;
        }
        self.debt < limit && (is_full && !self.is_hurried || self.awaits_commit())
    }

    /// Whether so many deletes are pending that the compaction should wait for a commit.
    pub fn awaits_commit(&self) -> bool {
        let max = if self.is_hurried { HURRIED_PENDING_DELETES_MAX } else { PENDING_DELETES_MAX };
        self.pending_deletes >= max
    }
}
