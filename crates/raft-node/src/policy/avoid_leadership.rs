//! When a leader hands its leadership over because it runs with `--avoid-leadership`, or because it
//! is *unreachable*: no other voter has a stream open to it. Raft works over the connections that an
//! unreachable leader opens itself, but the followers cannot forward lease renewals to that leader.
//!
//! The leader chooses only a voter to which it has a stream open. If the successor becomes
//! unreachable too, its hold applies (see below). So the successor hands over only if it has
//! the flag, to a voter without the flag, and the leadership settles after at most two transfers.
//!
//! A transfer holds up all writes, so the leader waits for a voter that is *ready*: for a whole
//! election timeout, the voter has responded and has acknowledged new entries promptly. During that
//! time the previous leader sees that its own transfer has finished, and the longer lease extension
//! of a fast election ends.
//!
//! The leader cannot see every reason for which a voter gives the leadership away again, such as a
//! stop or a damaged database. A backoff for each voter keeps the leadership from bouncing then.
//! Such a voter marks its transfer as unasked. A transfer without the mark comes from `MoveLeader`,
//! so an unreachable member ends its backoff for that voter, and returns the leadership in time.
//!
//! The member campaigns like any other. The member may be the only survivor with the whole log, so
//! a delayed campaign would prolong an outage. Peers learn the setting from the header
//! `X-Etch-Avoids-Leadership`, which etcd ignores. Rejected: election priorities would change raft,
//! and etcd would drop a new field of the member table.
//!
//! # The hold
//!
//! Every member can seem unreachable in turn, for example behind proxies that end all streams
//! regularly. Each new leader restarts the leases, so endless handovers would keep abandoned leases
//! alive. An unreachable leader therefore marks its `MsgTimeoutNow`, and the successor's term begins
//! with a *hold*, during which the successor does not hand over for being unreachable. The hold lasts
//! for [`HANDOVER_HOLD_MIN_MS`], and until every lease from before the term could have expired.
//!
//! Only the mark begins a hold. etcd never hands over for this reason.

use std::collections::BTreeMap;

use crate::tuning::{
    HANDOVER_BACKOFF_MAX_MS, HANDOVER_BACKOFF_RESET_MS, HANDOVER_HOLD_MIN_MS,
    HANDOVER_RETURN_BACKOFF_MS,
};

/// Decides when an unwilling leader may hand over, and to which voters.
#[derive(Debug, Default)]
pub struct AvoidLeadership {
    election_ms: u64,
    request_timeout_ms: u64,
    /// The members that have responded since this member began to lead.
    followers: BTreeMap<u64, Follower>,
    backoffs: BTreeMap<u64, Backoff>,
    /// The last term for which an unreachable leader has handed its leadership to this member.
    held_term: Option<u64>,
}

/// A voter that would be a better leader than this member.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub id: u64,
    /// The highest index that the voter has acknowledged.
    pub matched: u64,
    /// The time at which the connection to the voter was established.
    pub connected_ms: u64,
}

#[derive(Debug, Default)]
struct Follower {
    responded_ms: u64,
    /// Since when the follower has been neither silent nor slow.
    steady_since_ms: u64,
    /// The index whose acknowledgement is being timed, and when the timing began.
    sample: Option<(u64, u64)>,
    /// The last index that was timed.
    sampled_index: u64,
    /// Whether the last acknowledgement was late. A time without writes does not clear this field.
    is_slow: bool,
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    began_ms: u64,
    duration_ms: u64,
}

impl AvoidLeadership {
    pub fn new(election_ms: u64, request_timeout_ms: u64) -> Self {
        Self { election_ms, request_timeout_ms, ..Self::default() }
    }

    /// The longest silence, and the longest time for an acknowledgement, of a ready voter. Raft
    /// aborts a transfer after an election timeout, and the voter may need two WAL writes.
    fn delay_max_ms(&self) -> u64 {
        self.election_ms / 2
    }

