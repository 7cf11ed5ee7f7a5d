//! Raft's configuration according to the log, and its differences from the member table. Up to 3.6
//! etcd did not rely on that table, and some releases left it wrong.

use std::collections::BTreeSet;
use std::fmt;

use etch_api::pb::raftpb::{ConfChange, ConfChangeType, ConfState};

use crate::members::{Members, is_promotion};

/// The voters and learners, tracked through the configuration changes of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

/// How the table of members contradicts raft's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// The member is a voter in raft, but a learner in the table: etcd 3.5.1 to 3.5.19 did not
    /// write promotions there (etcd issue 19557).
    LostPromotion,
    /// The member is a learner in raft, but a voter in the table: up to 3.5.30 and 3.6.11 etcd lost
    /// the learner flag when the member got new peer URLs (etcd issue 21694).
    LostLearner,
    /// The member was removed from raft but is still in the table, for example after a restore by
    /// etcdctl 3.4 (etcd issue 20967).
    Removed,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LostPromotion => "it votes, but was a learner in the database",
            Self::LostLearner => "it is a learner, but had a vote in the database",
            Self::Removed => "it was removed, but was in the database",
        })
    }
}

impl Configuration {
    /// Starts from a snapshot's `ConfState`, which is empty at the beginning of the log.
    pub fn new(state: &ConfState) -> Self {
        Self {
            voters: state.voters.iter().copied().collect(),
            learners: state.learners.iter().copied().collect(),
            removed: BTreeSet::new(),
        }
    }

    /// Applies the next committed change, unless members would refuse it.
    pub fn change(&mut self, change: &ConfChange) {
        let id = change.node_id();
        if is_promotion(change) {
            if self.learners.remove(&id) {
                self.voters.insert(id);
            }
            return;
        }
        match change.r#type() {
            _ if self.removed.contains(&id) => {}
            ConfChangeType::ConfChangeAddNode if !self.learners.contains(&id) => {
                self.voters.insert(id);
            }
            ConfChangeType::ConfChangeAddLearnerNode if !self.voters.contains(&id) => {
                self.learners.insert(id);
            }
            ConfChangeType::ConfChangeRemoveNode => {
                self.voters.remove(&id);
                self.learners.remove(&id);
                self.removed.insert(id);
            }
            _ => {}
        }
    }

    /// The ids of all voters and learners, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u64> {
        self.voters.union(&self.learners).copied()
    }

    /// Whether the member votes.
    pub fn votes(&self, id: u64) -> bool {
        self.voters.contains(&id)
    }

    /// Whether the member is a voter or a learner, or was removed by a change seen so far.
    pub fn has_had(&self, id: u64) -> bool {
        self.votes(id) || self.learners.contains(&id) || self.removed.contains(&id)
    }

    /// The members that differ in the table, by id. Empty if the log names no voter, since the membership is then
    /// unknown.
    pub fn compare(&self, members: &Members) -> Vec<(u64, Difference)> {
        let difference = |id: u64, is_learner: bool| match (self.votes(id), is_learner) {
            (true, true) => Some(Difference::LostPromotion),
            (false, false) if self.learners.contains(&id) => Some(Difference::LostLearner),
            (false, _) if !self.learners.contains(&id) => Some(Difference::Removed),
            _ => None,
        };
        let of = |id, is_learner| difference(id, is_learner).map(|found| (id, found));
        let is_known = !self.voters.is_empty();
        members.iter().filter(|_| is_known).filter_map(|m| of(m.id, m.is_learner)).collect()
    }
}

#[cfg(test)]
mod tests {
    use etch_disk::backend::Batch;

    use super::*;
    use crate::members::Member;

    fn change(kind: ConfChangeType, id: u64, is_promote: bool) -> ConfChange {
        let member = Member { id, ..Member::default() };
        ConfChange::of(0, kind, id, member.change_context(is_promote))
    }

    #[test]
    fn changes_that_members_refuse_are_passed_over() {
        use ConfChangeType::{
            ConfChangeAddLearnerNode as Learner, ConfChangeAddNode as Add,
            ConfChangeRemoveNode as Remove, ConfChangeUpdateNode as Update,
        };
        let mut log = Configuration::default();
        let mut follow = |kind, id, is_promote| {
            log.change(&change(kind, id, is_promote));
            (log.voters.iter().copied().collect(), log.learners.iter().copied().collect())
        };
        let both = |voters: &[u64], learners: &[u64]| (voters.to_vec(), learners.to_vec());
        assert_eq!(follow(Add, 1, false), both(&[1], &[]));
        assert_eq!(follow(Learner, 2, false), both(&[1], &[2]));
        assert_eq!(follow(Update, 2, false), both(&[1], &[2]));
        assert_eq!(follow(Add, 2, false), both(&[1], &[2]), "it is there");
        assert_eq!(follow(Learner, 1, false), both(&[1], &[2]), "it is there");
        assert_eq!(follow(Add, 3, true), both(&[1], &[2]), "it is not there");
        assert_eq!(follow(Add, 2, true), both(&[1, 2], &[]));
        assert_eq!(follow(Remove, 2, false), both(&[1], &[]));
        assert_eq!(follow(Add, 2, false), both(&[1], &[]), "it was removed");
    }

    #[test]
    fn i19557_i20967_i21694_the_table_is_made_as_raft_has_it() {
        let row = |id, is_learner| Member { id, is_learner, ..Member::default() };
        let mut table =
            Members::from_iter([row(1, false), row(2, true), row(3, false), row(4, false)]);
        let state = ConfState::simple(vec![1, 2], vec![3]);
        let found = Configuration::new(&state).compare(&table);
        let want = [
            (2, Difference::LostPromotion),
            (3, Difference::LostLearner),
            (4, Difference::Removed),
        ];
        assert_eq!(found, want);
        assert!(Configuration::default().compare(&table).is_empty(), "nothing is known");
        let mut batch = Batch::new();
        table.correct(&found, &mut batch);
        assert_eq!(table.voters_and_learners(), (vec![1, 2], vec![3]));
        assert!(table.is_removed(4) && Configuration::new(&state).compare(&table).is_empty());
    }
}
