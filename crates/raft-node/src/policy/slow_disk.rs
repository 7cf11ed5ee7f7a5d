//! How a member reacts to its own slow disk. A leader transfers its leadership only if the others
//! are faster: if all disks are slow, another leader would be no better.
//!
//! etcd's leader sends no heartbeats during a sync, and its followers do not time out during
//! theirs. Here heartbeats never wait for a disk, so the leader compares: the age of its own write
//! with the time that a majority takes to commit. It hands over by a transfer, which costs no
//! election timeout. Rejected: falling silent after an election timeout replaces each leader in
//! turn when all disks are slow.

use etch_mutant::mutant;

use crate::tuning::SPLIT_VOTE_PAUSE_WRITES;

/// The latency of this member's WAL writes and, on a leader, that of commits.
#[derive(Debug, Default)]
pub struct SlowDisk {
    election_ms: u64,
    request_timeout_ms: u64,
    is_writing: bool,
    /// When the oldest write in flight began, or else when the last one ended.
    write_since_ms: u64,
    last_write_ms: u64,
    /// The uncommitted entry that is being timed, and when it was appended.
    sample: Option<(u64, u64)>,
    last_commit_ms: u64,
    /// Since when a leader has taken no proposals because its B+tree is behind.
    tree_behind_since_ms: Option<u64>,
    /// No further transfer is tried before this time.
    next_transfer_ms: u64,
    /// The last term in which this member has split the vote with a better candidate.
    yielded_term: Option<u64>,
}

/// Whether a leader's WAL or B+tree lags. Both fields are false on other members.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lag {
    /// The followers have committed entries that are not yet durable in the leader's WAL.
    pub log: bool,
    /// The leader accepts no proposals, because too many changes wait for its B+tree.
    pub tree: bool,
}

impl SlowDisk {
    pub fn new(election_ms: u64, request_timeout_ms: u64) -> Self {
        Self { election_ms, request_timeout_ms, ..Self::default() }
    }

    /// Starts timing a write that was just passed to the WAL, unless an earlier write is still in
    /// flight.
    pub fn write_queued(&mut self, now_ms: u64) {
        if !self.is_writing {
            (self.is_writing, self.write_since_ms) = (true, now_ms);
        }
    }

    /// Records that a WAL write is durable. If `has_next` is true, starts timing the next write.
    pub fn write_ended(&mut self, now_ms: u64, has_next: bool) {
        self.last_write_ms = now_ms - self.write_since_ms;
        (self.is_writing, self.write_since_ms) = (has_next, now_ms);
    }

    /// Measures a leader's commit latency, on one entry at a time.
    pub fn sample_commits(&mut self, now_ms: u64, last_index: u64, committed: u64) {
        if let Some((_, appended_ms)) = self.sample.take_if(|(index, _)| *index <= committed) {
            self.last_commit_ms = now_ms - appended_ms;
        }
        if last_index > committed {
            self.sample.get_or_insert((last_index, now_ms));
        }
    }

    pub fn stopped_leading(&mut self) {
        (self.sample, self.last_commit_ms) = (None, 0);
    }

    fn write_age_ms(&self, now_ms: u64) -> u64 {
        if self.is_writing { now_ms - self.write_since_ms } else { 0 }
    }

    /// Whether a write has taken longer than the request timeout. The member then sends nothing, as if it had crashed.
    pub fn hangs(&self, now_ms: u64) -> bool {
        mutant!(HungLeader, return false);
        self.write_age_ms(now_ms) > self.request_timeout_ms
    }

    /// Whether the election timer of a member without a leader is paused. A vote counts only when
    /// it is durable, so the timer must not run during this member's WAL write. The timer then
    /// stays paused for the same duration again, to let the other members write their votes.
    pub fn pauses_election(&self, now_ms: u64, term: u64) -> bool {
        // A write that exceeded the request timeout was a hang, and does not predict other writes.
        let is_typical = self.last_write_ms <= self.request_timeout_ms;
        let writes = if self.yielded_term == Some(term) { SPLIT_VOTE_PAUSE_WRITES } else { 1 };
        self.is_writing || is_typical && now_ms < self.write_since_ms + writes * self.last_write_ms
    }

