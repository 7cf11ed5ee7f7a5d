//! A disk that refuses some calls, as permissions and mount points do.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use etch_disk::fs::{Disk, File, Open};

/// The calls that a [`RefusingDisk`] refuses.
#[derive(Clone, Copy)]
pub(super) enum Refuses {
    /// Any access to this path or below it.
    Access(&'static str),
    /// One access, with an I/O error. The counter has the number of accesses before that one, and
    /// is negative afterwards.
    Once(&'static AtomicI64),
    /// A sync of the root directory, which this user may enter but not read.
    SyncOfRoot,
    /// A rename into another directory, as if each directory were a file system of its own.
    Moves,
}

/// Forwards the calls that it does not refuse to another disk.
pub(super) struct RefusingDisk(pub Arc<dyn Disk>, pub Refuses);

impl RefusingDisk {
    fn enter(&self, path: &Path) -> io::Result<&dyn Disk> {
        match self.1 {
            Refuses::Access(to) if path.starts_with(to) => Err(ErrorKind::PermissionDenied.into()),
            Refuses::Once(left) if left.fetch_sub(1, Ordering::Relaxed) == 0 => {
                Err(io::Error::other("input/output error"))
            }
            _ => Ok(self.0.as_ref()),
        }
    }
}

impl Disk for RefusingDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        self.enter(path)?.open(path, how)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.enter(dir)?.list(dir)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.enter(path)?.exists(path)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.enter(dir)?.create_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if matches!(self.1, Refuses::Moves) && from.parent() != to.parent() {
            return Err(ErrorKind::CrossesDevices.into());
        }
        self.enter(from)?.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.enter(path)?.remove(path)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.enter(dir)?.remove_dir_all(dir)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if matches!(self.1, Refuses::SyncOfRoot) && dir == Path::new("/") {
            return Err(ErrorKind::PermissionDenied.into());
        }
        self.enter(dir)?.sync_dir(dir)
    }
}
