//! The backend thread: it commits the B+tree and saves raft snapshots.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::Instant;

use etch_os::{log_error, log_fatal, log_info};
use etch_raft_node::Commit;
use etch_raft_node::driver::{CommitStep, Committer};

use super::{Context, DiskThread};
use crate::lifecycle::Fatal;
use crate::peers::SnapshotSender;

struct BackendThread<'a> {
    database: PathBuf,
    committer: Committer,
    sender: SnapshotSender,
    context: &'a Context,
}

/// Runs the backend thread, which commits the B+tree, until the node is dropped.
pub fn run(
    committer: Committer,
    commits: &Receiver<Commit>,
    sender: SnapshotSender,
    context: &Context,
) {
    let database = committer.snapshots.database();
    BackendThread { database, committer, sender, context }.serve(commits, context);
}

impl BackendThread<'_> {
    fn commit(&self, commit: Commit) -> io::Result<()> {
        let Context { inbox, metrics, log, .. } = self.context;
        let index = commit.index;
        let began = Instant::now();
        let steps = self.committer.steps(commit);
        let encoding = began.elapsed();
        for mut step in steps {
            let began = Instant::now();
            let send = |message, file| self.sender.send(message, file);
            if let Some(report) = self.committer.run(&mut step, send)? {
                inbox.push(report);
            }
            match step {
                CommitStep::Commit(_) => metrics.backend_committed(began.elapsed()),
                CommitStep::SaveSnapshot(_) => {
                    metrics.snapshot_saved(encoding, began.elapsed());
                    log_info!(log, "saved snapshot", "snapshot-index" => index);
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl DiskThread for BackendThread<'_> {
    type Work = Commit;

    fn work(&mut self, commit: Commit, _: &Receiver<Commit>) -> Result<(), Fatal> {
        // The WAL still has all changes, so a restart with room on the disk loses nothing.
        let stall = |error| Committer::failed(error).map(|report| self.context.inbox.push(report));
        self.commit(commit).or_else(stall).map_err(|error| {
            let error = format!("{}: {error}", self.database.display());
            log_error!(self.context.log, "failed to commit the backend", "error" => error);
            // etcd logs this message before it exits on the same failure.
            log_fatal!(self.context.log, "failed to commit tx", "error" => error);
            Fatal::Storage(error)
        })
    }

    fn file(&self) -> (&Path, io::Result<bool>) {
        (&self.database, self.committer.backend.is_at(&self.database))
    }
}
