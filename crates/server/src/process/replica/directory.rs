//! The data directory of a replica. It is a separate subdirectory, so that a replica never deletes
//! a member's files, and a member never starts on a replica's files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use etch_gotext::os_error_text;
use sha2::{Digest as _, Sha256};

/// `DATA/replica`, locked. The node's files are deleted on drop, unless the process exits first.
pub(super) struct Directory {
    path: PathBuf,
    _lock: File,
}

/// The lock file. It also shows that the directory is a replica's.
const LOCK: &str = "replica.lock";
/// The snapshot files that keep discarded databases. The first is never replaced: after a second
/// attempt at a restore, only the first has the writes from before the disaster.
const KEPT: [&str; 2] = ["kept-1.db", "kept-2.db"];

/// Fails if a new member is about to start in the data directory of a replica. The flag
/// `--replica-of` may have been dropped by mistake, and the replica's clients would then write to an
/// empty cluster.
pub fn check_unused(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join("replica");
    if path.join(LOCK).exists() && !data_dir.join("member").exists() {
        bail!("{} is the directory of a replica: give --replica-of, or delete it", path.display());
    }
    Ok(())
}

impl Directory {
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        let path = data_dir.join("replica");
        let has_member = |dir: &Path| dir.join("member").exists() && !dir.join(LOCK).exists();
        if let Some(dir) = [data_dir, &path].into_iter().find(|dir| has_member(dir)) {
            bail!(
                "--replica-of: {} has the data of a member; give the replica another --data-dir",
                dir.display()
            );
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

    /// Deletes the node's files, but no kept snapshot file. Performs blocking I/O.
    pub fn clear(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.path.join("member")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Turns the database of the stopped node into a snapshot file that only the operator deletes,
    /// and returns its path. Performs blocking I/O.
    pub fn keep_database(&self) -> io::Result<PathBuf> {
        let [first, second] = KEPT.map(|name| self.path.join(name));
        let path = if first.try_exists()? { second } else { first };
        fs::rename(self.path.join("member/snap/db"), &path)?;
        // A snapshot file is a database followed by its SHA-256.
        let mut file = File::options().read(true).append(true).open(&path)?;
        let mut reader = BufReader::with_capacity(1 << 20, &file);
        let mut sum = Sha256::new();
        while let bytes @ [_, ..] = reader.fill_buf()? {
            sum.update(bytes);
            let len = bytes.len();
            reader.consume(len);
        }
        file.write_all(&sum.finalize())?;
        file.sync_all()?;
        File::open(&self.path)?.sync_all()?;
        Ok(path)
    }

    /// Returns the paths of the kept snapshot files. Performs blocking I/O.
    pub fn kept_files(&self) -> Vec<String> {
        let paths = KEPT.iter().map(|name| self.path.join(name));
        paths.filter(|path| path.exists()).map(|path| path.display().to_string()).collect()
    }

    /// Creates the file into which the source's database is downloaded.
    pub fn create_database(&self) -> io::Result<File> {
        // Recreate the lock file, in case the whole directory was deleted.
        create(&self.path, LOCK)?;
        create(&self.path.join("member/snap"), "db")
    }
}

fn create(dir: &Path, name: &str) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    File::options().write(true).create(true).truncate(true).mode(0o600).open(dir.join(name))
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Ignore errors, since the next start deletes any remaining files.
        let _ = self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_and_the_last_kept_database_outlive_the_process() {
        let temp = tempfile::tempdir().unwrap();
        for content in ["first", "second", "third"] {
            let directory = Directory::open(temp.path()).unwrap();
            directory.create_database().unwrap().write_all(content.as_bytes()).unwrap();
            directory.keep_database().unwrap();
        }
        let files = Directory::open(temp.path()).unwrap().kept_files();
        let kept: Vec<_> = files.iter().map(|path| fs::read(path).unwrap()).collect();
        let snapshot = |content: &[u8]| [content, &Sha256::digest(content)].concat();
        assert_eq!(kept, [snapshot(b"first"), snapshot(b"third")]);
    }
}
