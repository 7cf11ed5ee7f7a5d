//! The identity and log position of the member in a data directory, as read before it starts.

use std::collections::{BTreeMap, BTreeSet};

use etch_api::pb::raftpb::{ConfChange, ConfChangeType};

use super::Member;
use crate::raise::LastRaise;

/// The member in a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredMember {
    /// The cluster's id.
    pub cluster: u64,
    /// The member's id.
    pub id: u64,
    /// The term and index of the member's last log entry.
    pub last: (u64, u64),
    /// The applied index of the member's database.
    pub applied: u64,
    /// The revision of the member's database.
    pub revision: i64,
    /// The last restore or recovery that the member's database has been through.
    pub last_raise: LastRaise,
    /// The membership table, including changes that are only in the log. If its role is uncertain,
    /// a member counts as a voter.
    pub members: BTreeMap<u64, Member>,
    /// The ids of the members that are known to be removed.
    pub removed: BTreeSet<u64>,
    /// Whether this member's data differed from the majority's at the last comparison.
    pub was_outvoted: bool,
}

impl StoredMember {
    /// Updates the membership with a configuration change that is logged but not yet applied.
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
