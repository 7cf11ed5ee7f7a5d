//! The data directory of a replica. It is a separate subdirectory, so that a replica never deletes
//! a member's files, and a member never starts on a replica's files.
//!
//! A database moves from `member/snap/db` to `previous.db` when its node has ended. From there it is
//! deleted, or becomes `kept-NUMBER-rev-REVISION.db`. All functions perform blocking I/O.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use etch_disk::backend::open_read_only;
use etch_disk::fs::{RealDisk, absent_as_none};
use etch_gotext::os_error_text;
use etch_state::copies::CopyPosition;
use sha2::{Digest as _, Sha256};

/// `DATA/replica`, locked.
pub(super) struct Directory {
    path: PathBuf,
    _lock: File,
}

/// The lock file. It also shows that the directory is a replica's.
const LOCK: &str = "replica.lock";
/// The file with the ID of the cluster from which the last complete copy came.
const CLUSTER_ID: &str = "cluster-id";
/// The maximum number of kept files.
const KEPT_MAX: usize = 3;
/// Ends the name of a file that is kept only because a compaction has prevented the comparison.
const UNCOMPARED: &str = "-uncompared.db";
/// The size of a database is a multiple of this number, so a remainder is the checksum.
const SECTOR_BYTES: u64 = 512;

/// Fails if a new member is about to start in the data directory of a replica. The flag
/// `--replica-of` may have been dropped by mistake, and the replica's clients would then write to an
/// empty cluster.
pub fn check_unused(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join("replica");
    // Lossy: a replica of this user cannot have used a directory that the user may not enter.
    let is_foreign =
        path.join(LOCK).try_exists().is_err_and(|e| e.kind() == io::ErrorKind::PermissionDenied);
    if !has(data_dir, "member")? && !is_foreign && has(&path, LOCK)? {
        bail!("{} is the directory of a replica: give --replica-of, or delete it", path.display());
    }
    Ok(())
}

/// Whether `dir` has an entry of this name.
fn has(dir: &Path, name: &str) -> anyhow::Result<bool> {
    match dir.join(name).try_exists() {
        // The user may have a file with the name of the replica's directory.
        Err(e) if e.kind() == std::io::ErrorKind::NotADirectory => Ok(false),
        found => found.map_err(|e| anyhow!("{}: {}", dir.display(), os_error_text(&e))),
    }
}

impl Directory {
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let path = data_dir.join("replica");
        for dir in [data_dir, &path] {
            if has(dir, "member")? && !has(dir, LOCK)? {
                bail!(
                    "--replica-of: {} has the data of a member; give the replica another --data-dir",
                    dir.display()
                );
            }
        }
        let failed = |error| anyhow!("{}: {}", path.display(), os_error_text(&error));
        let lock = create(&path, LOCK).map_err(failed)?;
        lock.try_lock().map_err(|_| anyhow!("{} is in use by another process", path.display()))?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the path that the replica's node uses as its data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the node's database.
    pub fn database(&self) -> PathBuf {
        self.path.join("member/snap/db")
    }

    /// Returns the path of the database that waits for a comparison with a source.
    pub fn previous(&self) -> PathBuf {
        self.path.join("previous.db")
    }

    /// Whether the node's database is a complete copy. The node creates its WAL after the download.
    pub fn has_complete_database(&self) -> io::Result<bool> {
        Ok(self.path.join("member/wal").try_exists()? && self.database().try_exists()?)
    }

    /// Counts an attempt to apply the node's log, and returns the number of earlier attempts. The
    /// count is the size of a file among the node's files.
    pub fn count_log_attempt(&self) -> io::Result<u64> {
        let path = self.path.join("member/log-attempts");
        let file = File::options().append(true).create(true).mode(0o600).open(path)?;
        let earlier = file.metadata()?.len();
        file.set_len(earlier + 1).map(|()| earlier)
    }

