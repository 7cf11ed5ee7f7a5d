//! The data directory of a replica. It is a separate subdirectory, so that a replica never deletes
//! a member's files, and a member never starts on a replica's files.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use etch_gotext::os_error_text;

/// `DATA/replica`, locked. Its data is deleted on drop, unless the process exits first.
pub(super) struct Directory {
    path: PathBuf,
    _lock: File,
}

/// The lock file. It also shows that the directory is a replica's.
const LOCK: &str = "replica.lock";

/// Refuses to begin a member where a replica has run: its `--replica-of` may have been lost, and its clients would write
/// to an empty cluster.
pub fn check_unused(data_dir: &Path) -> Result<(), String> {
    let path = data_dir.join("replica");
    if path.join(LOCK).exists() && !data_dir.join("member").exists() {
        return Err(format!(
            "{} is the directory of a replica: give --replica-of, or delete it",
            path.display()
        ));
    }
    Ok(())
}

impl Directory {
    pub fn open(data_dir: &Path) -> Result<Self, String> {
        let path = data_dir.join("replica");
        let has_member = |dir: &Path| dir.join("member").exists() && !dir.join(LOCK).exists();
        if let Some(dir) = [data_dir, &path].into_iter().find(|dir| has_member(dir)) {
            return Err(format!(
                "--replica-of: {} has the data of a member; give the replica another --data-dir",
                dir.display()
            ));
        }
        let failed = |error| format!("{}: {}", path.display(), os_error_text(&error));
        let lock = create(&path, LOCK).map_err(failed)?;
        lock.try_lock().map_err(|_| format!("{} is in use by another process", path.display()))?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the path that the replica's node uses as its data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Deletes the replica's data. Performs blocking I/O.
    pub fn clear(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.path.join("member")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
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
