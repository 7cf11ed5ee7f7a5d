//! Group commit in a cluster: decides when waiting proposals leave as a batch, since each batch costs every member a
//! sync and several wake-ups, whatever its size. Not here: a sole voter, whose proposals are batched by the writes of
//! its log.

use crate::node::Node;

/// A batch that takes longer to commit does not hold up the next one: members may be far from each other.
const GATHER_MS: u64 = 2;
/// With so many proposals under way at once, a leader waits for large batches. Fewer writers would leave the members
/// idle meanwhile.
const MANY: usize = 128;
/// It waits at most so long after the batch before.
const LINGER_MS: u64 = 10;
/// So many proposals show that the writers are still there, and that a longer wait will fill the batch further.
const BUSY: usize = MANY / 4;
/// The leader's longest wait once so many have gathered.
const BUSY_LINGER_MS: u64 = 20;
/// A follower with so many under way forwards less often: they wait for a large batch at the leader anyway.
const BUSY_GATHER_MS: u64 = 5;
/// With fewer proposals than this the burst is over or pauses, and the writers that remain do not wait again.
const FEW: usize = 4;
/// A peak is remembered for one to two windows of this length.
const WINDOW_MS: u64 = 250;

/// When the last batch left, and how many writers there are.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    left_ms: u64,
    /// The most proposals that were under way at once, in this window of time and in the one before.
    peaks: [usize; 2],
    /// The proposals that were under way when the last batch left.
    last: usize,
}

impl Batches {
    fn note(&mut self, now_ms: u64, under_way: usize) {
        let [this, before] = self.peaks;
        self.peaks = match now_ms / WINDOW_MS - self.left_ms / WINDOW_MS {
            0 => [this.max(under_way), before],
            1 => [under_way, this],
            _ => [under_way, 0],
        };
        (self.left_ms, self.last) = (now_ms, under_way);
    }

    /// The proposals that a batch waits for. Half of the writers: the other half keeps the members busy meanwhile.
    fn target(&self) -> usize {
        let writers = self.peaks[0].max(self.peaks[1]);
        if writers >= MANY && self.last >= FEW { writers / 2 } else { 0 }
    }
}

impl<T> Node<T> {
    /// The proposals that wait are about to go to raft.
    pub(crate) fn batch_leaves(&mut self) {
        // What a follower forwards waits at the leader, and must not wait twice.
        let under_way = if self.is_leader() { self.in_flight() + self.inbox.len() } else { 0 };
        self.batches.note(self.clock.now_ms, under_way);
    }

    /// Until when the proposals that wait go on waiting, if nothing else happens.
    pub(crate) fn gathers_until(&self) -> Option<u64> {
        if self.inbox.is_empty() || self.is_lone_leader() {
            return None;
        }
        let wait_ms = if self.inbox.len() < self.batches.target() {
            if self.inbox.len() < BUSY { LINGER_MS } else { BUSY_LINGER_MS }
        } else if !self.is_leader() && self.in_flight() >= BUSY {
            BUSY_GATHER_MS
        } else if self.in_flight() > 0 {
            GATHER_MS
        } else {
            0
        };
        Some(self.batches.left_ms + wait_ms).filter(|until| self.clock.now_ms < *until)
    }

    /// How many more proposals would only join those that wait. No thread need be woken for them: they leave together,
    /// at [`Node::wake_at`] at the latest.
    pub fn room_in_batch(&self) -> usize {
        if self.gathers_until().is_none() {
            return 0;
        }
        // One that is full already waits for the batch before it, however many join.
        self.batches.target().checked_sub(self.inbox.len() + 1).unwrap_or(usize::MAX)
    }

    /// Proposals that have left and are not committed: on the leader all, on another member those of its own callers.
    pub(crate) fn in_flight(&self) -> usize {
        let log = &self.raft.raft.raft_log;
        if self.is_leader() {
            (log.last_index() - log.committed) as usize
        } else {
            self.pending.len().saturating_sub(self.inbox.len())
        }
    }
}
