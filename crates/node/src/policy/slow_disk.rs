//! What a member does about its own slow disk. A leader transfers its leadership only if the others are quicker: where
//! all disks are slow, another leader would be no better. Not here: answering without the own log (`policy::apply_unsynced`).

use etch_disk::mutant;

use crate::Caller;
use crate::node::Node;

/// How long the writes of this member's log take, and how long a majority takes to commit an entry of this leader.
#[derive(Debug, Default)]
pub(crate) struct Latencies {
    /// When the oldest write in flight began, or else when the last one ended.
    write_since_ms: u64,
    last_write_ms: u64,
    /// An entry that is not committed yet, and when it was appended.
    sample: Option<(u64, u64)>,
    last_commit_ms: u64,
}

impl Latencies {
    pub fn write_began(&mut self, now_ms: u64) {
        self.write_since_ms = now_ms;
    }

    /// The next write, if one waits, begins with that.
    pub fn write_ended(&mut self, now_ms: u64) {
        self.last_write_ms = now_ms - self.write_since_ms;
        self.write_since_ms = now_ms;
    }

    /// This member leads no more.
    pub fn forget_commits(&mut self) {
        (self.sample, self.last_commit_ms) = (None, 0);
    }

    fn commit_ms(&self, now_ms: u64) -> u64 {
        let running_ms = self.sample.map_or(0, |(_, appended_ms)| now_ms - appended_ms);
        self.last_commit_ms.max(running_ms)
    }
}

impl<T: Caller> Node<T> {
    /// A leader times one entry after the other.
    pub(crate) fn time_commits(&mut self) {
        if !self.is_leader() {
            return;
        }
        let (raft, now_ms) = (&self.raft, self.clock.now_ms);
        let latencies = &mut self.latencies;
        if let Some((_, at_ms)) = latencies.sample.take_if(|(index, _)| *index <= raft.committed())
        {
            latencies.last_commit_ms = now_ms - at_ms;
        }
        if raft.last_index() > raft.committed() {
            latencies.sample.get_or_insert((raft.last_index(), now_ms));
        }
    }

    /// For how long the current write of the log has run; 0 if there is none.
    fn write_age_ms(&self) -> u64 {
        let since_ms = self.latencies.write_since_ms;
        if self.written.in_flight.is_empty() { 0 } else { self.clock.now_ms - since_ms }
    }

    /// Whether a write of the log takes longer than any request may wait. The member is silent then, as if it had crashed.
    pub(crate) fn disk_hangs(&self) -> bool {
        mutant!(HungLeader, return false);
        mutant!(SlowSyncBreaksElections, return self.write_age_ms() > self.config.election_ms);
        self.write_age_ms() > self.config.request_timeout_ms
    }

    /// Whether the election timer stands still: a vote counts only when it is durable, so the timeout must not run while
    /// the own is written, nor for as long again, which the others may need for theirs.
    pub(crate) fn awaits_votes_on_disk(&self) -> bool {
        mutant!(SlowSyncBreaksElections, return false);
        let Latencies { write_since_ms, last_write_ms, .. } = self.latencies;
        let is_writing = !self.written.in_flight.is_empty();
        // A longer write was a hang, and says nothing about the next.
        let others_ms =
            if last_write_ms > self.config.request_timeout_ms { 0 } else { last_write_ms };
        self.leader() == 0 && (is_writing || self.clock.now_ms < write_since_ms + others_ms)
    }

    /// Transfers the leadership if this leader's disk holds up the cluster, or is about to.
    pub(crate) fn yield_leadership(&mut self) {
        let now_ms = self.clock.now_ms;
        let is_tree_behind = self.is_leader() && !self.has_room_for(self.applier.tail());
        let since = &mut self.clock.tree_behind_since;
        *since = is_tree_behind.then(|| since.unwrap_or(now_ms));
        // It takes no proposals meanwhile, and all that waited have timed out by then.
        let tree_stalls =
            since.is_some_and(|since| since + self.config.request_timeout_ms <= now_ms);
        if now_ms < self.clock.transfer_due || !(tree_stalls || self.log_lags()) {
            return;
        }
        let us = self.config.id;
        let others = self.conf_state.voters.iter().filter(|id| **id != us);
        let active =
            |id: &u64| Some((self.raft.replica(*id).filter(|r| r.is_active)?.matched, *id));
        let best = others.filter_map(active).max();
        if let Some((_, next)) = best.filter(|(has, _)| *has >= self.raft.committed()) {
            self.clock.transfer_due = now_ms + self.config.request_timeout_ms;
            self.raft.transfer_leadership(next);
        }
    }

    /// Whether the others commit without this leader's log, and much more quickly than it writes.
    fn log_lags(&self) -> bool {
        mutant!(HungLeader, return false);
        // A write may wait for the one before it, so with equal disks it takes up to twice as long as a commit.
        let threshold_ms =
            self.config.election_ms + 2 * self.latencies.commit_ms(self.clock.now_ms);
        self.is_leader()
            && self.raft.committed() > self.raft.persisted_index()
            && self.write_age_ms() > threshold_ms
    }
}
