//! The simulated operator, who adds, promotes, removes and replaces members, and transfers
//! leadership. Membership changes run one at a time, and each step is retried until it is applied.

use etch_api::pb::raftpb::ConfChangeType;
use etch_raft_node::Initiator;
use etch_state::members::{Member as Row, Members};

use super::member::{Caller, Command, Role};
use super::{Event, World};
use crate::params::{Kind, MS, SECOND};
use crate::rng::Rng;

/// A membership change in progress.
#[derive(Clone, Debug)]
pub struct Job {
    /// The member to remove.
    pub remove: Option<usize>,
    /// The member to add.
    pub add: Option<usize>,
    /// Whether the new member joins as a learner.
    pub as_learner: bool,
    /// Whether one of the remaining members has applied the removal.
    pub is_removal_applied: bool,
    /// Whether the member to remove was the leader at some time during the change.
    pub has_led: bool,
}

/// The mean interval between checks of a membership change.
const PAUSE: u64 = 300 * MS;
/// The largest cluster.
const MEMBERS_MAX: usize = 6;

impl World {
    /// Begins a membership change or a leadership transfer, and returns whether it began. Requires a leader, no other
    /// change in progress, and a suitable cluster size.
    pub(super) fn change_members(&mut self, kind: Kind, rng: &mut Rng) -> bool {
        let live = self.live();
        let Some(leader) = self.leader().filter(|_| self.job.is_none()) else { return false };
        if kind == Kind::HandOver {
            let to = self.members[rng.pick(&live)].row.id;
            self.tell(leader, Command::TransferLeader(to, Initiator::Client, Box::new(drop)));
            return true;
        }
        let remove = (kind != Kind::AddMember)
            .then(|| if rng.chance(400) { leader } else { rng.pick(&live) });
        let enough = if remove.is_some() { live.len() > 1 } else { true };
        if !enough || kind == Kind::AddMember && live.len() >= MEMBERS_MAX {
            return false;
        }
        let add = (kind != Kind::RemoveMember).then(|| {
            let number = remove.unwrap_or(self.members.len());
            // Where a member is replaced, its successor has the same address.
            let url = match remove {
                Some(old) => self.members[old].row.peer_urls[0].clone(),
                None => format!("http://10.0.0.{number}:2380"),
            };
            let name = format!("m{}", self.members.len());
            // A member ID is derived from the URL and the time in seconds, so a replacement within
            // the same second would reuse the old ID.
            let row = |second| Row::new(&name, std::slice::from_ref(&url), "world", Some(second));
            let is_free = |row: &Row| self.members.iter().all(|m| m.row.id >> 16 != row.id >> 16);
            let row = (self.now / SECOND..).map(row).find(is_free).expect("there are more seconds");
            self.push_member(row, Role::Coming)
        });
        if remove == Some(leader) {
            self.stats.count("leaders to be removed");
        }
        self.job = Some(Job {
            remove,
            add,
            as_learner: rng.chance(700),
            is_removal_applied: false,
            has_led: remove == Some(leader),
        });
        self.after(0, Event::Operate);
        true
    }

    /// Takes the next step of the current membership change.
    pub(super) fn operate(&mut self) {
        let Some(job) = self.job.clone() else { return };
        let pause = PAUSE / 2 + self.rng.below(PAUSE);
        self.after(pause, Event::Operate);
        if let Some(member) = job.remove {
            return self.remove_member(member, job.has_led && !job.is_removal_applied);
        }
        match job.add {
            Some(member) => self.add_member(member, job.as_learner),
            None => self.job = None,
        }
    }

    /// Whether the membership known to any running member satisfies `says`.
    fn is_known(&self, says: impl Fn(&Members) -> bool) -> bool {
        let mut tables = self.members.iter().filter_map(|m| m.process.as_ref());
        tables.any(|process| says(&process.node.state().members()))
    }

    fn propose_change(&mut self, kind: ConfChangeType, row: &Row, is_promote: bool) {
        let Some(leader) = self.leader() else { return };
        let context = row.change_context(is_promote);
        self.tell(leader, Command::ProposeChange(kind, row.id, context, Caller::Keeper));
    }

