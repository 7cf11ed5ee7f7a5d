//! Spreads out the entries that a learner has missed while it got the database. Sent at once, they keep the leader and
//! the learner busy for so long that clients notice. Nothing waits for a learner, so only learners are held back. Not
//! here: keeping those entries (`policy::retention`).

use std::ops::Range;

use raft::eraftpb::Message;

use crate::Caller;
use crate::node::Node;

/// So many entries go at once.
const FIRST: u64 = 256;
/// And so many more in a millisecond, at the least: about a fifth of what a core can send, store and apply.
const PER_MS: u64 = 20;
/// After this time all have gone, however many they are.
const LONGEST_MS: u64 = 1000;
/// The time between two messages.
const STEP_MS: u64 = 2;

/// A learner whose entries are held back.
pub(crate) struct Pace {
    learner: u64,
    term: u64,
    /// The entries that it lacked.
    missed: Range<u64>,
    began_ms: u64,
    /// When the next ones go.
    pub due_ms: u64,
}

impl Pace {
    /// The entries that must not go yet.
    fn withheld(&self, now_ms: u64) -> Range<u64> {
        let Range { start, end } = self.missed;
        let per_ms = PER_MS.max((end - start).div_ceil(LONGEST_MS));
        start + FIRST + per_ms * (now_ms - self.began_ms)..end
    }
}

impl<T: Caller> Node<T> {
    /// To be called before raft sees an answer to an append: the first one behind a database makes it send the rest.
    pub(crate) fn begin_pace(&mut self, answer: &Message) {
        let Some(sent) = self.retention.kept_after(answer.from) else { return };
        let progress = self.raft.replica(answer.from);
        let is_first = progress.is_some_and(|p| p.matched < sent && sent <= answer.index);
        let applied = self.view.applied();
        if !is_first || answer.reject || answer.index >= applied || self.pace.is_some() {
            return;
        }
        let now_ms = self.clock.now_ms;
        self.pace = Some(Pace {
            learner: answer.from,
            term: answer.term,
            missed: answer.index + 1..applied + 1,
            began_ms: now_ms,
            due_ms: now_ms,
        });
        self.withhold();
    }

    /// Sends the learner the entries whose time has come.
    pub(crate) fn keep_pace(&mut self) {
        let Some(pace) = self.pace.as_ref().filter(|pace| pace.due_ms <= self.clock.now_ms) else {
            return;
        };
        let learner = pace.learner;
        self.withhold();
        if self.raft.is_leader() && self.raft.replica(learner).is_some() {
            self.raft.send_append(learner);
        }
    }

    /// Tells the log which entries must not be sent now, and ends the pace if there are none. The log cannot tell who
    /// asks, so the pace also ends as soon as another member needs any of them.
    fn withhold(&mut self) {
        let (Some(pace), raft) = (&self.pace, &self.raft) else { return };
        let withheld = pace.withheld(self.clock.now_ms);
        let goes_on = !withheld.is_empty()
            && self.raft.is_leader()
            && raft.term() == pace.term
            && self.conf_state.learners.contains(&pace.learner)
            && !raft.replicas().any(|r| r.id != pace.learner && pace.missed.contains(&r.next));
        let due_ms = self.clock.now_ms + STEP_MS;
        self.pace = self.pace.take().filter(|_| goes_on).map(|pace| Pace { due_ms, ..pace });
        self.raft.log_mut().withhold(if goes_on { withheld } else { 0..0 });
    }
}
