//! The directory of the `backup` command: naming backups, deleting old backups or setting them
//! aside, and writing the metrics file.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::{anyhow, bail};
use etch_gotext as go;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use time::{Duration, UtcDateTime};

use super::Compare;
use crate::download::{directory_of, target_of};

/// The pattern of a backup's file name, in which `0` stands for any digit. Files with other names are never
/// touched.
const PATTERN: &str = "etch-00000000-000000.db";

/// A directory of backups, locked against other runs.
pub struct Directory {
    path: PathBuf,
    _lock: File,
}

/// The backups that [`Directory::set_aside`] has moved.
pub struct SetAside {
    pub count: usize,
    /// The subdirectory that has the backups now.
    pub to: PathBuf,
    /// The name of the newest of these backups, and the reason for its move.
    pub why: String,
}

impl Directory {
    /// Opens and locks the directory, creating it if necessary. Deletes the partial files that a
    /// killed run has left.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.map_err(|e| anyhow!(go::io_error("mkdir", path, &e)))?;
        let lock = File::open(path).map_err(|e| anyhow!(go::io_error("open", path, &e)))?;
        // Ignore other lock errors: some file systems cannot lock a directory, and backups must
        // work there too.
        if flock(&lock, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            bail!("another backup is writing to {}", path.display());
        }
        let directory = Self { path: path.to_owned(), _lock: lock };
        directory.files(target_of)?.iter().try_for_each(|part| remove(part))?;
        Ok(directory)
    }

    /// The path of a backup that begins now. A name that is taken gives way to that of the next
    /// second, because the existing backup may have other data.
    pub fn next_path(&self) -> anyhow::Result<PathBuf> {
        let taken = self.files(|name| Some(name))?;
        let mut time = UtcDateTime::now();
        loop {
            let (year, month, day) = (time.year(), u8::from(time.month()), time.day());
            let (hour, minute, second) = time.as_hms();
            let name =
                format!("etch-{year:04}{month:02}{day:02}-{hour:02}{minute:02}{second:02}.db");
            let path = self.path.join(name);
            if !taken.contains(&path) {
                return Ok(path);
            }
            time += Duration::SECOND;
        }
    }

    /// Moves the backups that the backup `new` does not continue to a subdirectory, which is never
    /// pruned. A backup that cannot be read moves too. A damaged file stays, and is pruned by its age.
    pub fn set_aside(&self, new: &Path, compare: Compare) -> anyhow::Result<Option<SetAside>> {
        let mut moving = Vec::new();
        for old in self.files(|name| Some(name))?.into_iter().filter(|path| path != new) {
            let why = match compare(&old, new) {
                Ok(why) => why,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
                Err(error) => Some(format!("cannot be read: {}", go::os_error_text(&error))),
            };
            moving.extend(why.map(|why| (old, why)));
        }
        let Some((newest, why)) = moving.last() else { return Ok(None) };
        let why = format!("{} {why}", newest.file_name().unwrap_or_default().display());
        let stem = new.file_stem().unwrap_or_default().to_string_lossy();
        let to = self.path.join(stem.replace("etch", "before"));
        // The directory must be new, so that no move replaces a file.
        let created = DirBuilder::new().mode(0o700).create(&to);
        created.map_err(|e| anyhow!(go::io_error("mkdir", &to, &e)))?;
        for (old, _) in &moving {
            let moved = fs::rename(old, to.join(old.file_name().unwrap_or_default()));
            moved.map_err(|e| anyhow!(go::io_error("rename", old, &e)))?;
        }
        Ok(Some(SetAside { count: moving.len(), to, why }))
    }

    /// Deletes all but the newest `keep` backups; 0 keeps all. The backup `new` is never deleted,
    /// even if the clock was set back.
    pub fn prune(&self, new: &Path, keep: u64) -> anyhow::Result<()> {
        let Some(others) = keep.checked_sub(1) else { return Ok(()) };
        let files = self.files(|name| Some(name))?;
        let newest_first = files.iter().rev().filter(|path| *path != new);
        newest_first.skip(others.try_into().unwrap_or(usize::MAX)).try_for_each(|old| remove(old))
    }

    /// The files for whose names `backup_of` returns the name of a backup, oldest first.
    fn files(&self, backup_of: fn(&str) -> Option<&str>) -> anyhow::Result<Vec<PathBuf>> {
        let failed = |e| anyhow!(go::io_error("read", &self.path, &e));
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            let is_backup = |name: &str| name.replace(|c: char| c.is_ascii_digit(), "0") == PATTERN;
            if name.to_str().and_then(backup_of).is_some_and(is_backup) {
                found.push(self.path.join(name));
            }
        }
        found.sort();
        Ok(found)
    }
}

fn remove(path: &Path) -> anyhow::Result<()> {
    fs::remove_file(path).map_err(|e| anyhow!(go::io_error("remove", path, &e)))
}

/// Writes the time of a successful backup for Prometheus' node exporter. The file is world-readable
/// because the exporter runs as another user, and is replaced atomically.
///
/// `source` is the ID of the member that was copied. The alerts find the backup's cluster by
/// comparing the label with that of `etcd_server_id`.
pub fn write_metrics(path: &Path, source: u64) -> anyhow::Result<()> {
    const NAME: &str = "etch_backup_last_success_seconds";
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let text = format!(
        "# HELP {NAME} Unix time of the last successful backup.\n# TYPE {NAME} gauge\n\
         {NAME}{{server_id=\"{source:x}\"}} {now}\n"
    );
    let write = || -> io::Result<File> {
        let mut file = tempfile::NamedTempFile::new_in(directory_of(path))?;
        file.write_all(text.as_bytes())?;
        file.as_file().set_permissions(Permissions::from_mode(0o644))?;
        Ok(file.persist(path)?)
    };
    write().map(drop).map_err(|e| anyhow!(go::io_error("write", path, &e)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_backups_and_their_parts_are_deleted() {
        let temp = tempfile::tempdir().expect("a directory");
        let dated = |year: u32| format!("etch-{year}0101-021500.db");
        let others =
            ["etch-before-upgrade.db".to_owned(), dated(2001) + ".gz", "s.db.part".to_owned()];
        let parts = [dated(2005) + ".etch-0123abcd.part"];
        for name in (2001..2005).map(dated).chain(parts).chain(others.clone()) {
            fs::write(temp.path().join(name), "").expect("a file");
        }
        let count = || fs::read_dir(&temp).expect("it can be read").count();
        let directory = Directory::open(temp.path()).expect("it opens");
        assert!(
            Directory::open(temp.path())
                .is_err_and(|why| why.to_string().starts_with("another backup"))
        );
        let new = temp.path().join(dated(2002));
        directory.prune(&new, 0).expect("nothing to delete");
        assert_eq!(count(), 7);
        directory.prune(&new, 2).expect("they are deleted");
        assert_eq!(count(), 5);
        assert!(
            [dated(2002), dated(2004)]
                .iter()
                .chain(&others)
                .all(|name| temp.path().join(name).exists())
        );
    }
}
