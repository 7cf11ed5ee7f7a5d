//! The real file system: files of the operating system, locked as etcd locks them, made durable by `fdatasync`; on macOS
//! the standard library uses `F_FULLFSYNC` instead, which also flushes the drive's cache.
//!
//! A failed write or sync is returned to the caller, and must not be retried.

use std::fs::{DirBuilder, File as StdFile, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use etch_piecewise::Piecewise;
use rustix::fs::{CWD, FallocateFlags, RenameFlags};
use rustix::io::Errno;

use super::map::RealMapping;
use super::{Disk, File, Mapping, Open};

/// How often `fallocate` is retried after `EINTR` before preallocation is skipped.
const INTERRUPTIONS: u32 = 10;

/// The file system of this machine.
#[derive(Clone, Copy, Debug)]
pub struct RealDisk {
    flush: bool,
    is_piecewise: bool,
}

impl RealDisk {
    /// Creates a disk whose syncs reach the device.
    pub fn new() -> Self {
        Self { flush: true, is_piecewise: false }
    }

    /// Creates a disk that ignores syncs. A crash of the machine may lose or tear any write.
    pub fn without_flush() -> Self {
        Self { flush: false, is_piecewise: false }
    }

    /// Makes the disk write its files back [piece by piece](etch_piecewise), even if it ignores
    /// syncs. Use this for large files that may share a device with a running member's WAL.
    pub fn piecewise(self) -> Self {
        Self { is_piecewise: true, ..self }
    }
}

impl Default for RealDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let file = OpenOptions::new()
            .read(true)
            .write(how != Open::Read)
            .create_new(how == Open::Create)
            .mode(0o600)
            .open(path)?;
        let piecewise = self.is_piecewise.then(Piecewise::default);
        Ok(Arc::new(RealFile { file, flush: self.flush, piecewise }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            // A lossy conversion is fine: etch creates only UTF-8 names, and callers skip unknown
            // names.
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        match DirBuilder::new().recursive(true).mode(0o700).create(dir) {
            // The standard library also returns this error if its lookup of an existing directory fails.
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => match std::fs::metadata(dir) {
                Ok(metadata) if metadata.is_dir() => Ok(()),
                Err(lookup) if lookup.kind() != io::ErrorKind::NotFound => Err(lookup),
                _ => Err(e),
            },
            done => done,
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn rename_new(&self, from: &Path, to: &Path) -> io::Result<()> {
        // Unlike `RENAME_NOREPLACE`, a hard link also works on NFS, and fails if the target exists.
        std::fs::hard_link(from, to)?;
        std::fs::remove_file(from)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = StdFile::open(dir)?;
        if self.flush { dir.sync_all() } else { Ok(()) }
    }
}

/// Atomically swaps two files or directories. Fails with `Unsupported`, and changes nothing, if the
/// file system cannot do that.
pub fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    match rustix::fs::renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE) {
        Err(e @ (Errno::INVAL | Errno::NOSYS | Errno::NOTSUP)) => {
            Err(io::Error::new(io::ErrorKind::Unsupported, e))
        }
        done => done.map_err(io::Error::from),
    }
}

struct RealFile {
    file: StdFile,
    flush: bool,
    piecewise: Option<Piecewise>,
}

#[cfg(target_os = "linux")]
impl RealFile {
    /// One read with `O_DIRECT`. It opens the file again, since the flag would also apply to the writes.
    fn read_direct(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        use std::os::fd::AsRawFd as _;
        /// Address, offset and length must be multiples of the device's block.
        const BLOCK: usize = 4096;

        let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path)?;
        let skip = (offset % BLOCK as u64) as usize;
        let blocks = (skip + len).next_multiple_of(BLOCK);
        let mut buf = vec![0_u8; blocks + BLOCK];
        let start = buf.as_ptr().align_offset(BLOCK);
        let read = file.read_at(&mut buf[start..start + blocks], offset - skip as u64)?;
        buf.truncate(start + read.clamp(skip, skip + len));
        buf.drain(..start + skip);
        Ok(buf)
    }
}

