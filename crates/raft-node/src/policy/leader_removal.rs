//! Decides when a removed leader responds to the removal request. The operator may shut it down as
//! soon as it has answered, and members that do not know of the commit would need its vote. So it
//! waits until a majority of the remaining voters knows.

/// The voters that know that the removal is committed.
#[derive(Debug)]
pub struct LeaderRemoval {
    informed: Vec<u64>,
    deadline_ms: u64,
}

impl LeaderRemoval {
    /// Starts a removed leader's wait for the other voters to learn of its removal. The wait ends
    /// at `deadline_ms` at the latest, because the other voters may be down.
    pub fn new(deadline_ms: u64) -> Self {
        Self { informed: Vec::new(), deadline_ms }
    }

    /// Records that `member` has answered the removed leader's last heartbeat, and so knows that
    /// the removal is committed. Only `voters` are counted.
    pub fn acknowledged(&mut self, member: u64, voters: &[u64]) {
        if voters.contains(&member) && !self.informed.contains(&member) {
            self.informed.push(member);
        }
    }

    pub fn may_answer(&self, now_ms: u64, voters: &[u64]) -> bool {
        self.informed.len() > voters.len() / 2 || now_ms >= self.deadline_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: &[u64] = &[1, 2, 3, 4];

    #[test]
    fn the_answer_waits_for_a_majority_of_distinct_voters() {
        let mut removal = LeaderRemoval::new(1000);
        [1, 1, 9, 2].into_iter().for_each(|member| removal.acknowledged(member, VOTERS));
        assert!(!removal.may_answer(0, VOTERS));
        removal.acknowledged(4, VOTERS);
        assert!(removal.may_answer(0, VOTERS));
    }

    #[test]
    fn the_answer_does_not_wait_beyond_the_deadline() {
        let removal = LeaderRemoval::new(1000);
        assert_eq!([999, 1000].map(|now| removal.may_answer(now, VOTERS)), [false, true]);
    }
}