    /// Records that `member` has responded to a heartbeat of this leader.
    pub fn responded(&mut self, now_ms: u64, member: u64) {
        let delay_max_ms = self.delay_max_ms();
        let new = || Follower { steady_since_ms: now_ms, ..Follower::default() };
        let follower = self.followers.entry(member).or_insert_with(new);
        if now_ms > follower.responded_ms + delay_max_ms {
            // The length of an outage says nothing about the follower's disk.
            (follower.steady_since_ms, follower.sample) = (now_ms, None);
            follower.sampled_index = 0;
        }
        follower.responded_ms = now_ms;
    }

    pub fn stopped_leading(&mut self) {
        self.followers.clear();
    }

    /// Whether `voter` is ready to lead. To be called at every tick, since it times the voter's
    /// acknowledgements. `last_index` is the end of the leader's log.
    pub fn poll_ready(&mut self, now_ms: u64, voter: Candidate, last_index: u64) -> bool {
        // A new connection usually means a restart, which ends the reason for the backoff.
        self.backoffs.retain(|id, old| *id != voter.id || voter.connected_ms <= old.began_ms);
        let delay_max_ms = self.delay_max_ms();
        let Some(follower) = self.followers.get_mut(&voter.id) else { return false };
        if now_ms > follower.responded_ms + delay_max_ms {
            return false;
        }
        if let Some((index, began_ms)) = follower.sample {
            let is_late = now_ms > began_ms + delay_max_ms;
            follower.is_slow |= is_late;
            if voter.matched >= index {
                (follower.is_slow, follower.sample) = (is_late, None);
            }
        }
        if follower.sample.is_none() && last_index > follower.sampled_index {
            (follower.sample, follower.sampled_index) = (Some((last_index, now_ms)), last_index);
        }
        if follower.is_slow {
            follower.steady_since_ms = now_ms;
        }
        now_ms >= follower.steady_since_ms.max(voter.connected_ms) + self.election_ms
            && self.backoffs.get(&voter.id).is_none_or(|backoff| now_ms >= backoff.end_ms())
    }

    /// Records a transfer to `member`. If the transfer fails or the leadership comes back, each
    /// further transfer to that member waits twice as long.
    pub fn transfer_began(&mut self, now_ms: u64, member: u64) {
        self.back_off(now_ms, member, 2, self.request_timeout_ms);
    }

    /// Records that the leader `member` hands its leadership to this member.
    pub fn transfer_received(&mut self, now_ms: u64, member: u64) {
        self.back_off(now_ms, member, 1, HANDOVER_RETURN_BACKOFF_MS);
    }

    /// Forgets the transfers to `member`.
    pub fn end_backoff(&mut self, member: u64) {
        self.backoffs.remove(&member);
    }

    /// Records that an unreachable leader hands its leadership to this member for `term`.
    pub fn begin_hold(&mut self, term: u64) {
        self.held_term = Some(term);
    }

    /// Whether this leader's `term` has begun with a hold that still lasts. `last_expiry_ms` returns
    /// the latest deadline of the leases from before the term.
    pub fn is_held(
        &self,
        now_ms: u64,
        term: u64,
        led_since_ms: u64,
        last_expiry_ms: impl FnOnce() -> u64,
    ) -> bool {
        // An expired lease is gone only when its revocation is committed.
        let leases_gone_ms = || last_expiry_ms().saturating_add(self.request_timeout_ms);
        self.held_term == Some(term)
            && now_ms < leases_gone_ms().max(led_since_ms + HANDOVER_HOLD_MIN_MS)
    }

    /// Starts a backoff that is `factor` times as long as the previous one, and at least `min_ms`.
    fn back_off(&mut self, now_ms: u64, member: u64, factor: u64, min_ms: u64) {
        self.backoffs.retain(|_, old| now_ms < old.end_ms() + HANDOVER_BACKOFF_RESET_MS);
        let previous_ms = self.backoffs.get(&member).map_or(0, |old| old.duration_ms);
        let duration_ms = (previous_ms * factor).min(HANDOVER_BACKOFF_MAX_MS).max(min_ms);
        self.backoffs.insert(member, Backoff { began_ms: now_ms, duration_ms });
    }
}

