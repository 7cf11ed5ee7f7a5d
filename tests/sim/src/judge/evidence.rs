//! Bounds on how much of the log was applied at a given time. Responses and watch events give the
//! lower bound. Requests that were not yet sent give the upper bound.

use crate::history::{History, Operation, Outcome, Request, Response};
use crate::model::replay::{Replay, Step};

/// Lower and upper bounds on the applied log position over time, derived from what clients saw.
pub struct Evidence<'a> {
    replay: &'a Replay,
    /// Pairs of a time and the last log step that must have been applied by then, as a running
    /// maximum.
    known: Vec<(u64, usize)>,
    /// Pairs of a time and the first log step whose request was not sent before then, as a running
    /// minimum with the latest time first.
    unasked: Vec<(u64, usize)>,
    /// For each operation of the history, the index of its entry in the replayed log, or `None` if no entry was found.
    pub placed: Vec<Option<usize>>,
    /// Whether a single member served all requests, in which case its local state is never stale.
    pub is_alone: bool,
}

/// The revision in an answer's header.
pub fn revision_of(response: &Response) -> Option<i64> {
    response.header().map(|header| header.revision).filter(|revision| *revision > 0)
}

/// The revision that an operation's answer showed.
pub fn shown_by(op: &Operation) -> Option<i64> {
    match &op.outcome {
        Outcome::Ok(response) => revision_of(response),
        _ => None,
    }
}

/// Whether an operation changes things, and so goes through the log.
pub fn is_write(request: &Request) -> bool {
    match request {
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Compact(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_) => true,
        Request::Txn(txn) => !crate::model::is_read_only(txn),
        _ => false,
    }
}

impl<'a> Evidence<'a> {
    /// Derives bounds from the revisions in responses and watch events. [`Self::place`] adds the
    /// writes later.
    pub fn new(history: &History, replay: &'a Replay) -> Self {
        let mut known = Vec::new();
        let mut saw = |at: u64, revision: Option<i64>| {
            known.extend(revision.and_then(|r| replay.maker_of(r)).map(|step| (at, step)));
        };
        for op in &history.operations {
            saw(op.ended_ns, shown_by(op));
        }
        for watch in &history.watches {
            for (at, response) in &watch.responses {
                saw(
                    *at,
                    response.events.iter().filter_map(|e| Some(e.kv.as_ref()?.mod_revision)).max(),
                );
            }
        }
        let placed = vec![None; history.operations.len()];
        let first = history.operations.first().map(|op| op.member);
        let is_alone = history.operations.iter().all(|op| Some(op.member) == first);
        let mut evidence = Self { replay, known, unasked: Vec::new(), placed, is_alone };
        evidence.settle();
        evidence
    }

    /// Records the log positions of operations, given as `(operation, step)` pairs.
    pub fn place(&mut self, history: &History, found: &[(usize, usize)]) {
        for &(op, step) in found {
            self.placed[op] = Some(step);
            let op = &history.operations[op];
            self.known.push((op.ended_ns, step));
            self.unasked.push((op.sent_ns, step));
        }
        self.settle();
    }

    fn settle(&mut self) {
        self.known.sort_unstable();
        let mut highest = 0;
        for (_, step) in &mut self.known {
            highest = highest.max(*step);
            *step = highest;
        }
        self.unasked.sort_unstable_by_key(|&(at, step)| (std::cmp::Reverse(at), step));
        let mut lowest = usize::MAX;
        for (_, step) in &mut self.unasked {
            lowest = lowest.min(*step);
            *step = lowest;
        }
    }

    /// Returns the last log step that must have been applied before the time `at`.
    pub fn done_before(&self, at: u64) -> Option<usize> {
        let seen = self.known.partition_point(|(ended, _)| *ended < at);
        Some(self.known[seen.checked_sub(1)?].1)
    }

    /// Returns the first log step that cannot have been applied by the time `at`, because it was
    /// requested or applied later. Returns the number of steps if there is no such step.
    pub fn not_before(&self, at: u64) -> usize {
        let later = self.unasked.partition_point(|(sent, _)| *sent > at);
        let asked = later.checked_sub(1).map_or(usize::MAX, |i| self.unasked[i].1);
        let steps = &self.replay.steps;
        let applied = steps.partition_point(|step: &Step| step.applied_ns.is_none_or(|t| t <= at));
        asked.min(applied)
    }

    /// Returns the earliest time by which a log step is known to have been applied.
    pub fn done_by(&self, step: usize) -> Option<u64> {
        if let Some(applied) = self.replay.steps[step].applied_ns {
            return Some(applied);
        }
        let at = self.known.partition_point(|(_, done)| *done < step);
        self.known.get(at).map(|(time, _)| *time)
    }
}
