//! The transport's callbacks into its owner, the server.

use std::future::Future;
use std::pin::Pin;

use etch_api::pb::raftpb::Message;

use crate::event::Event;
use crate::snapshot::SnapshotBody;

/// A boxed future that is not `Send`.
pub type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// A closure that is sent to another thread, and there creates the future to run.
pub type Job = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// The callbacks from the transport to the server that owns it. The methods are called from any
/// thread, also from within [`Transport::send`](crate::Transport::send), and must not block.
pub trait Owner: Send + Sync + 'static {
    /// Delivers a validated message to raft. The message comes from another member that is not
    /// removed, is addressed to this member, has no local-only type, and has contiguous entries.
    fn receive(&self, message: Message);

    /// Reports that messages to `member` were dropped or could not be sent.
    fn unreachable(&self, member: u64);

    /// Reports that the process of `member` has ended: its stream has closed, and all its peer URLs
    /// now refuse connections.
    fn process_ended(&self, member: u64);

    /// Reports the outcome of a snapshot transfer, exactly once for each
    /// [`Transport::send_snapshot`](crate::Transport::send_snapshot). `delivered` means that the
    /// recipient has passed the snapshot to its raft.
    fn snapshot_sent(&self, member: u64, delivered: bool);

    /// Returns whether the removal of `member` has been applied locally. If so, the transport tells
    /// that member, which makes an etcd shut down permanently.
    fn is_removed(&self, member: u64) -> bool;

    /// Reports that, according to a peer, this member was removed from the cluster. May be called
    /// several times.
    fn expelled(&self);

    /// Installs an incoming snapshot. Completes when raft has the message.
    fn install<'a>(
        &'a self,
        message: Message,
        body: &'a mut SnapshotBody,
    ) -> LocalBoxFuture<'a, Result<(), InstallError>>;

    /// Runs a job that sends a snapshot, preferably on another event loop so that it does not delay
    /// raft messages. A job that cannot be run is dropped.
    fn in_background(&self, job: Job);

    /// Logs an event.
    fn log(&self, event: Event);
}

/// Why an incoming snapshot was not installed. The error message is returned to the sender.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InstallError {
    /// The snapshot's database could not be read or stored.
    #[error("failed to save KV snapshot ({0})")]
    Save(String),
    /// Raft did not accept the snapshot's `MsgSnap`.
    #[error("failed to process raft message ({0})")]
    Process(String),
}
