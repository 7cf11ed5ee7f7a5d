//! Raft snapshot files, named `<term>-<index>.snap`. They hold the cluster membership at that point
//! of the log. The keys are in the `db` file.
//!
//! This module saves snapshot files atomically, loads the newest intact file that the WAL has a
//! record of, and removes old files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crc32c::crc32c;
use etch_api::pb::raftpb::Snapshot;
use etch_api::pb::{snappb, walpb};
use prost::Message;

use crate::fs::{Disk, Open, read_all};
use crate::wal::{self, WalError};

mod v2;

pub use v2::{MemberRecord, MembersV2, decode_v2, encode_v2, has_v2_content};

/// How many snapshot files are kept, as in etcd.
pub const KEEP: usize = 5;

/// The name of the database in the directory of snapshots.
pub const DATABASE: &str = "db";

/// The temporary name of the `member` directory until a restore is complete.
pub const RESTORING: &str = "member.restoring";

/// Whether there is a database that the leader sent for this index.
pub fn was_sent(disk: &dyn Disk, snap_dir: &Path, index: u64) -> io::Result<bool> {
    disk.exists(&snap_dir.join(database_name(index)))
}

/// Durably renames the database that the leader sent for `index` to `db`. Returns false if there is
/// no such file.
///
/// Startup needs this if the member stopped after recording the snapshot in the WAL, but before
/// replacing `db`.
pub fn adopt_database(disk: &dyn Disk, snap_dir: &Path, index: u64) -> io::Result<bool> {
    let sent = snap_dir.join(database_name(index));
    if !disk.exists(&sent)? {
        return Ok(false);
    }
    disk.rename(&sent, &snap_dir.join(DATABASE))?;
    disk.sync_dir(snap_dir)?;
    Ok(true)
}

/// Returns the newest [valid snapshot record](wal::valid_snapshots) in `wal_dir` that `accepts`.
///
/// The names of the files in `snap_dir` tell where to look first, so that the older segments are not
/// read. The result does not depend on the files.
pub fn newest_record(
    disk: &dyn Disk,
    snap_dir: &Path,
    wal_dir: &Path,
    accepts: impl Fn(&walpb::Snapshot) -> Result<bool, WalError>,
) -> Result<Option<walpb::Snapshot>, WalError> {
    let names = disk.list(snap_dir).unwrap_or_default();
    let mut indexes: Vec<u64> = names.iter().filter_map(|n| Some(parse_name(n)?.1)).collect();
    indexes.sort_unstable();
    for from in indexes.into_iter().rev().chain([0]) {
        for record in wal::valid_snapshots_from(disk, wal_dir, from)?.into_iter().rev() {
            if accepts(&record)? {
                return Ok(Some(record));
            }
        }
    }
    Ok(None)
}

/// Returns the file name of the database that the leader sends for `index`.
pub fn database_name(index: u64) -> String {
    format!("{index:016x}.snap.db")
}

/// An error with a snapshot file.
#[derive(Debug, thiserror::Error)]
pub enum SnapError {
    /// An I/O operation failed.
    #[error("snap: {path}: {error}")]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        #[source]
        error: io::Error,
    },
    /// The snapshot file is corrupt.
    #[error("snap: {path}: {what}")]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// A description of the corruption.
        what: &'static str,
    },
}

/// The result of [`Snapshotter::find`]: a snapshot, and the corrupt files that were skipped.
#[derive(Clone, Debug, Default)]
pub struct Loaded {
    /// The snapshot, if there is one.
    pub snapshot: Option<Snapshot>,
    /// Newer files that could not be read.
    pub broken: Vec<PathBuf>,
}

/// Manages the snapshot files in one directory.
#[derive(Clone)]
pub struct Snapshotter {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl Snapshotter {
    /// Creates a snapshotter for `dir`, which must exist.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self { disk, dir: dir.into() }
    }

    /// Durably writes a snapshot file. Write the WAL's snapshot record only after this has
    /// succeeded.
    pub fn save(&self, snapshot: &Snapshot) -> Result<PathBuf, SnapError> {
        let path = self.dir.join(file_name(snapshot));
        let tmp = self.dir.join(format!("{}.tmp", file_name(snapshot)));
        let bytes = encode(snapshot);
        let write = || {
            if self.disk.exists(&tmp)? {
                self.disk.remove(&tmp)?;
            }
            let file = self.disk.open(&tmp, Open::Create)?;
            file.write_at(&bytes, 0)?;
            file.sync()?;
            self.disk.rename(&tmp, &path)?;
            self.disk.sync_dir(&self.dir)
        };
        match write() {
            Ok(()) => Ok(path),
            Err(error) => {
                // Remove the partial file, especially since the disk may be full.
                let _ = self.disk.remove(&tmp);
                Err(SnapError::Io { path, error })
            }
        }
    }

    /// Removes the temporary files left by an interrupted save, or by an interrupted etcd
    /// defragmentation, whose file is as large as the database. The caller must hold the database's
    /// lock.
    pub fn remove_unfinished(&self) -> Result<Vec<PathBuf>, SnapError> {
        let unfinished = |n: &&String| n.ends_with(".snap.tmp") || n.starts_with("db.tmp");
        self.list()?.iter().filter(unfinished).map(|name| self.remove(name)).collect()
    }

