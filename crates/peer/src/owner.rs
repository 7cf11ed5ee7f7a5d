//! The transport's callbacks into its owner, the server.

use std::fmt;
use std::future::Future;
use std::pin::Pin;

use etch_api::pb::raftpb::Message;

use crate::event::Event;
use crate::snapshot::SnapshotBody;

/// A future that stays on its thread.
pub type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Makes a future on the thread where it is to run.
pub type Job = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// The server that the transport works for. Its methods are called from any thread, also from within
/// [`Transport::send`](crate::Transport::send), and must not block.
pub trait Owner: Send + Sync + 'static {
    /// A validated message for raft: from another member that is not removed, addressed to this one, of no local type,
    /// and with contiguous entries.
    fn receive(&self, message: Message);

    /// Messages to this member were dropped, or could not be sent.
    fn unreachable(&self, member: u64);

    /// Nothing listens at any of this member's addresses, although a stream from it was open until now: its process has
    /// ended.
    fn process_ended(&self, member: u64);

    /// How a snapshot ended; called exactly once for each
    /// [`Transport::send_snapshot`](crate::Transport::send_snapshot). Delivered means that the member's raft has it.
    fn snapshot_sent(&self, member: u64, delivered: bool);

    /// Whether the removal of this member is applied here. Answering yes makes an etcd of that id stop for good.
    fn is_removed(&self, member: u64) -> bool;

    /// A peer says that this member was removed from the cluster. May be called several times.
    fn expelled(&self);

    /// Installs an incoming snapshot. Completes when raft has the message.
    fn install<'a>(
        &'a self,
        message: Message,
        body: &'a mut SnapshotBody,
    ) -> LocalBoxFuture<'a, Result<(), InstallError>>;

    /// Runs the sending of a snapshot, best where it does not delay raft's messages: on another event loop. A job that
    /// cannot be run is dropped.
    fn in_background(&self, job: Job);

    /// Logs an event.
    fn log(&self, event: Event);
}

/// Why a snapshot that came in was not installed. The sender gets the text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InstallError {
    /// Its database could not be read or stored.
    Save(String),
    /// Raft did not take its message.
    Process(String),
}

impl fmt::Display for InstallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            InstallError::Save(why) => write!(f, "failed to save KV snapshot ({why})"),
            InstallError::Process(why) => write!(f, "failed to process raft message ({why})"),
        }
    }
}

impl std::error::Error for InstallError {}
