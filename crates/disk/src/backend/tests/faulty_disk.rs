//! Tests with failing reads and other faults that [`MemDisk`] does not simulate.

use std::io;
use std::sync::atomic::{AtomicI32, Ordering};

use super::*;
use crate::backend::{DatabaseReader, Scrub};
use crate::fs::{File, Mapping};

const FLIPPED: i32 = -1;

#[derive(Clone, Copy)]
enum FileFault {
    /// A read that includes the start of this page fails with this error number.
    Page(u64, i32),
    /// Like `Page`, while the variable has an error number. With `FLIPPED`, the page reads wrong.
    Changing(u64, &'static AtomicI32),
    /// Each file seems empty.
    EndOfFile,
    /// Reads work. Unless the variable is negative, a write of a meta page fails for lack of
    /// space after that many bytes.
    MetaWrite(&'static AtomicI32),
}

/// A disk or a file with a fault. Mappings work, as if all pages were cached.
struct Faulty<T>(T, FileFault);

impl Disk for Faulty<MemDisk> {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(Faulty(self.0.open(path, how)?, self.1)))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.0.exists(path)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.remove_dir_all(dir)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }
}

impl File for Faulty<Arc<dyn File>> {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let bytes = offset..offset + buf.len() as u64;
        match self.1 {
            FileFault::Page(id, errno) if bytes.contains(&(id * 4096)) => {
                Err(io::Error::from_raw_os_error(errno))
            }
            FileFault::Changing(id, errno) if bytes.contains(&(id * 4096)) => {
                let read = self.0.read_at(buf, offset);
                match errno.load(Ordering::Relaxed) {
                    0 => {}
                    FLIPPED => buf[(id * 4096 - offset) as usize] ^= 1,
                    errno => return Err(io::Error::from_raw_os_error(errno)),
                }
                read
            }
            FileFault::EndOfFile => Ok(0),
            _ => self.0.read_at(buf, offset),
        }
    }
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        if let FileFault::MetaWrite(bytes) = self.1
            && let Ok(bytes) = usize::try_from(bytes.load(Ordering::Relaxed))
            && offset < 2 * 4096
        {
            self.0.write_at(&buf[..bytes], offset)?;
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.write_at(buf, offset)
    }
    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        self.0.allocate(from, to)
    }
    fn is_at(&self, path: &Path) -> io::Result<bool> {
        self.0.is_at(path)
    }
    fn try_lock(&self) -> io::Result<bool> {
        self.0.try_lock()
    }
    fn map(&self, len: u64) -> io::Result<Arc<dyn Mapping>> {
        self.0.map(len)
    }
}

#[test]
fn a_scrub_reports_damage_only_for_a_bad_sector_in_a_used_page() {
    let disk = MemDisk::new();
    let mut batch = Batch::new();
    batch.put(Bucket::Key, &b"a"[..], Bytes::from_static(b"1"));
    open(&disk).commit(&mut batch).unwrap();
    // The commit has freed page 3, the first root.
    let used: Vec<_> = open(&disk).root().census.heads.within(0..5).collect();
    assert_eq!(used, [2, 4]);
    let found = |errno| {
        vec![format!("db page 4: the disk cannot read it: {}", io::Error::from_raw_os_error(errno))]
    };
    for (page, errno, error, damage) in [
        (3, libc::EIO, None, vec![]),
        (4, libc::EIO, None, found(libc::EIO)),
        (4, libc::ENODATA, None, found(libc::ENODATA)),
        (4, libc::EILSEQ, None, found(libc::EILSEQ)),
        (4, libc::ENOMEM, Some(libc::ENOMEM), vec![]),
    ] {
        let faulty = Faulty(disk.clone(), FileFault::Page(page, errno));
        let bolt = Bolt::open(Arc::new(faulty), db(), OPTIONS).unwrap();
        let result = bolt.scrub(&mut Scrub::new(0), 1 << 20);
        assert_eq!(result.err().map(|e| e.raw_os_error().unwrap()), error, "page {page}");
        assert_eq!(bolt.damage().iter().map(ToString::to_string).collect::<Vec<_>>(), damage);
    }
}