    /// Records that this member has split the vote in `term` with a better candidate. This member's
    /// election timer then pauses longer, so that the other candidate wins the next term. If a WAL
    /// write takes longer than the spread of the election timeouts, randomness alone would split
    /// the vote many times.
    pub fn yield_election(&mut self, term: u64) {
        self.yielded_term = Some(term);
    }

    /// Whether a leader should transfer its leadership. To be called in every turn, since it times `lag.tree`.
    pub fn wants_transfer(&mut self, now_ms: u64, lag: Lag) -> bool {
        let since_ms = &mut self.tree_behind_since_ms;
        *since_ms = lag.tree.then(|| since_ms.unwrap_or(now_ms));
        // After a request timeout, the proposals that waited for the B+tree have timed out.
        let tree_stalls = since_ms.is_some_and(|since| since + self.request_timeout_ms <= now_ms);
        now_ms >= self.next_transfer_ms && (tree_stalls || lag.log && self.is_slowest(now_ms))
    }

    pub fn transfer_began(&mut self, now_ms: u64) {
        self.next_transfer_ms = now_ms + self.request_timeout_ms;
    }

    /// Whether the running write takes much longer than the others need to commit.
    fn is_slowest(&self, now_ms: u64) -> bool {
        mutant!(HungLeader, return false);
        let running_ms = self.sample.map_or(0, |(_, appended_ms)| now_ms - appended_ms);
        // A write may wait for the previous one, so with equal disks it takes up to twice as long as a commit.
        self.write_age_ms(now_ms) > self.election_ms + 2 * self.last_commit_ms.max(running_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: Lag = Lag { log: true, tree: false };
    const TREE: Lag = Lag { log: false, tree: true };

    /// Returns a policy with one WAL write in flight since time 0.
    fn writing() -> SlowDisk {
        let mut disk = SlowDisk::new(1000, 7000);
        disk.write_queued(0);
        disk
    }

    #[test]
    fn a_disk_hangs_when_its_oldest_write_outlasts_the_request_timeout() {
        let mut disk = writing();
        disk.write_queued(5000);
        assert_eq!([7000, 7001].map(|now| disk.hangs(now)), [false, true]);
        disk.write_ended(8000, true);
        assert_eq!([15_000, 15_001].map(|now| disk.hangs(now)), [false, true]);
        disk.write_ended(16_000, false);
        assert!(!disk.hangs(60_000));
    }

    #[test]
    fn the_election_timer_pauses_for_a_write_and_as_long_again_unless_it_hung() {
        let mut disk = writing();
        assert!(disk.pauses_election(1400, 2));
        disk.write_ended(1500, false);
        assert_eq!([2999, 3000].map(|now| disk.pauses_election(now, 2)), [true, false]);
        let mut hung = writing();
        hung.write_ended(7001, false);
        assert!(!hung.pauses_election(7001, 2));
    }

    #[test]
    fn a_candidate_that_yields_pauses_longer_in_that_term() {
        let mut disk = writing();
        disk.write_ended(1500, false);
        disk.yield_election(2);
        assert_eq!([7499, 7500].map(|now| disk.pauses_election(now, 2)), [true, false]);
        assert!(!disk.pauses_election(3000, 3));
    }

    #[test]
    fn a_leader_transfers_only_if_the_others_commit_much_faster_than_it_writes() {
        for (commit_ms, threshold_ms) in [(10, 1020), (900, 2800)] {
            let mut disk = writing();
            disk.sample_commits(0, 1, 0);
            disk.sample_commits(commit_ms, 1, 1);
            assert!(!disk.wants_transfer(threshold_ms, LOG));
            assert!(!disk.wants_transfer(threshold_ms + 1, Lag::default()));
            assert!(disk.wants_transfer(threshold_ms + 1, LOG));
        }
    }

    #[test]
    fn a_b_tree_that_stays_behind_causes_one_transfer_in_each_request_timeout() {
        let mut disk = SlowDisk::new(1000, 7000);
        assert!(!disk.wants_transfer(0, TREE));
        assert!(!disk.wants_transfer(1000, Lag::default()));
        assert_eq!(
            [2000, 8999, 9000].map(|now| disk.wants_transfer(now, TREE)),
            [false, false, true]
        );
        disk.transfer_began(9000);
        assert_eq!([15_999, 16_000].map(|now| disk.wants_transfer(now, TREE)), [false, true]);
    }
}