impl Backoff {
    fn end_ms(&self) -> u64 {
        self.began_ms + self.duration_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTER: Candidate = Candidate { id: 2, matched: 5, connected_ms: 0 };

    /// A leader whose log ends at `last_index`.
    struct Leader {
        policy: AvoidLeadership,
        now_ms: u64,
        last_index: u64,
    }

    impl Leader {
        fn new() -> Self {
            Self { policy: AvoidLeadership::new(1000, 7000), now_ms: 10_000, last_index: 5 }
        }

        /// Returns the time after which a responding voter is ready, unless that exceeds two hours.
        fn wait_for(&mut self, voter: Candidate) -> Option<u64> {
            let began_ms = self.now_ms;
            (0..7_200_000).step_by(100).find(|waited_ms| {
                self.now_ms = began_ms + waited_ms;
                self.policy.responded(self.now_ms, voter.id);
                self.policy.poll_ready(self.now_ms, voter, self.last_index)
            })
        }

        fn bounce(&mut self) {
            self.policy.transfer_began(self.now_ms, VOTER.id);
            self.policy.stopped_leading();
            self.policy.transfer_received(self.now_ms, VOTER.id);
        }
    }

    #[test]
    fn a_voter_is_ready_after_an_election_timeout_without_silence() {
        let mut leader = Leader::new();
        assert!(!leader.policy.poll_ready(leader.now_ms, VOTER, 5));
        assert_eq!(leader.wait_for(VOTER), Some(1000));
        leader.now_ms += 600;
        assert!(!leader.policy.poll_ready(leader.now_ms, VOTER, 5));
        assert_eq!(leader.wait_for(VOTER), Some(1000));
    }

    #[test]
    fn a_slow_voter_is_ready_only_after_a_prompt_acknowledgement() {
        let mut leader = Leader::new();
        assert_eq!(leader.wait_for(Candidate { matched: 4, ..VOTER }), None);
        assert_eq!(leader.wait_for(VOTER), None);
        leader.last_index = 6;
        assert_eq!(leader.wait_for(Candidate { matched: 6, ..VOTER }), Some(1000));
    }

    #[test]
    fn the_backoff_doubles_up_to_a_limit_and_is_reset_by_a_calm_time() {
        let mut leader = Leader::new();
        for seconds in [30, 60, 120, 240, 480, 960, 1920, 3600, 3600] {
            leader.bounce();
            assert_eq!(leader.wait_for(VOTER), Some(seconds * 1000));
        }
        leader.now_ms += HANDOVER_BACKOFF_RESET_MS;
        leader.policy.transfer_began(leader.now_ms, VOTER.id);
        assert_eq!(leader.wait_for(VOTER), Some(7000));
    }

    #[test]
    fn a_hold_lasts_for_its_minimum_and_beyond_the_old_leases_in_its_own_term_only() {
        let mut policy = Leader::new().policy;
        policy.begin_hold(3);
        for (last_expiry_ms, end_ms) in [(0, 50 + HANDOVER_HOLD_MIN_MS), (900_000, 907_000)] {
            let is_held = |now_ms, term| policy.is_held(now_ms, term, 50, || last_expiry_ms);
            assert!(is_held(end_ms - 1, 3));
            assert!(!is_held(end_ms, 3));
            assert!(!is_held(50, 4));
        }
    }

    #[test]
    fn the_backoff_delays_neither_another_voter_nor_a_restarted_voter() {
        let mut leader = Leader::new();
        leader.bounce();
        assert_eq!(leader.wait_for(Candidate { id: 3, ..VOTER }), Some(1000));
        assert_eq!(leader.wait_for(Candidate { connected_ms: leader.now_ms, ..VOTER }), Some(1000));
    }
}
