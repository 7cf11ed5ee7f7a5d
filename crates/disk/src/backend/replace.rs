//! A database file from another member that takes the place of the one that is served. Not here: how it came, and
//! what it means (`etch-state`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use super::bolt::{Bolt, Writer};
use super::{Backend, Checks, KeyRows, Options, Snapshot};
use crate::fs::Disk;
use crate::snap;

/// A received database file, opened and checked. Once it has taken the place of another one, this holds what was
/// there: dropping it closes a file without a name, which takes long where the file is large.
pub struct Received {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    bolt: Arc<Bolt>,
}

impl Received {
    /// Opens the file, takes its lock and walks all of it, as [`Bolt::open_reading`] does. Damaged values are never kept.
    pub fn open(
        disk: &Arc<dyn Disk>,
        path: &Path,
        mut options: Options,
        rows: KeyRows<'_>,
    ) -> io::Result<Self> {
        if !disk.exists(path) {
            let why = format!("{}: there is no such file", path.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, why));
        }
        if options.checks == Checks::KeepDamagedValues {
            options.checks = Checks::Strict;
        }
        let bolt = Bolt::open_reading(Arc::clone(disk), path, options, rows)?;
        Ok(Self { disk: Arc::clone(disk), path: path.into(), bolt })
    }

    /// Its root.
    pub fn snapshot(&self) -> Snapshot {
        self.bolt.snapshot()
    }
}

/// A replacement that is under way: the new file has the name of the old one, readers still see the old one, and
/// commits and steps of shrinking wait.
#[must_use = "readers see the old file until `publish`"]
pub struct Replacement<'a> {
    bolt: &'a Bolt,
    writer: MutexGuard<'a, Writer>,
    received: &'a Received,
}

impl<'a> Replacement<'a> {
    /// Waits for the commit or the step of shrinking that is under way, and renames the file to `db` in its directory.
    ///
    /// If the rename fails, nothing has changed. If the directory cannot be flushed, it is unknown which file a crash
    /// leaves under the name: `bolt` takes no more commits.
    pub(super) fn begin(bolt: &'a Bolt, received: &'a Received) -> io::Result<Self> {
        let mut writer = bolt.lock()?;
        let Received { disk, path, .. } = received;
        disk.rename(path, &path.with_file_name(snap::DATABASE))?;
        let dir = path.parent().unwrap_or(Path::new("."));
        disk.sync_dir(dir).inspect_err(|e| writer.broken = Some(e.into()))?;
        Ok(Self { bolt, writer, received })
    }

    /// Turns to the new file. Readers that have a root of the old one finish on it. Quick: two pointers change.
    pub fn publish(mut self) {
        let other = &*self.received.bolt;
        let mut writer = other.lock().expect("only this thread uses the received file");
        std::mem::swap(&mut *self.writer, &mut *writer);
        std::mem::swap(&mut *self.bolt.current(), &mut *other.current());
        // What readers still find in the old file says nothing about the new one.
        other.root().source.findings.connect(Arc::clone(&other.signal));
        self.bolt.root().source.findings.connect(Arc::clone(&self.bolt.signal));
        self.bolt.held.store(0, Ordering::Relaxed);
    }
}
