//! The cluster's operator, who changes its members: adds one that begins empty, promotes it, removes one, gives one a new
//! id and an empty disk, hands leadership over. One thing at a time, and each step again until the cluster shows that
//! it is done. Not here: when that happens (`nemesis`).

use etch_api::pb::raftpb::ConfChangeType;
use etch_state::members::{Member as Row, Members};

use super::member::{Caller, Command, Role};
use super::{Event, World};
use crate::params::{Kind, MS, SECOND};
use crate::rng::Rng;

/// What is being done.
#[derive(Clone, Debug)]
pub struct Job {
    /// The member that has to go.
    pub remove: Option<usize>,
    /// The one that has to come.
    pub add: Option<usize>,
    /// It has no vote at first.
    pub as_learner: bool,
    /// A member that stays has applied the removal.
    pub is_removal_applied: bool,
    /// The member that has to go has led meanwhile.
    pub has_led: bool,
}

/// Between two looks, on average.
const PAUSE: u64 = 300 * MS;
/// The largest cluster.
const MEMBERS_MAX: usize = 6;

impl World {
    /// Begins a change, if it may be made now.
    pub(super) fn change_members(&mut self, kind: Kind, rng: &mut Rng) -> bool {
        let live = self.live();
        let Some(leader) = self.leader().filter(|_| self.job.is_none()) else { return false };
        if kind == Kind::HandOver {
            let to = self.members[rng.pick(&live)].row.id;
            self.tell(leader, Command::TransferLeader(to, Box::new(drop)));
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
            // Ids are made of the address and the second: a successor in the same one would have its predecessor's.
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

    /// The next step towards what was asked for.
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

    /// Whether some member's table says so.
    fn is_known(&self, says: impl Fn(&Members) -> bool) -> bool {
        let mut tables = self.members.iter().filter_map(|m| m.process.as_ref());
        tables.any(|process| says(&process.node.state().members()))
    }

    fn propose_change(&mut self, kind: ConfChangeType, row: &Row, is_promote: bool) {
        let Some(leader) = self.leader() else { return };
        let context = row.change_context(is_promote);
        self.tell(leader, Command::ProposeChange(kind, row.id, context, Caller::Keeper));
    }

    /// A member has applied the removal of `id`. If it is left alone, the operator shuts the other one down at once, and
    /// the worst moment for a crash has come.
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

    /// At times the leader begins a long job just before a change, so that the others apply that first.
    fn delay_leader(&mut self) {
        let Some(leader) = self.leader().filter(|_| !self.healed) else { return };
        if self.members[leader].apply_stalls_until + SECOND < self.now && self.rng.chance(500) {
            self.stats.count("changes behind a long job");
            self.members[leader].apply_stalls_until = self.now + self.rng.between(200, 2000) * MS;
            // An entry for that job.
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
            // It may be on for a while without knowing.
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
            // It makes its name known by itself.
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

    /// The leader says that a learner has caught up.
    pub(super) fn promote(&mut self, member: usize) {
        let row = self.members[member].row.clone();
        self.delay_leader();
        self.propose_change(ConfChangeType::ConfChangeAddNode, &row, true);
    }

    /// A removed member's process ends for good.
    pub(super) fn retire(&mut self, member: usize) {
        self.members[member].role = Role::Gone;
        self.end_process(member);
    }

    /// The members that there are, by their numbers.
    pub(super) fn live(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|m| self.members[*m].role == Role::Member).collect()
    }

    /// The member that leads, as far as it knows itself; of two the newer one.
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
