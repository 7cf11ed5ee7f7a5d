//! Drives the server's corruption checks (`etch_raft_node::corruption`) with simulator events. No
//! simulated fault changes a member's keys, so each alarm is a violation.

use std::collections::VecDeque;

use etch_raft_node::corruption::{self, CompactionCheck, MemberHash, PeerHash, Witnesses};
use etch_state::mvcc::HashKv;

use super::member::{Caller, Command, Process};
use super::network::Endpoint;
use super::{Event, World};
use crate::params::MS;

/// The checks of one process. It runs one at a time.
#[derive(Default)]
pub struct Checks {
    /// The newest compaction whose hash all members had.
    checked: i64,
    round: Option<Round>,
}

/// One corruption check in progress: this member's `HashKV` result, and the hashes of the other members, which are
/// requested one after the other.
struct Round {
    purpose: Purpose,
    ours: HashKv,
    unasked: Vec<u64>,
    answers: Vec<MemberHash>,
}

enum Purpose {
    Start,
    Periodic,
    /// Compares a compaction hash. Holds the older hashes to try if a member lacks the current
    /// hash.
    Compaction(VecDeque<HashKv>),
}

impl Process {
    fn hash(&self, revision: i64) -> Option<HashKv> {
        self.node.state().store().hash_kv(revision).ok()
    }

    fn begin_round(&mut self, purpose: Purpose, ours: Option<HashKv>) {
        let members = self.node.state().members();
        let unasked: Vec<u64> = members.iter().map(|m| m.id).filter(|id| *id != self.id).collect();
        let ours = ours.filter(|_| !unasked.is_empty());
        self.checks.round = ours.map(|ours| Round { purpose, ours, unasked, answers: Vec::new() });
    }

    fn begin_compaction_round(&mut self, mut hashes: VecDeque<HashKv>) {
        let ours = hashes.pop_front();
        self.begin_round(Purpose::Compaction(hashes), ours);
    }
}

impl World {
    /// Starts the initial corruption check, if the checks are enabled. Hashes the store that the process has recovered
    /// from disk, before the process applies any entry.
    pub(super) fn check_at_start(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        if self.params.check_every.is_some() {
            process.begin_round(Purpose::Start, process.hash(0));
            self.plan_check(member);
        }
    }

    fn plan_check(&mut self, member: usize) {
        let m = &self.members[member];
        let (Some(process), Some(every)) = (&m.process, self.params.check_every) else { return };
        // A large database takes long to hash: writes and compactions come between two answers.
        let step = self.check_rng.pick(&[self.params.delays.peer, 50 * MS]);
        let delay = self.check_rng.delay(if process.checks.round.is_some() { step } else { every });
        self.after(delay, Event::Check { member, epoch: m.epoch });
    }

    /// Runs the next step of a member's corruption check: starts a check, asks one more member for its hash, or
    /// evaluates the hashes.
    pub(super) fn check(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        let Some(round) = &mut process.checks.round else { return self.begin_check(member) };
        let revision = round.ours.hash_revision;
        match (round.unasked.pop(), &round.purpose) {
            (Some(id), _) => {
                let answer = (id, self.peer_hash(member, id, revision));
                let process = self.members[member].process.as_mut();
                if let Some(round) = process.and_then(|process| process.checks.round.as_mut()) {
                    round.answers.push(answer);
                }
                self.plan_check(member);
            }
            (None, Purpose::Periodic) if !process.view.is_sole_leader() => {
                self.tell(member, Command::Read(Caller::Check));
            }
            (None, _) => self.end_check(member, true),
        }
    }

    fn begin_check(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        if process.view.leader() == process.id && process.node.state().members().len() > 1 {
            if self.check_rng.chance(500) {
                process.begin_round(Purpose::Periodic, process.hash(0));
            } else {
                let hashes =
                    corruption::unchecked(process.node.state().store(), process.checks.checked);
                process.begin_compaction_round(hashes.into());
            }
        }
        self.plan_check(member);
    }

    fn peer_hash(&self, member: usize, id: u64, revision: i64) -> Option<PeerHash> {
        let other = self.peer(member, id)?;
        let m = &self.members[other];
        let us = Endpoint::Member(member);
        let them = Endpoint::Member(other);
        if m.paused_until > self.now
            || self.network.is_cut(us, them)
            || self.network.is_cut(them, us)
        {
            return None;
        }
        let HashKv { hash, compact_revision, current_revision, .. } =
            m.process.as_ref()?.hash(revision)?;
        Some(PeerHash { hash, compact_revision, current_revision })
    }

    /// Evaluates the hashes of a corruption check. A periodic check is discarded unless its
    /// linearizable read succeeded.
    pub(super) fn end_check(&mut self, member: usize, is_confirmed: bool) {
        let Some(process) = &mut self.members[member].process else { return };
        let Some(Round { purpose, ours, answers, .. }) = process.checks.round.take() else {
            return;
        };
        let (voters, _) = process.node.state().members().voters_and_learners();
        let witnesses = Witnesses { us: process.id, voters, copies: Vec::new() };
        let mut corrupt = Vec::new();
        let name = match purpose {
            Purpose::Start => {
                corrupt = corruption::differing(&ours, &answers);
                "corruption checks: at a start"
            }
            Purpose::Periodic => {
                let Some(after) = process.hash(0).filter(|_| is_confirmed) else {
                    return self.plan_check(member);
                };
                corrupt.extend(corruption::corrupt_members(&witnesses, &ours, &after, &answers));
                "corruption checks: periodic"
            }
            Purpose::Compaction(older) => {
                match corruption::compare(&witnesses, &ours, &answers) {
                    CompactionCheck::Equal => process.checks.checked = ours.hash_revision,
                    CompactionCheck::Incomplete => process.begin_compaction_round(older),
                    CompactionCheck::Corrupt(members) => corrupt = members,
                }
                "corruption checks: compactions"
            }
        };
        self.stats.count(name);
        if !corrupt.is_empty() {
            self.violation(format!(
                "{name}: member {member} finds that {corrupt:?} differ: {ours:?}, {answers:?}"
            ));
        }
        self.plan_check(member);
    }
}
