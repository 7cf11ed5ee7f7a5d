//! The member that a data directory has, as it is known before a start. Not here: reading the files (`etch_node`).

use std::collections::{BTreeMap, BTreeSet};

use etch_api::pb::raftpb::{ConfChange, ConfChangeType};

use super::Member;

/// The member in a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredMember {
    /// Its cluster's id.
    pub cluster: u64,
    /// Its id.
    pub id: u64,
    /// The term and index of its last entry.
    pub last: (u64, u64),
    /// The index of its database.
    pub applied: u64,
    /// The revision of its database.
    pub revision: i64,
    /// Its table, with the changes that are only in the log. On a doubt a member counts as a voter.
    pub members: BTreeMap<u64, Member>,
    /// The members that it knows to be removed.
    pub removed: BTreeSet<u64>,
    /// A majority had other data when it was last compared.
    pub was_outvoted: bool,
}

impl StoredMember {
    /// Takes a change from the part of the log that is not applied.
    pub fn follow(&mut self, change: &ConfChange, is_committed: bool) {
        let id = change.node_id();
        let logged: Member = serde_json::from_slice(change.context()).unwrap_or_default();
        match (change.r#type(), self.members.get_mut(&id)) {
            (ConfChangeType::ConfChangeRemoveNode, Some(_)) if is_committed => {
                self.members.remove(&id);
                self.removed.insert(id);
            }
            (ConfChangeType::ConfChangeUpdateNode, Some(row)) => row.peer_urls = logged.peer_urls,
            (ConfChangeType::ConfChangeAddNode, Some(row)) => row.is_learner = false,
            (
                ConfChangeType::ConfChangeAddNode | ConfChangeType::ConfChangeAddLearnerNode,
                None,
            ) if !self.removed.contains(&id) => {
                self.members.insert(id, Member { id, ..logged });
            }
            _ => {}
        }
    }
}
