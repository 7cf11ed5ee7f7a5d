//! Replaces the live database with a file received from another member.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};

use super::bolt::{Bolt, Writer};
use super::{Backend, Checks, KeyRows, Options, Snapshot};
use crate::fs::Disk;
use crate::snap;

/// A received database file, opened and verified.
///
/// After [`Replacement::publish`], this value holds the old database instead. Dropping it then
/// closes an unlinked file, which is slow if the file is large.
pub struct Received {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    bolt: Arc<Bolt>,
}

impl Received {
    /// Opens, locks and scans the file, as [`Bolt::open_reading`] does.
    /// [`Checks::KeepDamagedValues`] is treated as [`Checks::Strict`].
    pub fn open(
        disk: &Arc<dyn Disk>,
        path: &Path,
        mut options: Options,
        rows: KeyRows<'_>,
    ) -> io::Result<Self> {
        if !disk.exists(path)? {
            let why = format!("{}: there is no such file", path.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, why));
        }
        if options.checks == Checks::KeepDamagedValues {
            options.checks = Checks::Strict;
        }
        let bolt = Bolt::open_reading(Arc::clone(disk), path, options, rows)?;
        Ok(Self { disk: Arc::clone(disk), path: path.into(), bolt })
    }

    /// Returns a snapshot of the received database.
    pub fn snapshot(&self) -> Snapshot {
        self.bolt.snapshot()
    }

    /// Returns whether a snapshot of this database is open. The file stays open until the last
    /// snapshot is dropped.
    pub fn has_readers(&self) -> bool {
        self.bolt.open_reads() != Some(1)
    }
}

/// A database replacement in progress. The new file is already named `db`, but readers still see
/// the old file. Commits and shrinking are blocked.
#[must_use = "readers see the old file until `publish`"]
pub struct Replacement<'a> {
    bolt: &'a Bolt,
    writer: MutexGuard<'a, Writer>,
    received: &'a Received,
}

impl<'a> Replacement<'a> {
    /// Waits for any running commit or shrink step, and renames the received file to `db`.
    ///
    /// If the rename fails, nothing has changed. If the directory sync fails, either file may be
    /// `db` after a crash, so `bolt` refuses further commits.
    pub(super) fn begin(bolt: &'a Bolt, received: &'a Received) -> io::Result<Self> {
        let mut writer = bolt.lock()?;
        let Received { disk, path, .. } = received;
        disk.rename(path, &path.with_file_name(snap::DATABASE))?;
        let dir = path.parent().unwrap_or(Path::new("."));
        disk.sync_dir(dir).inspect_err(|e| writer.broken = Some(e.into()))?;
        Ok(Self { bolt, writer, received })
    }

    /// Switches the backend to the new file. This is fast and does no I/O. Existing snapshots
    /// continue to read the old file.
    pub fn publish(mut self) {
        let other = &*self.received.bolt;
        let mut writer = other.lock().expect("only this thread uses the received file");
        std::mem::swap(&mut *self.writer, &mut *writer);
        let mut copies = other.copies();
        self.bolt.swap_current(&mut copies);
        other.swap_current(&mut copies);
        // Damage that remaining readers find in the old file must not be reported for the new file.
        other.root().shared.findings.connect(Arc::clone(&other.signal));
        self.bolt.root().shared.findings.connect(Arc::clone(&self.bolt.signal));
    }
}
