//! A [`Disk`] for the directory of a `file://` URL. It detects an unmounted volume, and keeps new
//! files owned by the archive's owner.

use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etch_disk::fs::{Disk, File, Open, RealDisk, absent_as_none};
use parking_lot::Mutex;

/// A directory that every archive has, and that only members create.
const TIMELINES: &str = "timelines";

#[derive(Clone)]
pub(crate) struct Directory {
    pub root: PathBuf,
    /// The device ID of the file system on which the archive was last seen. Shared between clones.
    device: Arc<Mutex<Option<u64>>>,
}

impl Directory {
    pub fn new(root: PathBuf) -> Self {
        Self { root, device: Arc::default() }
    }

    /// Fails if the archive's volume has been unmounted. Objects written to the empty mount point
    /// would be hidden by the next mount.
    pub fn check_mounted(&self) -> io::Result<()> {
        // A missing root directory is reported by the store operation itself.
        let root = absent_as_none(self.root.metadata())
            .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", self.root.display())))?;
        let Some(root) = root else { return Ok(()) };
        let timelines = self.root.join(TIMELINES).metadata();
        let mut device = self.device.lock();
        if let Ok(timelines) = timelines {
            *device = Some(timelines.dev());
        } else if device.is_some_and(|device| device != root.dev()) {
            return Err(io::Error::other(format!(
                "{} is on another file system than before, and has no archive: mount its volume, or restart to use \
                 this one",
                self.root.display()
            )));
        }
        Ok(())
    }

    /// If the root user created `path`, changes its owner to the archive's owner, who could not
    /// read it otherwise.
    fn keep_owner(&self, path: &Path) {
        // Lossy: the backup must go on even if the owner cannot be changed.
        if path.symlink_metadata().is_ok_and(|created| created.uid() == 0)
            && let Ok(owner) = self.root.join(TIMELINES).metadata()
            && owner.uid() != 0
        {
            // Ignore errors: a container may lack `CAP_CHOWN`, and that must not stop the backup.
            let _ = lchown(path, Some(owner.uid()), Some(owner.gid()));
        }
    }
}

impl Disk for Directory {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let file = RealDisk::new().piecewise().open(path, how)?;
        if how == Open::Create {
            self.keep_owner(path);
        }
        Ok(file)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut missing = Vec::new();
        for above in dir.ancestors() {
            if above.try_exists()? {
                break;
            }
            missing.push(above);
        }
        RealDisk::new().create_dir_all(dir)?;
        missing.into_iter().for_each(|dir| self.keep_owner(dir));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk::new().list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk::new().exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk::new().rename(from, to)
    }

    fn rename_new(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk::new().rename_new(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk::new().remove(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        RealDisk::new().remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk::new().sync_dir(dir)
    }
}
