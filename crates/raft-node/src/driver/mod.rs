//! The part of a member's driver that needs no thread, clock or socket, so that the server and the simulator run the
//! same code. It defines the node's inputs, and the order in which its outputs reach the disk. Not here: threads, queues,
//! metrics and the network, which the caller adds.
//!
//! | Thread | Calls | With | Reports |
//! |---|---|---|---|
//! | node | [`turn`] | all queued [`Command`]s | sends `out.messages` first, so that followers sync at the same time |
//! | apply | [`Job::run`](crate::Job::run) | `out.job` | [`Command::JobDone`] |
//! | WAL | [`LogWriter`] | `out.log`, in order | [`Command::LogWritten`] |
//! | backend | [`Committer`] | `out.commit` | [`Command::Committed`] |
//! | snapshot | [`Installer`] | the leader's database | [`Command::Install`] |
//!
//! Disk work is done in steps. The server runs them back to back and times them; the simulator lets other threads run,
//! or the process crash, between any two.
//!
//! The caller keeps two rules:
//!
//! 1. An error of the [`LogWriter`] or the [`Committer`] ends the member, since the content of the disk is unknown then.
//!    The exception is damage: see [`Committer::failed`].
//! 2. The thread that calls [`turn`] never waits for a disk, or for a job that is not [quick](crate::Job::is_quick):
//!    raft's timers, lease renewals and the timeouts of calls depend on it.

mod command;
mod committer;
mod installer;
mod log_writer;

use etch_api::pb::raftpb;
use etch_disk::snap::{self, MemberRecord};

pub use command::{Callback, Command, Idle, TurnResult, turn};
pub use committer::{CommitStep, Committer};
pub use installer::{Download, InstallStep, Installer};
pub use log_writer::{LogStep, LogWriter};

use crate::SaveSnapshot;

/// A raft snapshot as `.snap` files and messages hold it: the members are the JSON of etcd's v2 store.
pub(crate) fn encode(snapshot: &SaveSnapshot) -> raftpb::Snapshot {
    let SaveSnapshot { index, term, conf_state, members, removed, version } = snapshot;
    let members: Vec<MemberRecord> = members.iter().map(MemberRecord::from).collect();
    let data = snap::encode_v2(&members, removed, version.map(|v| v.to_string()).as_deref());
    raftpb::Snapshot::of(*index, *term, conf_state.clone(), data)
}
