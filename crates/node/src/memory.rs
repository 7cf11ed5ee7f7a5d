//! How the node divides the memory that the process may use, and which entries of the WAL it loads at the start. Not
//! here: measuring memory, and the memory of responses (the server's `memory`).

use bytes::Bytes;
use etch_api::pb::raftpb::{Entry, EntryType};
use etch_disk::wal::Entries;
use etch_state::is_old_request;
use etch_state::txn::CHANGE_BYTES;

/// No share is smaller, so that a member makes progress with any limit.
const SHARE_BYTES_MIN: usize = 8 << 20;

/// The upper bounds of the node's queues, for a process that may use so many bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShares(pub usize);

impl MemoryShares {
    /// No limit.
    pub const UNLIMITED: Self = Self(usize::MAX);

    fn share(self, divisor: usize) -> usize {
        (self.0 / divisor).max(SHARE_BYTES_MIN)
    }

    /// Bytes of this member's proposals that wait for their result, and of other members' that wait for raft. The
    /// member's own are in memory twice: as a request, and as an entry.
    pub(crate) fn proposals(self) -> usize {
        self.share(8).min(256 << 20)
    }

    /// Bytes of entries that a majority does not have yet, on a leader; on a follower, of those that wait for room in
    /// its B+tree.
    pub(crate) fn uncommitted(self) -> usize {
        self.share(16)
    }

    /// Bytes of the newest applied entries, which stay for followers.
    pub(crate) fn newest_entries(self) -> usize {
        self.share(16).min(64 << 20)
    }

    /// Bytes of the log while a member catches up: [`Config::log_bytes`](crate::Config::log_bytes).
    pub fn catch_up(self) -> usize {
        self.share(4)
    }

    /// Whether so many changes of so many bytes may wait for the next commit of the B+tree. As many again may be in the
    /// commit that is running.
    pub(crate) fn holds_changes(self, changes: usize, bytes: usize) -> bool {
        bytes + changes * CHANGE_BYTES <= self.share(16)
    }
}

/// The entries whose data recovery has dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dropped {
    /// The last of them. The log in memory must begin after it.
    pub index: u64,
    /// Bytes of their data.
    pub bytes: usize,
}

/// Collects the entries of the WAL, and drops the data of the oldest requests among them that are already applied.
pub(crate) struct Loader {
    pub entries: Vec<Entry>,
    pub dropped: Dropped,
    /// The index that the B+tree has.
    applied: u64,
    /// Bytes of data that are held, and how many should be.
    bytes: usize,
    limit: usize,
    /// The first entry whose data may be dropped next.
    next: usize,
}

impl Loader {
    pub fn new(applied: u64, shares: MemoryShares) -> Self {
        let (dropped, limit) = (Dropped::default(), shares.newest_entries());
        Self { entries: Vec::new(), dropped, applied, bytes: 0, limit, next: 0 }
    }
}

impl Entries for Loader {
    fn truncate(&mut self, count: u64) {
        let count = self.entries.len().min(count as usize);
        self.bytes -= self.entries.drain(count..).map(|entry| entry.data().len()).sum::<usize>();
        self.next = self.next.min(count);
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += entry.data().len();
        self.entries.push(entry);
        while self.bytes > self.limit
            && let Some(old) = self.entries.get_mut(self.next)
            && old.index() <= self.applied
        {
            self.next += 1;
            // Recovery looks at changes of the membership, and at requests of etcd 3.5.
            if old.r#type() == EntryType::EntryNormal
                && let Some(data) = old.data.take_if(|data| !is_old_request(data))
            {
                old.data = Some(Bytes::new());
                self.bytes -= data.len();
                self.dropped.bytes += data.len();
                self.dropped.index = self.dropped.index.max(old.index());
            }
        }
    }
}
