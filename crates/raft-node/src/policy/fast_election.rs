//! Fast election: when the leader's process has ended, the other voters campaign one after the
//! other, without waiting for the election timeout.
//!
//! The detection may be wrong: the old leader may be an etcd behind a firewall. Such a leader
//! renews leases without asking a majority until it steps down, up to two election timeouts after
//! it last heard from a majority. So the winner of a fast election extends leases for longer, and
//! only candidates that will do so get an early vote.

/// The schedule of this member's campaigns, and their consequence for leases.
#[derive(Debug)]
pub struct FastElection {
    heartbeat_ms: u64,
    election_ms: u64,
    schedule: Option<Schedule>,
    /// The term whose leader may be elected early.
    term: u64,
    /// The latest time at which the previous leader may still believe that it leads, and renew
    /// leases.
    old_leader_until_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Schedule {
    /// The time of this member's next campaign.
    due_ms: u64,
    /// The time between two campaigns of this member: one heartbeat interval per voter.
    period_ms: u64,
    /// The end of the fast election. Raft's own election timeout has passed by then.
    until_ms: u64,
    /// An election timeout after the leader was last heard. Raft by itself grants no vote earlier.
    leader_timeout_ms: u64,
}

/// A member's position in the order of campaigns.
#[derive(Clone, Copy, Debug)]
pub struct Rank {
    /// The number of voters that campaign before this member.
    pub before: u64,
    /// The number of voters, excluding the old leader.
    pub voters: u64,
}

impl FastElection {
    pub fn new(heartbeat_ms: u64, election_ms: u64) -> Self {
        let heartbeat_ms = heartbeat_ms.max(1);
        Self { heartbeat_ms, election_ms, schedule: None, term: 0, old_leader_until_ms: 0 }
    }

    /// Starts a fast election because the process of the leader of `term` has exited. The leader
    /// was last heard `silent_ticks` heartbeat intervals ago.
    pub fn start(&mut self, now_ms: u64, term: u64, rank: Rank, silent_ticks: u64) {
        let slot_ms = self.heartbeat_ms;
        self.term = term + 1;
        self.schedule = Some(Schedule {
            // The first voter waits a little, until the others have also noticed that the leader is
            // gone.
            due_ms: now_ms + slot_ms / 10 + slot_ms * rank.before,
            period_ms: slot_ms * rank.voters,
            until_ms: now_ms + 2 * self.election_ms,
            leader_timeout_ms: (now_ms + self.election_ms).saturating_sub(silent_ticks * slot_ms),
        });
    }

    /// Whether this member campaigns now. A leader or a later term ends the schedule.
    pub fn poll(&mut self, now_ms: u64, term: u64, has_leader: bool) -> bool {
        let is_decided = has_leader || term + 1 != self.term;
        self.schedule.take_if(|schedule| is_decided || now_ms >= schedule.until_ms);
        let Some(schedule) = self.schedule.as_mut().filter(|s| now_ms >= s.due_ms) else {
            return false;
        };
        schedule.due_ms = now_ms + schedule.period_ms;
        true
    }

    /// Returns when `poll` must be called next, or `None` if no fast election is running.
    pub fn due_ms(&self) -> Option<u64> {
        self.schedule.map(|schedule| schedule.due_ms.min(schedule.until_ms))
    }

    pub fn is_running(&self) -> bool {
        self.schedule.is_some()
    }

    /// Whether this member's vote requests for this term belong to a fast election.
    pub fn is_fast_term(&self, term: u64) -> bool {
        term == self.term
    }

    /// Whether candidates outside the fast election are still ignored, as if this member still heard its leader.
    pub fn withholds_votes(&self, now_ms: u64) -> bool {
        self.schedule.is_some_and(|schedule| now_ms < schedule.leader_timeout_ms)
    }

    /// Records that `term` has a leader, which means that a majority has stopped responding to the
    /// old leader.
    pub fn leader_elected(&mut self, now_ms: u64, term: u64) {
        if self.is_fast_term(term) {
            self.old_leader_until_ms = now_ms + 2 * self.election_ms;
        }
    }

    /// The time that a new leader adds to all leases: an election timeout as in etcd, and more after a fast election.
    pub fn lease_extension_ms(&self, now_ms: u64) -> u64 {
        self.old_leader_until_ms.saturating_sub(now_ms).max(self.election_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At time 5000 the leader of term 7 has ended, three ticks after it was last heard. Four voters remain.
    fn started(before: u64) -> FastElection {
        let mut policy = FastElection::new(100, 1000);
        policy.start(5000, 7, Rank { before, voters: 4 }, 3);
        policy
    }

    #[test]
    fn voters_campaign_in_separate_slots_for_two_election_timeouts() {
        let campaigns = |before| {
            let mut policy = started(before);
            (5000..9000).filter(|now| policy.poll(*now, 7, false)).collect::<Vec<_>>()
        };
        assert_eq!(campaigns(0), [5010, 5410, 5810, 6210, 6610]);
        assert_eq!(campaigns(3), [5310, 5710, 6110, 6510, 6910]);
    }

    #[test]
    fn a_leader_or_a_later_term_ends_the_campaigns() {
        for (term, has_leader) in [(7, true), (8, false)] {
            let mut policy = started(0);
            assert_eq!(policy.due_ms(), Some(5010));
            assert!(!policy.poll(5010, term, has_leader));
            assert_eq!(policy.due_ms(), None);
        }
    }

    #[test]
    fn other_candidates_get_no_vote_before_the_old_leader_has_timed_out() {
        assert_eq!([5699, 5700].map(|now| started(0).withholds_votes(now)), [true, false]);
    }

    #[test]
    fn only_the_winner_of_a_fast_election_extends_leases_for_longer() {
        let extension = |term, now_ms| {
            let mut policy = started(0);
            policy.leader_elected(5100, term);
            policy.lease_extension_ms(now_ms)
        };
        assert_eq!(
            [extension(8, 5200), extension(8, 6500), extension(9, 5200)],
            [1900, 1000, 1000]
        );
    }
}
