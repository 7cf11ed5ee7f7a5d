//! How the node divides the memory that the process may use, and which entries of the WAL it loads at the start. Not
//! here: measuring memory, and the memory of responses (the server's `memory`).

use bytes::Bytes;
use etch_api::pb::raftpb::{Entry, EntryType};
use etch_disk::wal::Entries;
use etch_state::is_old_request;
use etch_state::txn::CHANGE_BYTES;

/// The minimum memory budget of each queue, so that a member makes progress under any limit.
const SHARE_BYTES_MIN: usize = 8 << 20;

/// The limits of the node's queues, derived from the bytes that the process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShares(pub usize);

impl MemoryShares {
    /// No limit.
    pub const UNLIMITED: Self = Self(usize::MAX);

    fn share(self, divisor: usize) -> usize {
        (self.0 / divisor).max(SHARE_BYTES_MIN)
    }

    /// The byte limit for this member's pending proposals, and likewise for queued proposals from
    /// other members. A local proposal is in memory twice: as a request and as an entry.
    pub(crate) fn proposals(self) -> usize {
        self.share(8).min(256 << 20)
    }

    /// Returns the byte limit for a leader's uncommitted entries, and for the appends that a
    /// follower queues while its B+tree is behind.
    pub(crate) fn uncommitted(self) -> usize {
        self.share(16)
    }

    /// Returns the byte limit for the newest applied entries, which stay in memory for slow
    /// followers.
    pub(crate) fn newest_entries(self) -> usize {
        self.share(16).min(64 << 20)
    }

    /// Returns the byte limit for the in-memory log while a member catches up:
    /// [`Config::log_bytes`](crate::Config::log_bytes).
    pub fn catch_up(self) -> usize {
        self.share(4)
    }

    /// Whether this many changes fit in memory until the next commit of the B+tree. The running
    /// commit may hold as much again.
    pub(crate) fn holds_changes(self, changes: usize, bytes: usize) -> bool {
        bytes + changes * CHANGE_BYTES <= self.share(16)
    }
}

/// Describes the applied WAL entries whose data was discarded at startup to save memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dropped {
    /// The index of the last entry whose data was dropped. The in-memory log must begin after this
    /// index.
    pub index: u64,
    /// The total size of the dropped data.
    pub bytes: usize,
}

/// Collects the entries of the WAL, and drops the data of the oldest requests among them that are already applied.
pub(crate) struct Loader {
    pub entries: Vec<Entry>,
    pub dropped: Dropped,
    /// The applied index that is stored in the B+tree.
    applied: u64,
    /// The total size of the data in `entries`. While it exceeds `limit`, the data of the oldest
    /// applied requests is dropped.
    bytes: usize,
    limit: usize,
    /// The position in `entries` of the next entry whose data may be dropped.
    next: usize,
}

impl Loader {
    pub fn new(applied: u64, shares: MemoryShares) -> Self {
        let dropped = Dropped::default();
        let limit = shares.newest_entries();
        Self { entries: Vec::new(), dropped, applied, bytes: 0, limit, next: 0 }
    }
}

impl Entries for Loader {
    fn applied(&self) -> u64 {
        self.applied
    }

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
            // Keep the data of membership changes and of requests in etcd 3.5's format, because
            // recovery still reads that data.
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
