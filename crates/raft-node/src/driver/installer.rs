//! The order in which a database from the leader is synced, renamed, checked and passed to the
//! node.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etch_api::pb::raftpb::Message;
use etch_disk::backend;
use etch_disk::fs::{Disk, File, Open};
use etch_disk::snap::Snapshotter;
use etch_state::{Incoming, StateConfig};

use crate::Refusal;
use crate::comparison::Origin;

/// The file of a database that is being received. It is deleted on drop, unless it has reached the node.
pub struct Download {
    disk: Arc<dyn Disk>,
    file: Arc<dyn File>,
    path: PathBuf,
    /// The raft index of the snapshot that is being received.
    index: u64,
    sender: u64,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Written,
    Synced,
    Named,
    Opened,
}

impl Download {
    /// Creates the file for the database of a snapshot message. Downloads that overlap need different numbers.
    pub fn create(
        disk: Arc<dyn Disk>,
        snap_dir: &Path,
        number: u64,
        message: &Message,
    ) -> io::Result<Self> {
        let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let index = metadata.map_or(0, |metadata| metadata.index());
        // Files whose names begin with `tmp` are deleted at startup.
        let path = snap_dir.join(format!("tmp.received.{number}"));
        Ok(Self {
            file: disk.open(&path, Open::Create)?,
            disk,
            path,
            index,
            sender: message.from(),
            stage: Stage::Written,
        })
    }

    /// Returns the file to which the caller writes the received database, before the first
    /// [step](Installer::step) of the installation.
    pub fn file(&self) -> &dyn File {
        self.file.as_ref()
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if self.stage != Stage::Opened {
            // If this fails, the next start deletes the file.
            let _ = self.disk.remove(&self.path);
        }
    }
}

/// The result of one step of installing a received database.
pub enum InstallStep {
    /// The node has already taken this snapshot, or a newer one. No step follows.
    Duplicate,
    /// The file's content is durable.
    Synced,
    /// The file has been durably renamed to `INDEX.snap.db`, where startup recovery looks for it.
    Named,
    /// The file is read and checked. Send [`Command::Install`](super::Command::Install), and pass its answer to
    /// [`Installer::finish`].
    Opened(Box<Incoming>),
}

/// Passes received databases to the node. Downloads must be processed one at a time: the steps of
/// two downloads must not interleave.
pub struct Installer {
    snapshots: Snapshotter,
    backend: backend::Options,
    state: StateConfig,
    origin: Arc<Origin>,
    /// The index of the last snapshot that the node took. Its file keeps its name until it replaces the database, so a
    /// second copy, perhaps from a former leader, must neither overwrite nor delete it.
    taken: u64,
}

impl Installer {
    /// Creates an installer. `backend` and `state` must be the options of the member's own database
    /// and state.
    pub fn new(
        snapshots: Snapshotter,
        backend: backend::Options,
        state: StateConfig,
        origin: Arc<Origin>,
    ) -> Self {
        Self { snapshots, backend, state, origin, taken: 0 }
    }

    /// Runs the next installation step for a fully received database. An error only fails this
    /// download, and the leader sends another snapshot.
    pub fn step(&self, download: &mut Download) -> io::Result<InstallStep> {
        let Download { disk, file, path, index, sender, stage } = download;
        match stage {
            Stage::Written if (1..=self.taken).contains(index) => Ok(InstallStep::Duplicate),
            Stage::Written => {
                file.sync()?;
                *stage = Stage::Synced;
                Ok(InstallStep::Synced)
            }
            Stage::Synced => {
                let named = self.snapshots.db_path(*index);
                disk.rename(path, &named)?;
                *path = named;
                disk.sync_dir(self.snapshots.dir())?;
                *stage = Stage::Named;
                Ok(InstallStep::Named)
            }
            Stage::Named | Stage::Opened => {
                // The file becomes the live database, whose commits must not be written back in
                // pieces as the download was.
                let disk = self.snapshots.disk();
                let incoming = Incoming::open(disk, path, self.backend.clone(), &self.state)?;
                self.origin.set(*sender, *index)?;
                *stage = Stage::Opened;
                Ok(InstallStep::Opened(Box::new(incoming)))
            }
        }
    }

    /// Ends a download with the node's answer. The file is deleted unless the node has taken it.
    pub fn finish(&mut self, mut download: Download, answer: &Result<bool, Refusal>) {
        match answer {
            Ok(true) => self.taken = download.index,
            Ok(false) | Err(_) => download.stage = Stage::Named,
        }
    }
}
