//! The B+tree: etcd's `db` file, in bbolt's format, read and written in place.
//!
//! This module provides buckets, batches, snapshots, commits, online shrinking and erasure. The tree is
//! copy-on-write: the single writer writes changed pages to free pages, and then publishes a new
//! *root*, which is a committed version of the whole tree. A [`Snapshot`] pins a root and its pages
//! until it is dropped. No read takes a lock or waits for a commit.
//!
//! `etch-state` defines the meaning of the keys and values. See `docs/internals/format.md` for
//! the file layout.

mod backfill;
mod batch;
mod bit_set;
mod bolt;
mod checksum;
mod commit;
mod copy;
mod cursor;
mod damage;
mod erase;
mod live_pages;
mod many;
mod meta;
mod open;
mod output;
mod page;
mod read_ahead;
mod reader;
mod replace;
mod salvage;
mod scrub;
mod shrink;
mod snapshot;
mod space;
mod tree;
mod walk;

#[cfg(test)]
mod tests;

use std::io;

pub use batch::{Batch, Key};
pub use bolt::Bolt;
pub use cursor::{Cursor, Row};
pub use damage::{Damage, DamagedRow, in_file};
pub use erase::{Erased, Erasure};
pub use many::AT_ONCE;
pub use meta::Stamp;
pub use open::{Checks, Options, open_read_only, open_read_only_with};
pub use page::Paging;
pub use reader::DatabaseReader;
pub use replace::{Received, Replacement};
pub use scrub::Scrub;
pub use snapshot::{Checked, Revisions, Snapshot};
pub use walk::KeyRows;

/// A store of buckets: one writer at a time, and any number of readers that never wait for it.
pub trait Backend: Send + Sync {
    /// Returns a snapshot of the latest commit.
    fn snapshot(&self) -> Snapshot;
    /// Commits a batch atomically and durably, and makes it visible to new snapshots. On success,
    /// `batch` is cleared for reuse. On error, it keeps its writes.
    ///
    /// A `StorageFull` error, or any write error before the sync, leaves the database unchanged.
    /// After a failed sync the state of the file is unknown, so every later commit is refused.
    fn commit(&self, batch: &mut Batch) -> io::Result<Committed>;
    /// Returns the size of the database in bytes, including free pages, as etcd reports it.
    fn size(&self) -> u64;
    /// Returns the part of [`Backend::size`] that the latest commit uses. The rest is free, or
    /// becomes free when older snapshots are dropped.
    fn size_in_use(&self) -> u64;
    /// Runs one step of online defragmentation, without blocking readers. Repeat the call while
    /// [`Shrunk::more`] is true.
    ///
    /// A step is a separate commit that moves up to `pages` pages from the end of the file to
    /// earlier free pages. The file is then truncated, unless a reader uses its end. Intermediate
    /// steps truncate only by 16 MiB or more, and the last step removes the rest.
    fn shrink(&self, pages: usize) -> io::Result<Shrunk>;
    /// Durably renames a received database file to `db`. All users of this backend switch to the
    /// new file when [`Replacement::publish`] is called, and commits and shrinking wait until then.
    /// A batch built for the old content must not be committed afterwards.
    fn replace<'a>(&'a self, received: &'a Received) -> io::Result<Replacement<'a>>;
}

/// Statistics about a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Committed {
    /// The transaction ID.
    pub txid: u64,
    /// The number of pages written, excluding the meta page.
    pub pages: u64,
    /// The number of pages that the commit relocated, to shrink the file or to add checksums.
    pub moved: u64,
}

/// The result of one [`Backend::shrink`] step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shrunk {
    /// Pages moved.
    pub moved: u64,
    /// Whether another step can make progress now. False if an older snapshot pins the remaining
    /// pages.
    pub more: bool,
    /// Whether another step can make progress once older snapshots are dropped.
    pub held: bool,
}

/// The buckets that etcd keeps, in the order of [`Bucket::ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Bucket {
    /// Revisions: every stored version of every key.
    Key,
    /// The applied index, its term, the configuration state and the progress of compaction.
    Meta,
    /// Leases.
    Lease,
    /// Raised alarms.
    Alarm,
    /// The cluster version, and a downgrade in progress.
    Cluster,
    /// Members.
    Members,
    /// Identifiers of removed members, never to be used again.
    MembersRemoved,
    /// Whether authentication is on, and its revision.
    Auth,
    /// Users.
    AuthUsers,
    /// Roles.
    AuthRoles,
}

impl Bucket {
    /// Every bucket, in a fixed order.
    pub const ALL: [Bucket; 10] = [
        Bucket::Key,
        Bucket::Meta,
        Bucket::Lease,
        Bucket::Alarm,
        Bucket::Cluster,
        Bucket::Members,
        Bucket::MembersRemoved,
        Bucket::Auth,
        Bucket::AuthUsers,
        Bucket::AuthRoles,
    ];

    /// Returns the bucket's name in the database file.
    pub const fn name(self) -> &'static [u8] {
        match self {
            Bucket::Key => b"key",
            Bucket::Meta => b"meta",
            Bucket::Lease => b"lease",
            Bucket::Alarm => b"alarm",
            Bucket::Cluster => b"cluster",
            Bucket::Members => b"members",
            Bucket::MembersRemoved => b"members_removed",
            Bucket::Auth => b"auth",
            Bucket::AuthUsers => b"authUsers",
            Bucket::AuthRoles => b"authRoles",
        }
    }
}