    /// Deletes the node's files, but no snapshot file.
    pub fn clear(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.path.join("member")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the cluster of the last complete copy, if it is known.
    pub fn cluster(&self) -> io::Result<Option<u64>> {
        let text = absent_as_none(fs::read(self.path.join(CLUSTER_ID)))?.unwrap_or_default();
        Ok(u64::from_str_radix(String::from_utf8_lossy(&text).trim(), 16).ok())
    }

    /// Reads the position of the previous database.
    pub fn previous_position(&self) -> io::Result<CopyPosition> {
        CopyPosition::read(&open_read_only(&RealDisk::new(), &self.previous())?, self.cluster()?)
    }

    /// Records the cluster of the copy that has just been downloaded.
    pub fn set_cluster(&self, cluster: u64) -> io::Result<()> {
        create(&self.path, CLUSTER_ID)?.write_all(format!("{cluster:x}\n").as_bytes())
    }

    /// Makes the previous database a durable snapshot file, which is a database followed by its
    /// SHA-256. The call can be repeated, also after an interruption.
    pub fn make_snapshot(&self) -> io::Result<()> {
        let mut file = File::options().read(true).append(true).open(self.previous())?;
        let size = file.metadata()?.len();
        if size % SECTOR_BYTES != Sha256::output_size() as u64 {
            file.set_len(size - size % SECTOR_BYTES)?;
            let mut reader = BufReader::with_capacity(1 << 20, &file);
            let mut sum = Sha256::new();
            while let bytes @ [_, ..] = reader.fill_buf()? {
                sum.update(bytes);
                let len = bytes.len();
                reader.consume(len);
            }
            file.write_all(&sum.finalize())?;
        }
        file.sync_all()?;
        File::open(&self.path)?.sync_all()
    }

    /// Turns the previous database into a kept file, and returns the path of that file.
    pub fn keep_previous(&self, revision: i64, is_uncompared: bool) -> io::Result<PathBuf> {
        self.make_snapshot()?;
        let number = self.numbered()?.last().map_or(1, |(last, _)| last.saturating_add(1));
        let ending = if is_uncompared { UNCOMPARED } else { ".db" };
        let path = self.path.join(format!("kept-{number}-rev-{revision}{ending}"));
        fs::rename(self.previous(), &path)?;
        File::open(&self.path)?.sync_all()?;
        Ok(path)
    }

    /// Returns the kept files that exceed [`KEPT_MAX`].
    pub fn surplus_files(&self) -> io::Result<Vec<PathBuf>> {
        Ok(surplus(self.numbered()?.into_iter().map(|(_, path)| path).collect()))
    }

    /// Returns the paths of all kept files, oldest first.
    pub fn kept_files(&self) -> Vec<String> {
        // Lossy: the list is only reported.
        let files = self.numbered().unwrap_or_default();
        files.into_iter().map(|(_, path)| path.display().to_string()).collect()
    }

    /// Lists the files that [`Self::keep_previous`] has named, with their numbers, oldest first.
    fn numbered(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let number_of = |name: &str| -> Option<u64> {
            let stem = name.strip_suffix(UNCOMPARED).or(name.strip_suffix(".db"))?;
            let (number, revision) = stem.strip_prefix("kept-")?.split_once("-rev-")?;
            revision.parse::<i64>().and(number.parse()).ok()
        };
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            files.extend(entry.file_name().to_str().and_then(number_of).zip(Some(entry.path())));
        }
        files.sort();
        Ok(files)
    }

    /// Creates the file into which the source's database is downloaded.
    pub fn create_database(&self) -> io::Result<File> {
        // Recreate the lock file, in case the whole directory was deleted.
        create(&self.path, LOCK)?;
        create(&self.path.join("member/snap"), "db")
    }
}

/// Chooses the files to delete from `files`, which are sorted by age.
///
/// Ordinary restarts can leave uncompared files, so these go first. The oldest file of each kind goes
/// last: after many attempts at a restore, only that file has the writes from before the disaster.
/// The newest file always stays.
fn surplus(files: Vec<PathBuf>) -> Vec<PathBuf> {
    let differs = |path: &PathBuf| !path.to_string_lossy().ends_with(UNCOMPARED);
    let oldest = [true, false].map(|kind| files.iter().find(|path| differs(path) == kind));
    let mut others = files[..files.len().saturating_sub(1)].to_vec();
    others.sort_by_key(|path| (differs(path), oldest.contains(&Some(path))));
    others.truncate(files.len().saturating_sub(KEPT_MAX));
    others
}

fn create(dir: &Path, name: &str) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    File::options().write(true).create(true).truncate(true).mode(0o600).open(dir.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncompared_files_are_deleted_first() {
        // `d` is a file that differs from its source, and `u` is an uncompared file.
        for (kinds, deleted) in [("dddd", 1), ("uuuu", 1), ("uduu", 2), ("uddu", 0), ("dduu", 2)] {
            let name = |(i, kind)| format!("{i}{}", if kind == 'u' { UNCOMPARED } else { ".db" });
            let files: Vec<PathBuf> = kinds.char_indices().map(name).map(PathBuf::from).collect();
            assert_eq!(surplus(files.clone()), files[deleted..=deleted], "{kinds}");
            assert!(surplus(files[..KEPT_MAX].to_vec()).is_empty());
        }
    }
}