    /// Handles `member` applying the removal of `id`. If only one voter remains, stops the removed
    /// member at once, and sometimes crashes the survivor at this critical moment.
    pub(super) fn removal_applied(&mut self, member: usize, id: u64) {
        let Some(Job { remove: Some(removed), is_removal_applied, .. }) = &mut self.job else {
            return;
        };
        let removed = *removed;
        if removed == member || self.members[removed].row.id != id {
            return;
        }
        *is_removal_applied = true;
        if self.live().iter().all(|live| [member, removed].contains(live)) {
            self.stats.count("clusters shrunk to one voter");
            self.after(0, Event::Retire { member: removed });
            if !self.healed && self.rng.chance(500) {
                let delay = self.rng.below(self.params.delays.sync);
                self.after(delay, Event::Kill { member, epoch: self.members[member].epoch });
            }
        }
    }

    /// Sometimes stalls the leader's apply thread before a membership change, so that the followers
    /// apply the change first.
    fn delay_leader(&mut self) {
        let Some(leader) = self.leader().filter(|_| !self.healed) else { return };
        if self.members[leader].apply_stalls_until + SECOND < self.now && self.rng.chance(500) {
            self.stats.count("changes behind a long job");
            self.members[leader].apply_stalls_until = self.now + self.rng.between(200, 2000) * MS;
            // Propose an entry for the apply thread to stall on.
            self.publish(leader);
        }
    }

    fn remove_member(&mut self, member: usize, may_be_unknown: bool) {
        let row = self.members[member].row.clone();
        if self.members[member].role != Role::Gone {
            if !self.is_known(|table| table.is_removed(row.id)) {
                self.delay_leader();
                return self.propose_change(ConfChangeType::ConfChangeRemoveNode, &row, false);
            }
            self.note(|| format!("member {member} is removed"));
            self.members[member].role = Role::Gone;
            // The removed member may keep running for a while, unaware of its removal.
            let delay = self.rng.below(3 * SECOND);
            self.after(delay, Event::Retire { member });
        }
        if let ([last], true) = (&self.live()[..], may_be_unknown) {
            // Of two voters, a removed leader can be gone before the other learns of the commit. As in etcd, only the
            // operator can help then.
            if self.members[member].process.is_some() {
                return;
            }
            self.stats.count("new clusters forced");
            self.members[*last].is_forced = true;
            self.kill(*last);
        }
        if let Some(job) = &mut self.job {
            job.remove = None;
        }
    }

    fn add_member(&mut self, member: usize, as_learner: bool) {
        let row = self.members[member].row.clone();
        if !self.is_known(|table| table.get(row.id).is_some()) {
            // The new member publishes its own name when it starts.
            let unnamed = Row { name: String::new(), is_learner: as_learner, ..row };
            let kind = if as_learner {
                ConfChangeType::ConfChangeAddLearnerNode
            } else {
                ConfChangeType::ConfChangeAddNode
            };
            return self.propose_change(kind, &unnamed, false);
        }
        if self.members[member].role == Role::Coming {
            self.members[member].role = Role::Member;
            return self.plan_start(member);
        }
        if self.is_known(|table| table.get(row.id).is_some_and(|m| !m.is_learner)) {
            self.note(|| format!("member {member} has a vote"));
            self.job = None;
        } else if let Some(leader) = self.leader() {
            self.tell(leader, Command::CheckLearner(row.id, Caller::Promote(member)));
        }
    }

    /// Proposes the promotion of a learner that has caught up.
    pub(super) fn promote(&mut self, member: usize) {
        let row = self.members[member].row.clone();
        self.delay_leader();
        self.propose_change(ConfChangeType::ConfChangeAddNode, &row, true);
    }

    /// Marks a member as removed and ends its process, without scheduling a restart.
    pub(super) fn retire(&mut self, member: usize) {
        self.members[member].role = Role::Gone;
        self.end_process(member);
    }

    /// Returns the indexes of the cluster's current members, running or not.
    pub(super) fn live(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|m| self.members[*m].role == Role::Member).collect()
    }

    /// Returns the member with the highest term among those that consider themselves leader.
    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |member: &usize| {
            let m = &self.members[*member];
            let view = m.process.as_ref().filter(|p| p.serving)?.node.view();
            (m.role == Role::Member && view.leader() == m.row.id).then(|| view.term())
        };
        let all = (0..self.members.len()).filter_map(|m| Some((leads(&m)?, m)));
        all.max().map(|(_, member)| member)
    }
}