#[test]
fn a_page_is_unreadable_until_a_later_pass_verifies_it_but_wrong_content_stays_damage() {
    static ERRNO: AtomicI32 = AtomicI32::new(0);
    let faulty = Faulty(MemDisk::new(), FileFault::Changing(3, &ERRNO));
    let bolt = Bolt::open(Arc::new(faulty), db(), OPTIONS).unwrap();
    let mut scrub = Scrub::new(0);
    let mut pass = |errno| {
        ERRNO.store(errno, Ordering::Relaxed);
        while !bolt.scrub(&mut scrub, 4096).unwrap_or(false) {}
        assert_eq!(bolt.is_damaged(), !bolt.damage().is_empty());
        bolt.damage().iter().map(|damage| (damage.page, damage.is_unreadable)).collect::<Vec<_>>()
    };
    assert_eq!(pass(libc::ENODATA), [(3, true)]);
    assert_eq!(pass(libc::ENOMEM), [(3, true)], "this pass has not verified the page");
    assert_eq!(pass(0), []);
    assert_eq!(pass(libc::EIO), [(3, true)]);
    for errno in [FLIPPED, libc::EIO, 0] {
        assert_eq!(pass(errno), [(3, false)], "{errno}");
    }
}

#[test]
fn an_unreadable_page_is_forgotten_once_it_is_free() {
    let faulty = Faulty(MemDisk::new(), FileFault::Page(3, libc::EIO));
    let bolt = Bolt::open(Arc::new(faulty), db(), OPTIONS).unwrap();
    let finds_damage = || {
        let mut scrub = Scrub::new(0);
        while !bolt.scrub(&mut scrub, 4096).unwrap() {}
        bolt.is_damaged()
    };
    assert!(finds_damage());
    let mut batch = Batch::new();
    batch.put(Bucket::Key, &b"a"[..], Bytes::from_static(b"1"));
    bolt.commit(&mut batch).unwrap();
    assert!(!finds_damage());
}

#[test]
fn a_reader_fails_if_its_copy_ends_early() {
    let disk = MemDisk::new();
    let mut reader = DatabaseReader::new(open(&disk));
    reader.copy_rest(&Faulty(disk, FileFault::EndOfFile), Path::new("/")).unwrap();
    assert_eq!(reader.read(&mut [0; 100]).unwrap_err().to_string(), "the database ended early");
}

#[test]
fn a_path_that_cannot_be_looked_up_does_not_mean_that_the_file_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let bolt = Bolt::open(Arc::new(RealDisk::without_flush()), &path, OPTIONS).unwrap();
    let cycle = dir.path().join("cycle");
    std::os::unix::fs::symlink(&cycle, &cycle).unwrap();
    assert_eq!(bolt.is_at(&cycle).unwrap_err().raw_os_error(), Some(libc::ELOOP));
}

#[test]
fn commits_continue_after_a_lack_of_space_unless_the_new_meta_page_is_in_the_file() {
    static BYTES: AtomicI32 = AtomicI32::new(-1);
    for (bytes, continues) in [(0, true), (40, true), (512, false)] {
        let disk = MemDisk::new();
        let faulty = Faulty(disk.clone(), FileFault::MetaWrite(&BYTES));
        let bolt = Bolt::open(Arc::new(faulty), db(), OPTIONS).unwrap();
        let mut model = Model::new();
        let mut batch = random_batch(&mut Dice(3), &mut model, 100);
        BYTES.store(bytes, Ordering::Relaxed);
        assert_eq!(bolt.commit(&mut batch).unwrap_err().kind(), io::ErrorKind::StorageFull);
        BYTES.store(-1, Ordering::Relaxed);
        assert_eq!(bolt.commit(&mut batch).is_ok(), continues, "{bytes} bytes");
        assert_same(&open(&disk.crash(Crash::KeepAll)).snapshot(), &model);
    }
}