    /// The newest intact snapshot that the log has a record of. No file is changed.
    pub fn find(&self, notes: &[walpb::Snapshot]) -> Result<Loaded, SnapError> {
        let noted = |s: &Snapshot| {
            let (index, term) = position(s);
            notes.iter().any(|n| n.index() == index && n.term() == term)
        };
        let mut loaded = Loaded::default();
        for name in self.snapshots()?.into_iter().rev() {
            let path = self.dir.join(name);
            match read(self.disk.as_ref(), &path) {
                Ok(snapshot) if noted(&snapshot) => {
                    loaded.snapshot = Some(snapshot);
                    break;
                }
                Ok(_) => {}
                Err(SnapError::Corrupt { path, .. }) => loaded.broken.push(path),
                Err(error) => return Err(error),
            }
        }
        Ok(loaded)
    }

    /// Removes the oldest snapshots until `keep` are left; 0 keeps all. Returns what was removed.
    pub fn purge(&self, keep: usize) -> Result<Vec<PathBuf>, SnapError> {
        if keep == 0 {
            return Ok(Vec::new());
        }
        let names = self.snapshots()?;
        let surplus = names.len().saturating_sub(keep);
        names[..surplus].iter().map(|name| self.remove(name)).collect()
    }

    /// Returns the file system of the snapshot files.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns the directory of the snapshot files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the `db` file.
    pub fn database(&self) -> PathBuf {
        self.dir.join(DATABASE)
    }

    /// Returns the path at which a database that the leader sends for `index` is stored until it is
    /// installed.
    pub fn db_path(&self, index: u64) -> PathBuf {
        self.dir.join(database_name(index))
    }

    /// Removes the received databases (`*.snap.db`) whose index is below `index`, and returns their
    /// paths.
    pub fn release_dbs(&self, index: u64) -> Result<Vec<PathBuf>, SnapError> {
        let stale = |name: &String| {
            let sent = name.strip_suffix(".snap.db").and_then(hex);
            sent.is_some_and(|sent| sent < index)
        };
        self.list()?.iter().filter(|n| stale(n)).map(|name| self.remove(name)).collect()
    }

    /// Names of the snapshot files, oldest first.
    fn snapshots(&self) -> Result<Vec<String>, SnapError> {
        let mut names = self.list()?;
        names.retain(|n| parse_name(n).is_some());
        Ok(names)
    }

    fn list(&self) -> Result<Vec<String>, SnapError> {
        self.disk.list(&self.dir).map_err(|error| SnapError::Io { path: self.dir.clone(), error })
    }

    fn remove(&self, name: &str) -> Result<PathBuf, SnapError> {
        let path = self.dir.join(name);
        match self.disk.remove(&path) {
            Ok(()) => Ok(path),
            Err(error) => Err(SnapError::Io { path, error }),
        }
    }
}

/// The name of a snapshot's file.
pub fn file_name(snapshot: &Snapshot) -> String {
    let (index, term) = position(snapshot);
    name_at(term, index)
}

/// The name of the file of the snapshot with this term and index.
pub fn name_at(term: u64, index: u64) -> String {
    format!("{term:016x}-{index:016x}.snap")
}

/// Encodes a snapshot as the content of a `.snap` file.
pub fn encode(snapshot: &Snapshot) -> Vec<u8> {
    let data = snapshot.encode_to_vec();
    snappb::Snapshot::of(crc32c(&data), data.into()).encode_to_vec()
}

/// Reads one snapshot file.
pub fn read(disk: &dyn Disk, path: &Path) -> Result<Snapshot, SnapError> {
    let bytes = disk.open(path, Open::Read).and_then(|file| read_all(file.as_ref()));
    let bytes = bytes.map_err(|error| SnapError::Io { path: path.into(), error })?;
    decode(&bytes).map_err(|what| SnapError::Corrupt { path: path.into(), what })
}

/// Decodes the content of a `.snap` file, and verifies its checksum.
pub fn decode(bytes: &[u8]) -> Result<Snapshot, &'static str> {
    if bytes.is_empty() {
        return Err("the file is empty");
    }
    let envelope = snappb::Snapshot::decode(bytes).map_err(|_| "not a snapshot file")?;
    let data = envelope.data();
    if data.is_empty() || envelope.crc() == 0 {
        return Err("the snapshot is empty");
    }
    if crc32c(data) != envelope.crc() {
        return Err("the checksum is wrong");
    }
    Snapshot::decode(data).map_err(|_| "not a snapshot")
}

/// Returns the snapshot's index and term.
fn position(snapshot: &Snapshot) -> (u64, u64) {
    snapshot.metadata.as_ref().map_or((0, 0), |m| (m.index(), m.term()))
}

/// Parses the term and index from the name of a snapshot file.
fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (term, index) = name.strip_suffix(".snap")?.split_once('-')?;
    Some((hex(term)?, hex(index)?))
}

fn hex(digits: &str) -> Option<u64> {
    let whole = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_hexdigit());
    whole.then(|| u64::from_str_radix(digits, 16).ok()).flatten()
}

#[cfg(test)]
mod tests;
