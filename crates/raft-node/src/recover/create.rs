//! Creates a single-member cluster in an empty data directory, without data or from a snapshot
//! file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etch_disk::backend::{Backend as _, Bolt};
use etch_disk::fs::{Disk, Open, sync_dir_above};
use etch_disk::wal;
use etch_state::members::{Member, cluster_id};
use etch_state::raise::{Cause, Restore, raise_revision};
use etch_state::{State, offline};

use super::error::at;
use super::files::{exists, remove_durably};
use super::{Identity, RecoverError, Recovery};
use crate::restore::{NewDirectory, digest, parent, sync_parents};

/// The name of the `member` directory while a new cluster is being created. A restore uses another
/// name, because an unfinished restore must prevent startup.
const WORK_DIR: &str = "member.founding";

/// The snapshot file from which a new cluster is restored.
#[derive(Clone, Debug, Default)]
pub struct SnapshotFile {
    /// The path of the file.
    pub path: PathBuf,
    /// The current time, from which the new revision is derived.
    pub unix_ms: u64,
    /// The highest revision in the archive, or 0 if that is unknown. The new revision is higher.
    pub highest_archived: i64,
    /// See [`Restore::source`].
    pub source: String,
    /// See [`Restore::archive_url`].
    pub archive_url: Option<String>,
    /// See [`Restore::is_successor`].
    pub is_successor: bool,
}

impl Recovery {
    /// Creates the directory of a cluster whose only member is `us`. After a crash it is complete or
    /// [empty](Recovery::is_empty).
    ///
    /// The cluster has the data of the `snapshot` file, at a raised revision. With the bcrypt hash of a password,
    /// authentication is on and `root` has that password.
    ///
    /// # Errors
    /// [`RecoverError::Refused`] if the directory is not empty, or the snapshot is damaged or of a newer version. Without
    /// a snapshot, also if [the member's data is nearby](Recovery::check_no_data_nearby).
    pub fn create_cluster(
        &self,
        disk: &Arc<dyn Disk>,
        us: Member,
        snapshot: Option<&SnapshotFile>,
        root_hash: Option<&[u8]>,
    ) -> Result<Identity, RecoverError> {
        if !self.is_empty(disk.as_ref()) {
            let why = format!("{} is not empty", self.member_dir().display());
            return Err(RecoverError::Refused(why));
        }
        if snapshot.is_none() {
            self.check_no_data_nearby(disk.as_ref(), &us.peer_urls)?;
        }
        let _lock = self.lock(disk.as_ref())?;
        self.remove_half_created(disk.as_ref())?;
        wal::remove(disk.as_ref(), &self.wal_dir)?;
        remove_durably(disk.as_ref(), self.member_dir())?;
        let members = [us];
        let work = self.work_dir();
        let new = NewDirectory { work: &work, members: &members, us: members[0].id };
        let built = self.build(disk, &new, snapshot, root_hash);
        // If the cleanup fails too, the next start or attempt removes the incomplete directory.
        built.inspect_err(|_| drop(self.remove_half_created(disk.as_ref())))?;
        Ok(Identity { member: new.us, cluster: cluster_id(&members) })
    }

    fn build(
        &self,
        disk: &Arc<dyn Disk>,
        new: &NewDirectory<'_>,
        snapshot: Option<&SnapshotFile>,
        root_hash: Option<&[u8]>,
    ) -> Result<(), RecoverError> {
        disk.create_dir_all(&new.snap_dir()).map_err(at(new.work))?;
        // The work directory must be durable before a WAL is created in `--wal-dir`. Its presence
        // shows that the WAL does not belong to a complete member yet.
        sync_parents(disk.as_ref(), new.work).map_err(at(new.work))?;
        if let Some(snapshot) = snapshot {
            copy_snapshot(disk.as_ref(), &snapshot.path, &new.database())?;
        }
        let rewritten = self.rewrite(disk, new, snapshot, root_hash);
        rewritten.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData
            | io::ErrorKind::InvalidInput
            | io::ErrorKind::Unsupported => unusable(error),
            _ => RecoverError::Io(new.database(), error),
        })?;
        let log = new.log_dir(&self.wal_dir).map_err(at(&self.wal_dir))?;
        new.write_log(disk, &log, self.wal).map_err(at(&log))?;
        new.publish(disk.as_ref()).map_err(at(new.work))
    }

    fn rewrite(
        &self,
        disk: &Arc<dyn Disk>,
        new: &NewDirectory<'_>,
        snapshot: Option<&SnapshotFile>,
        root_hash: Option<&[u8]>,
    ) -> io::Result<()> {
        let backend = Bolt::open(Arc::clone(disk), &new.database(), self.backend.clone())?;
        let database = backend.snapshot();
        let mut batch = new.rewrite(&database)?;
        if let Some(file) = snapshot {
            let cause = Cause::Restore(Some(Restore {
                cluster: cluster_id(new.members),
                source: file.source.clone(),
                archive_url: file.archive_url.clone(),
                is_successor: file.is_successor,
            }));
            raise_revision(&database, cause, file.highest_archived, file.unix_ms, &mut batch)?;
        }
        if let Some(hash) = root_hash {
            offline::enable_root(&database, hash, &mut batch)?;
        }
        backend.commit(&mut batch)?;
        // Check that the state loads. A cluster whose only member cannot start would block every
        // further attempt.
        State::open(backend, &self.state).map(drop)
    }

    fn work_dir(&self) -> PathBuf {
        self.member_dir().with_file_name(WORK_DIR)
    }

    /// Whether the creation of a new cluster was interrupted. A WAL outside of `member` is then a
    /// leftover too.
    pub(super) fn is_half_created(&self, disk: &dyn Disk) -> Result<bool, RecoverError> {
        Ok(exists(disk, &self.work_dir())? && !exists(disk, self.member_dir())?)
    }

    /// Removes what an interrupted [`Recovery::create_cluster`] has left.
    pub(super) fn remove_half_created(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        if self.is_half_created(disk)? {
            // A crash must not bring back a `member` that was renamed back after an error.
            let data_dir = parent(self.member_dir());
            sync_dir_above(disk, data_dir).map_err(at(data_dir))?;
            wal::remove(disk, &self.wal_dir)?;
        }
        remove_durably(disk, &self.work_dir())
    }
}

/// Copies the database out of a snapshot file, and verifies the digest at the file's end.
fn copy_snapshot(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), RecoverError> {
    let source = disk.open(from, Open::Read).map_err(at(from))?;
    let (_, has_digest) = digest::split(source.len().map_err(at(from))?);
    if !has_digest {
        return Err(unusable(
            "it does not end with a hash, so it is truncated or was not written by `snapshot save`",
        ));
    }
    let target = disk.open(to, Open::Create).map_err(at(to))?;
    let mut written = Ok(());
    let verified = digest::read(source.as_ref(), from, true, |offset, piece| {
        written = target.write_at(piece, offset);
        written.as_ref().copied().map_err(|error| anyhow::anyhow!("{error}"))
    });
    written.map_err(at(to))?;
    verified.map_err(unusable)?;
    target.sync().map_err(at(to))
}

fn unusable(why: impl std::fmt::Display) -> RecoverError {
    RecoverError::Refused(format!("the snapshot cannot be used: {why}"))
}
