//! The file system abstraction through which all storage I/O goes.
//!
//! [`Disk`], [`File`] and [`Mapping`] are implemented for the real file system in `real`, and for
//! an in-memory file system with simulated crashes in `mem`. Only tests use `mem`, which needs the
//! cargo feature `mem-fs`.
//!
//! The traits have only the operations that the file formats need, so that a simulation can lose,
//! tear, reorder or fail each of them.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

mod map;
#[cfg(any(test, feature = "mem-fs"))]
pub mod mem;
pub mod real;
mod residency;
pub mod space;

pub(crate) use map::prefetch;
pub use map::probe_page_cache;
#[cfg(any(test, feature = "mem-fs"))]
pub use mem::MemDisk;
pub use real::RealDisk;

/// Whether an error means that there is no more room: the disk is full, or the user's quota is.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// How [`Disk::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// An existing file, for reading only.
    Read,
    /// An existing file, for reading and writing.
    Write,
    /// A new file, for reading and writing, mode 0600. An error if it is there already.
    Create,
}

/// A file system: directories and names. Every call may fail, and none of them may panic.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>>;
    /// Names of the entries of a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Whether the path names a file or a directory. Only `NotFound` gives false.
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// Makes a directory and its parents, mode 0700.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Renames, replacing what was there. Durable after [`Disk::sync_dir`] of the directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Renames a file, or fails with `AlreadyExists` if `to` exists. The default implementation is
    /// not atomic, so it is only for disks that one thread uses at a time.
    fn rename_new(&self, from: &Path, to: &Path) -> io::Result<()> {
        if self.exists(to)? {
            Err(io::ErrorKind::AlreadyExists.into())
        } else {
            self.rename(from, to)
        }
    }

    /// Removes a file. Durable after [`Disk::sync_dir`] of its directory.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and all below it. Durable after [`Disk::sync_dir`] of its parent.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Makes the entries of a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// An open file. Methods take `&self` and explicit offsets. The caller must ensure that there is
/// only one writer.
pub trait File: Send + Sync {
    /// Reads at most `buf.len()` bytes at `offset`; 0 at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Reads `len` bytes, or fewer at the end of the file, bypassing the page cache if possible.
    fn read_uncached(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        read_range(self, offset, len)
    }
    /// Writes all of `buf` at `offset`, growing the file where needed.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Makes what was written durable, with the length needed to read it back (fdatasync).
    fn sync(&self) -> io::Result<()>;
    /// Returns the error that closing the file would report, such as the failed upload of a mounted
    /// bucket. A sync includes this check, unless the disk ignores syncs.
    fn finish(&self) -> io::Result<()> {
        Ok(())
    }
    /// Drops a synced range from the page cache. This is only a hint, and a no-op on some systems.
    fn evict(&self, _bytes: Range<u64>) {}
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// True if the file holds no byte.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Truncates the file to `len` bytes, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Preallocates the range `from..to`, extending the file if necessary, so that later writes
    /// there need no new blocks. If there is not enough space, [`is_full`] is true of the error.
    ///
    /// Pass the end of the already allocated part as `from`. Some file systems (XFS, ZFS) require
    /// free space for the whole range, even where blocks are already allocated.
    fn allocate(&self, from: u64, to: u64) -> io::Result<()>;
    /// Returns whether `path` still refers to this open file.
    fn is_at(&self, path: &Path) -> io::Result<bool>;
    /// Tries to take an exclusive `flock` without blocking. Returns false if another process holds
    /// the lock. The lock is released when the last handle is closed.
    fn try_lock(&self) -> io::Result<bool>;
    /// Like [`File::try_lock`], but takes a shared lock. Network file systems grant only shared
    /// locks on a file that is opened read-only.
    fn try_lock_shared(&self) -> io::Result<bool> {
        self.try_lock()
    }
    /// Like [`File::try_lock`], but takes the kind of lock that etcd takes on a WAL segment. The file
    /// must be open for writing.
    fn try_lock_segment(&self) -> io::Result<bool> {
        self.try_lock()
    }
    /// Maps the first `len` bytes read-only. Later writes may or may not be visible, so the caller
    /// must read only bytes written before this call. The caller must not truncate a part of the
    /// file that is still read through a mapping.
    fn map(&self, len: u64) -> io::Result<Arc<dyn Mapping>>;
    /// Returns whether mappings reflect later writes, so that a mapping can be reused across
    /// commits.
    fn views_are_live(&self) -> bool {
        false
    }
    /// Like [`File::map`], but `len` may exceed the length of a growing file. If
    /// [`File::views_are_live`] is true, the part past the end must not be read until the file has
    /// grown over it. Otherwise the mapping stops at the end of the file.
    fn map_ahead(&self, len: u64) -> io::Result<Arc<dyn Mapping>> {
        self.map(len.min(self.len()?))
    }
}

/// A read-only view of the start of a file: a memory mapping for a real file, or a copy for
/// `MemDisk`.
pub trait Mapping: Send + Sync {
    /// The bytes of the view.
    fn bytes(&self) -> &[u8];
    /// Returns whether this range is in the page cache. This is only a hint, and is true if
    /// unknown.
    fn is_cached(&self, bytes: Range<usize>) -> bool;
    /// Starts loading exactly this range into the page cache, without read-ahead.
    fn fetch(&self, bytes: Range<usize>);
    /// Sets the current time, which expires the results that [`Mapping::is_cached`] has cached.
    fn set_time(&self, _now_s: u64) {}
}

/// Turns `NotFound` into `None`. No other error means that a file is absent.
pub fn absent_as_none<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Like [`Disk::sync_dir`], but skips a directory that cannot be synced at all. The parent of the
/// data directory often belongs to another user, and a process without read permission can work
/// below it but cannot sync it. The parent of a mount point may be in a read-only image, for which
/// `fsync` returns `EINVAL` or `EROFS`.
pub fn sync_dir_above(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};

    match disk.sync_dir(dir) {
        Err(e) if matches!(e.kind(), PermissionDenied | InvalidInput | ReadOnlyFilesystem) => {
            Ok(())
        }
        done => done,
    }
}

/// Writes a range of the file again with its current content, so that the next sync makes the range
/// durable. After a failed write to the device, Linux keeps the pages in its cache and marks them as
/// clean. Any process can then read the pages, but no sync writes them.
pub(crate) fn rewrite(file: &dyn File, bytes: Range<u64>) -> io::Result<()> {
    const PIECE: usize = 128 << 10;
    for at in bytes.clone().step_by(PIECE) {
        let len = (bytes.end - at).min(PIECE as u64) as usize;
        file.write_at(&read_range(file, at, len)?, at)?;
    }
    Ok(())
}

/// The whole file, read in one go.
pub fn read_all(file: &dyn File) -> io::Result<Vec<u8>> {
    read_range(file, 0, usize::try_from(file.len()?).map_err(io::Error::other)?)
}

/// Reads `len` bytes, or fewer at the end of the file.
fn read_range(file: &(impl File + ?Sized), offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let mut at = 0;
    while at < len {
        match file.read_at(&mut bytes[at..], offset + at as u64)? {
            0 => break,
            n => at += n,
        }
    }
    bytes.truncate(at);
    Ok(bytes)
}
