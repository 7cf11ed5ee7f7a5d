//! The outputs of one turn, as plain data: log writes, messages, responses, commits, events for the log. Not
//! here: carrying them out, which is the driver's job.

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

/// One write to the WAL. Writes are made in the order in which they were handed out; the flush of one
/// covers all before it.
#[derive(Debug, Default)]
pub struct LogWrite {
    /// Its number, given back in `Node::log_written` once it is durable.
    pub sequence: u64,
    /// Entries and hard state.
    pub batch: wal::Batch,
    /// A raft snapshot that is on disk, by index and term: its record goes into the log, and what lies
    /// before it may go.
    pub snapshot: Option<(u64, u64, ConfState)>,
    /// The leader's snapshot, which takes the place of our store: first its `.snap` file is saved, then its record
    /// goes into the log, then the rest of this write.
    pub install: Option<SaveSnapshot>,
}

impl LogWrite {
    /// Bytes of the entries.
    pub fn bytes(&self) -> usize {
        self.batch.entries.iter().map(|e| e.data().len()).sum()
    }
}

/// One commit of the B+tree: changes, with the applied index that they go up to. One at a time.
#[derive(Debug)]
pub struct Commit {
    /// The changes.
    pub batch: Batch,
    /// The store's revision that they go up to.
    pub revision: i64,
    /// The applied index that they go up to.
    pub index: u64,
    /// A raft snapshot to save once the commit is durable.
    pub snapshot: Option<SaveSnapshot>,
    /// Members that are behind the log get the file as this commit leaves it.
    pub send: Option<SendSnapshot>,
}

/// A snapshot for other members. Each must be reported back with `Node::snapshot_sent`, once.
#[derive(Clone, Debug)]
pub struct SendSnapshot {
    /// The members, with the term in which each is sent its own.
    pub to: Vec<(u64, u64)>,
    /// What the snapshot file contains.
    pub at: SaveSnapshot,
}

/// A raft snapshot: where the log may begin, and who the members are there. The data is the B+tree.
#[derive(Clone, Debug)]
pub struct SaveSnapshot {
    /// The index that it stands at.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// Raft's configuration there.
    pub conf_state: ConfState,
    /// The members there.
    pub members: Vec<Member>,
    /// The members that were removed by then.
    pub removed: Vec<u64>,
    /// The cluster version there.
    pub version: Option<Version>,
}

/// Something that people may want to read in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// Leadership changed.
    Leader {
        /// The leader until then; 0 is none.
        before: u64,
        /// The new one; 0 is none.
        leader: u64,
        /// The term.
        term: u64,
    },
    /// This member stands for election, and was in this term until then.
    Election(u64),
    /// The cluster version was set.
    ClusterVersion(Version),
    /// A configuration change was applied, or refused and why: what, and whom it concerns.
    ConfChange(ConfChangeType, u64, Option<Error>),
    /// A member was not in the B+tree as raft's configuration has it.
    MemberCorrected(u64, Difference),
    /// This member was removed from the cluster.
    Removed,
    /// The quota is spent; the alarm is being raised.
    QuotaExceeded,
    /// Reads wait for the leader to confirm them. It is asked again after so many milliseconds.
    ReadsWait(u64),
    /// Reads have waited for so many milliseconds, and were not confirmed.
    ReadsTimedOut(u64),
    /// A raft snapshot at this index is on disk.
    SnapshotSaved(u64),
    /// The leader's store has taken the place of ours, at this index.
    SnapshotInstalled(u64),
    /// A file cannot be put into its place: the member has stopped.
    StorageFailed(String),
    /// A compaction goes on without its hash, since the file cannot be read.
    CompactionHashLost(String),
    /// A compaction to this revision is complete.
    Compacted(i64),
    /// A step of a compaction was made by the last job; true for one in the index.
    CompactionStep(bool),
}

/// What one turn yields. Reused from turn to turn: the driver drains it.
pub struct Output<T> {
    /// Writes for the WAL, in order.
    pub log: Vec<LogWrite>,
    /// Messages for other members, each by its `to`.
    pub messages: Vec<raftpb::Message>,
    /// Answers.
    pub replies: Vec<(T, Result<Reply, Error>)>,
    /// Work on the state. There is no next one until it is reported as done.
    pub job: Option<Job>,
    /// A commit for the B+tree.
    pub commit: Option<Commit>,
    /// How many requests of a kind were applied, and whether with success.
    pub applied: Vec<(RequestKind, bool, u64)>,
    /// Requests of the node's own that were applied, and how many milliseconds after they were made.
    pub own: Vec<(RequestKind, u64)>,
    /// The store that the leader's snapshot has replaced. Dropping it takes long and belongs on a
    /// background thread.
    pub replaced: Option<Replaced>,
    /// What happened.
    pub notes: Vec<Note>,
}

impl<T> Default for Output<T> {
    fn default() -> Self {
        Self {
            log: Vec::new(),
            messages: Vec::new(),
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
