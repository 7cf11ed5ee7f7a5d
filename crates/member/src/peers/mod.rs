//! The member's side of the transport: it passes the transport's events to the node, and sends and
//! receives databases.
//!
//! A follower that is behind the entries that the leader has kept gets a snapshot of the database.
//! The follower continues to serve while the snapshot is installed.

mod dial;
mod failures;
pub mod frames;
mod link;
mod receive;
mod received;
pub mod replicas;
mod send;
mod snapshot_threads;
pub mod v2_content;

use std::sync::Arc;

use etch_raft_transport::{Client, Transport};

pub use self::dial::{MemberDialer, dialer};
pub use self::failures::FailedSnapshots;
pub use self::link::Link;
pub use self::receive::Receiver;
pub use self::received::Received;
pub(crate) use self::send::DatabaseStream;
pub use self::send::SnapshotSender;

/// A member's connections to the others.
pub struct Peers {
    /// The transport for raft messages.
    pub transport: Arc<Transport>,
    /// The HTTP client for peer requests other than raft messages.
    pub client: Client,
    /// The links to replicas, and that of a replica to its source.
    pub links: Arc<replicas::Links>,
    /// Opens the connections.
    pub dialer: Arc<MemberDialer>,
    /// The last errors of snapshot transfers.
    pub failed_snapshots: Arc<FailedSnapshots>,
}

impl Peers {
    /// The member to transfer leadership to: the one that has been connected longest. Members that
    /// avoid leadership are the last choice.
    pub fn successor(&self, members: impl Iterator<Item = u64>) -> Option<u64> {
        let since = members.filter_map(|id| Some((self.transport.active_since(id)?, id)));
        let best =
            since.min_by_key(|&(since, id)| (self.transport.avoids_leadership(id), since, id));
        best.map(|(_, id)| id)
    }
}
