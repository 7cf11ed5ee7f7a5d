//! The outputs of one turn, as plain data: log writes, messages, responses, commits, events for the
//! log.

use etch_api::Error;
use etch_api::internal::RequestKind;
use etch_api::pb::raftpb::{self, ConfChangeType, ConfState};
use etch_disk::backend::Batch;
use etch_disk::wal;
use etch_state::configuration::Difference;
use etch_state::members::Member;
use etch_state::version::Version;
use etch_state::{Replaced, Reply};

use crate::job::Job;
use crate::replica;

/// One write to the WAL. Writes are made in the order in which they were handed out, and a sync covers all earlier
/// ones.
#[derive(Debug, Default)]
pub struct LogWrite {
    /// The sequence number, which the driver passes to `Node::log_written` once the write is
    /// durable.
    pub sequence: u64,
    /// Entries and hard state.
    pub batch: wal::Batch,
    /// The index, term and configuration of a saved raft snapshot. Its record goes into the WAL, whose older segments
    /// may then be deleted.
    pub snapshot: Option<(u64, u64, ConfState)>,
    /// The leader's snapshot that is being installed. First its `.snap` file is saved, then its record is written, then
    /// the rest of this write.
    pub install: Option<SaveSnapshot>,
}

impl LogWrite {
    /// Bytes of the entries.
    pub fn bytes(&self) -> usize {
        self.batch.entries.iter().map(|e| e.data().len()).sum()
    }
}

/// One commit of the B+tree: a batch of changes, with the applied index that they go up to. Only
/// one commit runs at a time.
#[derive(Debug)]
pub struct Commit {
    /// The changes.
    pub batch: Batch,
    /// The store's revision after the changes.
    pub revision: i64,
    /// The applied index after the changes.
    pub index: u64,
    /// A raft snapshot to save once the commit is durable.
    pub snapshot: Option<SaveSnapshot>,
    /// The members that are sent the database as of this commit.
    pub send: Option<SendSnapshot>,
}

/// A snapshot for other members. Each must be reported back with `Node::snapshot_sent`, once.
#[derive(Clone, Debug)]
pub struct SendSnapshot {
    /// The ids of the receivers, each with the term for its snapshot message.
    pub to: Vec<(u64, u64)>,
    /// The metadata of the snapshot.
    pub at: SaveSnapshot,
}

/// A raft snapshot: an index at which the WAL may begin, and the membership at that index. Its data is the B+tree.
#[derive(Clone, Debug)]
pub struct SaveSnapshot {
    /// The index of the last entry that the snapshot covers.
    pub index: u64,
    /// The term of the entry at `index`.
    pub term: u64,
    /// Raft's configuration at `index`.
    pub conf_state: ConfState,
    /// The members at `index`.
    pub members: Vec<Member>,
    /// The members that were removed up to `index`.
    pub removed: Vec<u64>,
    /// The cluster version at `index`.
    pub version: Option<Version>,
}

/// A member's role in raft. A learner is a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The member follows a leader, or waits for one.
    Follower,
    /// The member runs a pre-vote, to find out whether it could win an election.
    PreCandidate,
    /// The member asks for votes.
    Candidate,
    /// The member is the leader.
    Leader,
}

/// What a configuration change has done to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// The member was added, as a voter or a learner.
    Added,
    /// The member was promoted from learner to voter.
    Promoted,
    /// The member has new peer URLs.
    Updated,
    /// The member was removed.
    Removed,
}

/// An event for the operator's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// Leadership changed.
    Leader {
        /// The id of the previous leader, or 0 if there was none.
        before: u64,
        /// The id of the new leader, or 0 if there is none.
        leader: u64,
        /// The term.
        term: u64,
    },
    /// This member campaigns. The term is the one before the election.
    Election(u64),
    /// This leader avoids leadership, and has begun a transfer to the member with this id.
    LeadershipAvoided(u64),
    /// No other voter has a stream open to this leader, which has begun a transfer to the member with this id.
    UnreachableLeader(u64),
    /// This member has taken a role in a term.
    Role(Role, u64),
    /// The cluster version was set.
    ClusterVersion {
        /// The new version.
        version: Version,
        /// The previous version; none in a new cluster.
        before: Option<Version>,
    },
    /// The member table has changed. The record is the new one, or the last one of a removed member.
    Member(MemberChange, Member),
    /// A configuration change was applied: its type, the member, and the error if it was refused.
    ConfChange(ConfChangeType, u64, Option<Error>),
    /// A member's record in the B+tree differed from raft's configuration, and was corrected.
    MemberCorrected(u64, Difference),
    /// This member was removed from the cluster.
    Removed,
    /// The space quota is exceeded; the alarm is being raised.
    QuotaExceeded,
    /// The space quota of this observer is exceeded. It raises no alarm, so the driver must stop it.
    ObserverOutOfSpace,
    /// Reads wait for a read index. The request is repeated at this interval, in milliseconds.
    ReadsWait(u64),
    /// Reads got no read index within this timeout, in milliseconds.
    ReadsTimedOut(u64),
    /// This source has dropped this many proposals of its replicas since the last such note.
    ReplicaProposalsDropped(replica::DropReason, u64),
    /// A raft snapshot at this index is on disk.
    SnapshotSaved(u64),
    /// The leader's snapshot at this index is installed.
    SnapshotInstalled(u64),
    /// A snapshot could not be installed, and the node has stopped.
    StorageFailed(String),
    /// A compaction continues without its hash, since the file cannot be read.
    CompactionHashLost(String),
    /// A compaction to this revision is complete.
    Compacted(i64),
    /// The last job ran a compaction step. The flag is true for a step in the in-memory key index,
    /// and false for a step in the database.
    CompactionStep(bool),
}

/// The output of a turn. The driver drains it, and reuses it for the next.
pub struct Output<T> {
    /// Writes for the WAL, in order.
    pub log: Vec<LogWrite>,
    /// Raft messages, each for the member in its `to` field.
    pub messages: Vec<raftpb::Message>,
    /// Messages for read replicas, and for this replica's source, in order. Each has the number of
    /// the connection (link) on which to send it.
    pub links: Vec<(u64, replica::Message)>,
    /// Replies to callers.
    pub replies: Vec<(T, Result<Reply, Error>)>,
    /// The next job on the replicated state. No other job is issued until this job is reported as
    /// done.
    pub job: Option<Job>,
    /// A commit for the B+tree.
    pub commit: Option<Commit>,
    /// How many requests of a kind were applied, and whether with success.
    pub applied: Vec<(RequestKind, bool, u64)>,
    /// The requests that the node itself has proposed, such as revocations of expired leases, and
    /// that are now applied. Each has its latency in milliseconds.
    pub own: Vec<(RequestKind, u64)>,
    /// The store that the leader's snapshot has replaced. Dropping it takes long and belongs on a
    /// background thread.
    pub replaced: Option<Replaced>,
    /// Events for the operator's log.
    pub notes: Vec<Note>,
}

impl<T> Default for Output<T> {
    fn default() -> Self {
        Self {
            log: Vec::new(),
            messages: Vec::new(),
            links: Vec::new(),
            replies: Vec::new(),
            job: None,
            commit: None,
            applied: Vec::new(),
            own: Vec::new(),
            replaced: None,
            notes: Vec::new(),
        }
    }
}
