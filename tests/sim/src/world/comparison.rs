//! Drives the server's comparison of state digests (`etch_raft_node::comparison`) with simulator events.
//! Any difference is a violation, unless a test has forged a member's data.

use etch_raft_node::comparison::{Method, Round, Verdict, digests_to_compare, respond};
use etch_state::digest::Digest;

use super::member::Process;
use super::{Event, World};
use crate::params::SECOND;

impl Process {
    fn has_digest(&self) -> bool {
        !self.committer.backend.is_damaged()
    }
}

impl World {
    /// Checks that this member's state digests, from the raft index `from` on, equal those of the first member that
    /// reached each index. This must hold whether a member has applied the entry or loaded its state from a file.
    pub(super) fn check_digests(&mut self, member: usize, from: u64) {
        let m = &self.members[member];
        let Some(process) = m.process.as_ref().filter(|p| p.has_digest()) else { return };
        let era = &mut self.eras[m.era];
        let digests = process.node.state().digests();
        let ours = (from.max(1)..=digests.latest().index).filter_map(|index| digests.at(index));
        let with_first = |ours: Digest| (ours, *era.digests.entry(ours.index).or_insert(ours));
        if let Some((ours, first)) = ours.map(with_first).find(|(ours, first)| ours != first)
            && !era.is_forged
        {
            self.violation(format!(
                "member {member} has {ours:?}, and the first one had {first:?}"
            ));
        }
    }

    pub(super) fn plan_comparison(&mut self, member: usize) {
        self.after(SECOND, Event::Compare { member, epoch: self.members[member].epoch });
    }

    /// Runs one round of comparing this member's state digests with those of the voters.
    pub(super) fn compare(&mut self, member: usize) {
        self.plan_comparison(member);
        let Some(round) = self.ask_voters(member) else { return };
        let m = &mut self.members[member];
        let Some(process) = &mut m.process else { return };
        process.judge.take(Method::Digest, &round);
        if round.verdict() == Verdict::Confirmed {
            self.stats.count("digests confirmed");
        }
        if let Some(why) = process.judge.difference().filter(|_| !self.eras[m.era].is_forged) {
            return self.violation(format!("member {member} has a false alarm: {why}"));
        }
        if let Some(copied) = process.judge.verified_copy(&round) {
            self.stats.count("copies compared");
            if process.origin.clear(copied).is_err() {
                self.storage_failed(member);
            }
        }
    }

    fn ask_voters(&self, member: usize) -> Option<Round> {
        let us = self.members[member].process.as_ref().filter(|p| p.has_digest())?;
        let digests = digests_to_compare(us.node.state().digests());
        let (voters, _) = us.node.state().members().voters_and_learners();
        let ask = |id: &u64| {
            let other = self.peer(member, *id).filter(|other| *other != member)?;
            let m = &self.members[other];
            let answers = m.paused_until <= self.now
                && self.reaches(member, other)
                && self.reaches(other, member);
            let them = m.process.as_ref().filter(|p| answers && p.has_digest())?;
            Some((*id, respond(&digests, them.node.state().digests(), &them.origin)))
        };
        let answers = voters.iter().filter_map(ask).collect();
        Some(Round { us: us.id, voters, copied: us.origin.get(), answers })
    }
}