impl File for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            match self.file.read_at(buf, offset) {
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                done => return done,
            }
        }
    }

    #[cfg(target_os = "linux")]
    fn read_uncached(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        use io::ErrorKind::{InvalidInput, NotFound, PermissionDenied, Unsupported};

        match self.read_direct(offset, len) {
            Ok(bytes) if bytes.len() == len => Ok(bytes),
            Err(e)
                if ![InvalidInput, NotFound, PermissionDenied, Unsupported].contains(&e.kind()) =>
            {
                Err(e)
            }
            // Fall back to an ordinary read if the direct read was short, or if direct reads are not available, for
            // example because `/proc` is missing.
            _ => super::read_range(self, offset, len),
        }
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        match &self.piecewise {
            Some(piecewise) => piecewise.write_all_at(&self.file, buf, offset),
            None => self.file.write_all_at(buf, offset),
        }
    }

    fn sync(&self) -> io::Result<()> {
        if !self.flush {
            return Ok(());
        }
        self.file.sync_data()?;
        self.finish()
    }

    fn finish(&self) -> io::Result<()> {
        self.piecewise.as_ref().map_or(Ok(()), |piecewise| piecewise.finish(&self.file))
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, bytes: std::ops::Range<u64>) {
        use rustix::fs::{Advice, fadvise};

        // Without a length, the advice would apply to the whole rest of the file.
        let len = std::num::NonZeroU64::new(bytes.end.saturating_sub(bytes.start));
        if self.flush && len.is_some() {
            let _ = fadvise(&self.file, bytes.start, len, Advice::DontNeed);
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        if from >= to {
            return Ok(());
        }
        let flags = FallocateFlags::empty();
        let mut tries = 0;
        loop {
            // On macOS, `fallocate` would also truncate a longer file.
            if !cfg!(target_os = "linux") {
                break;
            }
            match rustix::fs::fallocate(&self.file, flags, from, to - from) {
                Ok(()) => return Ok(()),
                Err(Errno::INTR) if tries < INTERRUPTIONS => tries += 1,
                // The file system lacks `fallocate`, or aborts it at every signal (tmpfs, FUSE and
                // network file systems under a profiler). Only set the length, and let the writes
                // allocate blocks.
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => break,
                Err(e) => return Err(e.into()),
            }
        }
        if self.len()? < to { self.file.set_len(to) } else { Ok(()) }
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        match std::fs::metadata(path) {
            Ok(there) => {
                let here = self.file.metadata()?;
                Ok((there.dev(), there.ino()) == (here.dev(), here.ino()))
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        }
    }

    fn try_lock(&self) -> io::Result<bool> {
        is_locked(self.file.try_lock())
    }

    fn try_lock_shared(&self) -> io::Result<bool> {
        is_locked(self.file.try_lock_shared())
    }

    /// Takes an open file description lock, which Linux keeps apart from `flock`. Taking both would
    /// fail on NFS, where they conflict.
    #[cfg(target_os = "linux")]
    #[allow(unsafe_code, reason = "rustix does not have this lock")]
    fn try_lock_segment(&self) -> io::Result<bool> {
        use std::os::fd::AsRawFd as _;

        // The length 0 selects the whole file.
        let lock = libc::flock {
            l_type: libc::F_WRLCK as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        // SAFETY: the call only reads `lock`, and the descriptor is open as long as `self` lives.
        if unsafe { libc::fcntl(self.file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) } == 0 {
            return Ok(true);
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EAGAIN | libc::EACCES) => Ok(false),
            // The kernel or the sandbox lacks this lock. etcd then uses `flock` too.
            Some(libc::EINVAL) => self.try_lock(),
            _ => Err(error),
        }
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn Mapping>> {
        Ok(Arc::new(RealMapping::new(&self.file, len)?))
    }

    fn views_are_live(&self) -> bool {
        true
    }

    fn map_ahead(&self, len: u64) -> io::Result<Arc<dyn Mapping>> {
        Ok(Arc::new(RealMapping::ahead(&self.file, len)?))
    }
}

fn is_locked(outcome: Result<(), TryLockError>) -> io::Result<bool> {
    match outcome {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(e)) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn files_and_directories_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new();
        disk.create_dir_all(&dir.path().join("a/b")).unwrap();
        disk.open(&dir.path().join("a/f"), Open::Create).unwrap();
        let mode =
            |p: &str| std::fs::metadata(dir.path().join(p)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("a"), mode("a/b"), mode("a/f")), (0o700, 0o700, 0o600));
        let again = disk.open(&dir.path().join("a/f"), Open::Create).err().unwrap();
        assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(disk.list(&dir.path().join("a")).unwrap(), ["b", "f"]);
    }

    #[test]
    fn bytes_lengths_and_views() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new();
        let file = disk.open(&dir.path().join("f"), Open::Create).unwrap();
        file.allocate(0, 10_000).unwrap();
        assert_eq!(file.len().unwrap(), 10_000);
        file.write_at(b"abc", 9_998).unwrap();
        assert_eq!(file.len().unwrap(), 10_001);
        file.sync().unwrap();
        let mut buf = [1; 8];
        assert_eq!(file.read_at(&mut buf, 9_996).unwrap(), 5);
        assert_eq!(&buf[..5], b"\0\0abc");
        assert_eq!(file.read_uncached(9_997, 3).unwrap(), b"\0ab");
        assert_eq!(file.read_uncached(9_999, 9_000).unwrap(), b"bc");
        let view = file.map(10_001).unwrap();
        assert_eq!(&view.bytes()[9_998..], b"abc");
        assert!(file.map(10_002).is_err(), "a view past the end would fault when read");
        file.set_len(4).unwrap();
        assert_eq!(file.read_at(&mut buf, 4).unwrap(), 0);
    }

    #[test]
    fn a_file_knows_whether_its_path_leads_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new();
        let path = dir.path().join("f");
        let file = disk.open(&path, Open::Create).unwrap();
        assert!(file.is_at(&path).unwrap());
        disk.rename(&path, &dir.path().join("g")).unwrap();
        assert!(!file.is_at(&path).unwrap() && file.is_at(&dir.path().join("g")).unwrap());
        disk.open(&path, Open::Create).unwrap();
        assert!(!file.is_at(&path).unwrap(), "another file of the same name");
    }

    #[test]
    fn names_are_exchanged() {
        let dir = tempfile::tempdir().unwrap();
        let one = dir.path().join("one");
        let other = dir.path().join("other");
        RealDisk::new().create_dir_all(&one.join("a")).unwrap();
        assert!(exchange(&one, &other).is_err() && one.join("a").is_dir());
        std::fs::write(&other, "b").unwrap();
        exchange(&one, &other).unwrap();
        assert!(other.join("a").is_dir() && std::fs::read(&one).unwrap() == b"b");
    }

    #[test]
    fn one_holder_of_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new();
        let path = dir.path().join("f");
        let first = disk.open(&path, Open::Create).unwrap();
        let second = disk.open(&path, Open::Write).unwrap();
        assert!(first.try_lock().unwrap());
        assert!(!second.try_lock().unwrap());
        drop(first);
        assert!(second.try_lock().unwrap());
    }
}
