//! Counts the replicas' proposals that a source drops, and reports them at a limited rate.

use std::collections::BTreeMap;
use std::mem;

use crate::output::Note;
use crate::tuning::FEED_DROP_REPORT_INTERVAL_MS;

/// Why a source has dropped a proposal of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DropReason {
    /// The proposal has made no progress for an election timeout.
    Late,
    /// The proposal is older than the request timeout, so its call has ended.
    TimedOut,
    /// The source's queue of proposals is full.
    QueueFull,
    /// The proposal is bound to another term. The replica proposes it again if its call still waits.
    OtherTerm,
}

impl DropReason {
    /// The reason as the log shows it.
    pub fn text(self) -> &'static str {
        match self {
            Self::Late => {
                "the network, a pause or a missing leader delayed them by an election timeout"
            }
            Self::TimedOut => "they are older than the request timeout",
            Self::QueueFull => "too many proposals are waiting",
            Self::OtherTerm => "the leader has changed",
        }
    }
}

/// The drops since the last report.
#[derive(Default)]
pub(super) struct Drops {
    counts: BTreeMap<DropReason, u64>,
    next_report_ms: u64,
}

impl Drops {
    pub fn count(&mut self, why: DropReason) {
        *self.counts.entry(why).or_default() += 1;
    }

    /// Adds a note for each reason, unless the last report is too recent.
    pub fn report(&mut self, now_ms: u64, notes: &mut Vec<Note>) {
        if self.counts.is_empty() || now_ms < self.next_report_ms {
            return;
        }
        self.next_report_ms = now_ms + FEED_DROP_REPORT_INTERVAL_MS;
        let counts = mem::take(&mut self.counts).into_iter();
        notes.extend(counts.map(|(why, count)| Note::ReplicaProposalsDropped(why, count)));
    }
}
