//! The B+tree's own thread: one commit at a time, and the raft snapshot that goes with it. Not here: when to
//! commit (`etch_node`), and the file (`etch_disk::backend`).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Instant;

use etch_disk::backend::{Backend, Bolt, DatabaseReader};
use etch_disk::snap::{self, Snapshotter};
use etch_host::logging::Logger;
use etch_host::{log_error, log_fatal, log_info};
use etch_node::{Commit, SaveSnapshot, SendSnapshot};

use super::raft_snapshot;
use super::wal_thread::{LOOK, require_in_place};
use crate::inbox::{Command, Inbox};
use crate::lifecycle::{Fatal, Lifecycle};
use crate::metrics::Metrics;
use crate::peers::SnapshotSender;

/// What the thread works with.
pub struct BackendThread {
    /// The B+tree.
    pub backend: Arc<Bolt>,
    /// Where raft snapshots go.
    pub snapshots: Snapshotter,
    /// What to commit.
    pub commits: Receiver<Commit>,
    /// Sends the file to members that are behind.
    pub sender: SnapshotSender,
    /// Where "committed" is said.
    pub inbox: Arc<Inbox>,
    /// Told of failures.
    pub lifecycle: Arc<Lifecycle>,
    /// The metrics.
    pub metrics: Arc<Metrics>,
    /// The log.
    pub log: Logger,
}

impl BackendThread {
    /// Runs until the node is gone.
    pub fn run(self) {
        if let Err(fatal) = self.commit_all() {
            self.lifecycle.fail(fatal);
        }
    }

    fn commit_all(&self) -> Result<(), Fatal> {
        let (database, mut looked) = (self.snapshots.database(), Instant::now());
        loop {
            match self.commits.recv_timeout(LOOK) {
                Ok(commit) => self.take(commit, &database)?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            if looked.elapsed() >= LOOK {
                require_in_place(self.backend.is_at(&database), &database, &self.log)?;
                looked = Instant::now();
            }
        }
    }

    fn take(&self, commit: Commit, database: &Path) -> Result<(), Fatal> {
        let (index, revision) = (commit.index, commit.revision);
        if let Err(error) = self.commit(commit) {
            let error = format!("{}: {error}", database.display());
            // The WAL still holds everything: a restart with room on the disk loses nothing.
            log_error!(self.log, "failed to commit the backend", "error" => error);
            // The line that etcd ends with.
            log_fatal!(self.log, "failed to commit tx", "error" => error);
            return Err(Fatal::Storage(error));
        }
        self.inbox.push(Command::Committed { index, revision });
        Ok(())
    }

    fn commit(&self, mut commit: Commit) -> io::Result<()> {
        let began = Instant::now();
        self.backend.commit(&mut commit.batch)?;
        self.metrics.backend_committed(began.elapsed());
        if let Some(SendSnapshot { to, at }) = &commit.send {
            let described = raft_snapshot::encode(at);
            for (member, term) in to {
                let file = DatabaseReader::new(Arc::clone(&self.backend));
                self.sender.send(*member, *term, described.clone(), file);
            }
        }
        match &commit.snapshot {
            Some(snapshot) => self.save(snapshot),
            None => Ok(()),
        }
    }

    fn save(&self, snapshot: &SaveSnapshot) -> io::Result<()> {
        let began = Instant::now();
        let file = raft_snapshot::encode(snapshot);
        let encoded = Instant::now();
        self.snapshots.save(&file).map_err(io::Error::other)?;
        self.metrics.snapshot_saved(encoded - began, encoded.elapsed());
        log_info!(self.log, "saved snapshot", "snapshot-index" => snapshot.index);
        self.snapshots.purge(snap::KEEP).map(drop).map_err(io::Error::other)
    }
}
