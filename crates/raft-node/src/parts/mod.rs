//! The parts of a [`Node`](crate::Node). Each part owns its state and knows nothing of the node. The
//! node's methods connect the parts with each other and with raft.

mod applier;
mod connections;
mod deferred;
mod leadership;
mod lease_changes;
mod membership;
mod outbox;
mod proposal_queue;
mod timer;
mod tree_commits;
mod version_publisher;
mod wal_writes;

pub(crate) use self::applier::{Applier, Backlog, FinishedJob};
pub use self::connections::Connection;
pub(crate) use self::connections::Connections;
pub(crate) use self::deferred::Deferred;
pub(crate) use self::leadership::Leadership;
pub(crate) use self::lease_changes::LeaseChanges;
pub(crate) use self::membership::Membership;
pub(crate) use self::outbox::Outbox;
pub(crate) use self::proposal_queue::{Arrival, Origin, ProposalQueue, Queued};
pub(crate) use self::timer::Timers;
pub(crate) use self::tree_commits::TreeCommits;
pub(crate) use self::version_publisher::VersionPublisher;
pub(crate) use self::wal_writes::WalWrites;
