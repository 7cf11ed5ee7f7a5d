//! The order of a commit of the B+tree and of the raft snapshot that goes with it.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use etch_api::pb::raftpb::{Message, MessageType, Snapshot};
use etch_disk::backend::{Backend as _, Batch, Bolt, Damage, DatabaseReader};
use etch_disk::snap::Snapshotter;

use super::{Command, encode};
use crate::{Commit, SendSnapshot};

/// A step of a commit.
#[derive(Debug)]
pub enum CommitStep {
    /// Write the changes to the B+tree, durably.
    Commit(Batch),
    /// Begin to send this snapshot message, with the database as the commit has left it.
    Send(Box<Message>),
    /// Save the `.snap` file.
    SaveSnapshot(Snapshot),
    /// Delete the oldest `.snap` files.
    PurgeSnapshots,
    /// Tell the node the commit's index and revision.
    Report(u64, i64),
}

/// Turns commits into steps, and runs them.
pub struct Committer {
    /// This member's id.
    pub member: u64,
    /// The B+tree.
    pub backend: Arc<Bolt>,
    /// The directory of `.snap` files.
    pub snapshots: Snapshotter,
    /// The number of `.snap` files to keep.
    pub max_snapshots: usize,
}

impl Committer {
    /// The steps of a commit, in order. It encodes the snapshots, and does not touch the disk.
    pub fn steps(&self, commit: Commit) -> VecDeque<CommitStep> {
        // A raft snapshot has no keys of its own and refers to the database at its index, so the
        // database must be durable first.
        let mut steps = VecDeque::from([CommitStep::Commit(commit.batch)]);
        if let Some(SendSnapshot { to, at }) = commit.send {
            let snapshot = encode(&at);
            steps.extend(to.into_iter().map(|(member, term)| {
                CommitStep::Send(Box::new(Message {
                    r#type: Some(MessageType::MsgSnap.into()),
                    to: Some(member),
                    from: Some(self.member),
                    term: Some(term),
                    snapshot: Some(snapshot.clone()),
                    ..Message::default()
                }))
            }));
        }
        if let Some(snapshot) = &commit.snapshot {
            steps.extend([CommitStep::SaveSnapshot(encode(snapshot)), CommitStep::PurgeSnapshots]);
        }
        steps.push_back(CommitStep::Report(commit.index, commit.revision));
        steps
    }

    /// Converts the error of a commit step to a command for the node, if the error is data damage.
    /// Any other error is returned and must stop the member. The remaining steps must not run.
    pub fn failed<T>(error: io::Error) -> io::Result<Command<T>> {
        if Damage::of(&error).is_some() { Ok(Command::CommitMetDamage) } else { Err(error) }
    }

    /// Runs one step of a B+tree commit. `send` is called to start sending a snapshot to another
    /// member. The last step returns the command that reports the commit to the node.
    pub fn run<T>(
        &self,
        step: &mut CommitStep,
        send: impl FnOnce(Message, DatabaseReader),
    ) -> io::Result<Option<Command<T>>> {
        match step {
            CommitStep::Commit(batch) => drop(self.backend.commit(batch)?),
            CommitStep::Send(message) => {
                send(Message::clone(message), DatabaseReader::new(Arc::clone(&self.backend)));
            }
            CommitStep::SaveSnapshot(snapshot) => {
                self.snapshots.save(snapshot).map_err(io::Error::other)?;
            }
            CommitStep::PurgeSnapshots => {
                self.snapshots.purge(self.max_snapshots).map_err(io::Error::other)?;
            }
            &mut CommitStep::Report(index, revision) => {
                return Ok(Some(Command::Committed { index, revision }));
            }
        }
        Ok(None)
    }
}
