//! The messages between a replica and its source.

use std::fmt;

use etch_api::pb::raftpb::Entry;
use etch_state::digest::Digest;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// A message on a link. Times are on the sender's clock.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Message {
    /// From a replica without data: requests a copy of the database, and makes the source retain
    /// new entries. The source's node echoes the message once its database file has all earlier
    /// entries, and the source's driver then sends the file.
    Copy,
    /// From the replica: send the entries after the replica's last entry.
    Resume(Resume),
    /// From the replica: its progress.
    Ack {
        /// The send time, on the replica's clock.
        time_ms: u64,
        /// The replica has applied the entries up to this index, so the source need not retain
        /// them.
        index: u64,
        /// The replica's latest state digests, which the source compares with its own.
        digests: Vec<Digest>,
    },
    /// From the replica: proposals.
    #[serde(skip)]
    Propose {
        /// The send time, on the replica's clock.
        time_ms: u64,
        /// The only term in which the proposals may enter the log: the source's
        /// [`Heartbeat::proposal_term`].
        bound_to: Option<u64>,
        /// The proposed entries.
        entries: Vec<Entry>,
    },
    /// From the source: this many more bytes of proposals have left the source's queue.
    Received(usize),
    /// From the replica: the id of a read-index round.
    Read(u64),
    /// From the source: the id of a read-index round, and its read index, which the source has
    /// applied.
    ReadIndex(u64, u64),
    /// From the source: the next entries.
    #[serde(skip)]
    Entries(Vec<Entry>),
    /// From the source, at each tick and each change of leader.
    Heartbeat(Heartbeat),
    /// From the receiver's own driver: a part of a large message has arrived, so the link is slow and not silent.
    #[serde(skip)]
    Partial,
    /// The last message of either side. Both drivers close the link.
    End(End),
}

/// Identifies a read replica's last entry, after which the source resumes sending. Index and term
/// alone are not enough, because a restored cluster uses them again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// The send time, on the replica's clock.
    pub time_ms: u64,
    /// The digest of the replica's state after its last entry, including the entry's index.
    pub digest: Digest,
    /// The entry's term.
    pub term: u64,
    /// The hash of the entry's data, which includes a random request id. `None` if the entry has no
    /// data or is not in memory.
    pub hash: Option<u64>,
}

/// The applied index and the revision of a read replica or of its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The index of the last applied entry.
    pub index: u64,
    /// The store's revision after that entry.
    pub revision: i64,
}

impl Position {
    /// Whether applying entries could lead from `earlier` to this position. An entry raises the
    /// revision by at most one, whereas a restore or a recovery lowers it or raises it by far more.
    pub fn may_follow(self, earlier: Self) -> bool {
        let entries = self.index.checked_sub(earlier.index);
        let revisions = u64::try_from(self.revision.saturating_sub(earlier.revision)).ok();
        entries.zip(revisions).is_some_and(|(entries, revisions)| revisions <= entries)
    }
}

/// The value for [`Resume::hash`].
pub(crate) fn hash(entry: &raft::eraftpb::Entry) -> Option<u64> {
    let data = Some(&entry.data).filter(|data| !data.is_empty())?;
    Sha256::digest(data).first_chunk().copied().map(u64::from_be_bytes)
}

/// The cluster as a source sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// The leader's id; 0 while there is none.
    pub leader: u64,
    /// Raft's term.
    pub term: u64,
    /// The term to which the replica may bind its proposals. `None` while the member at the start of
    /// the replication chain is not connected to a leader.
    pub proposal_term: Option<u64>,
    /// Whether every member is known to run etch.
    #[serde(rename = "has_only_recent_etch")]
    pub has_only_etch: bool,
    /// The applied index of the cluster member at the start of the replication chain.
    pub applied: u64,
    /// How often the source has found the replica's digest equal to its own.
    pub comparisons: u64,
    /// The node ids along the replication chain, from the cluster member to this source.
    pub path: Vec<u64>,
    /// The peers that the member at the start of the replication chain is connected to, each with
    /// the connection's age. Used to check membership changes.
    pub connected_ms: Vec<(u64, u64)>,
}

impl Heartbeat {
    /// Whether the member at the start of the replication chain has no connection to its leader.
    pub(super) fn is_cut_off(&self) -> bool {
        self.path.first().is_some_and(|member| *member != self.leader)
            && !self.connected_ms.iter().any(|(peer, _)| *peer == self.leader)
    }
}

/// The reason why the connection between a replica and its source ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum End {
    /// The source does not have the replica's last entry in memory any more. Another source may.
    Behind,
    /// The replica's last entry is not in the history of the source.
    OtherHistory,
    /// The replica's data is not that of the cluster.
    Differs,
    /// Any cause that says nothing about the replica's data.
    Failed(String),
}

impl From<&str> for End {
    fn from(why: &str) -> Self {
        Self::Failed(why.into())
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Behind => {
                "the replica is behind the entries that the source keeps; the source's \
                 --memory-limit and --snapshot-catchup-entries limit them"
            }
            Self::OtherHistory => "the cluster was restored or replaced",
            Self::Differs => "the replica's data differs from that of the cluster",
            Self::Failed(why) => why,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_or_recovered_cluster_does_not_follow_from_a_replicas_position() {
        let replica = Position { index: 100, revision: 50 };
        let follows = |(index, revision)| Position { index, revision }.may_follow(replica);
        assert_eq!([(100, 50), (200, 50), (200, 150)].map(follows), [true; 3]);
        assert_eq!([(99, 50), (200, 49), (200, 151)].map(follows), [false; 3]);
    }

    #[test]
    fn a_heartbeat_has_the_field_names_of_the_previous_release() {
        let heartbeat = Heartbeat { has_only_etch: true, ..Heartbeat::default() };
        let json = serde_json::to_value(heartbeat).expect("JSON");
        assert_eq!(json["has_only_recent_etch"], true);
    }
}
