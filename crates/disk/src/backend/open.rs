//! Creates a database file, or opens and verifies an existing one.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::Bucket;
use super::bolt::{Bolt, Writer};
use super::checksum::{SUM, TRAILER, write_trailer};
use super::damage::in_file;
use super::meta::{Meta, NO_FREELIST};
use super::page::{self, BUCKET_HEAD, HEADER, IS_BUCKET, LEAF, Paging, View, damaged};
use super::snapshot::{Root, SharedFile, Snapshot};
use super::space::{PageUsage, Space};
use super::walk::{KeyRows, walk};
use crate::fs::{Disk, File, Open, absent_as_none, rewrite};

/// Options for creating, growing and verifying the database file.
#[derive(Clone, Debug)]
pub struct Options {
    /// The page size of a new file, a power of two. An existing file keeps its page size.
    pub page_size: usize,
    /// The number of extra bytes to allocate whenever the file must grow.
    pub grow: u64,
    /// How a checksum mismatch is handled.
    pub checks: Checks,
}

/// How a checksum mismatch is handled. Checksums are written in every mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checks {
    /// A mismatch makes opening the file fail, as well as any read of the damaged data.
    Strict,
    /// The file can be opened if only values in the `key` bucket are damaged. Reads of those values
    /// fail, and [`Bolt::open_reading`] reports only their first field, the user key.
    KeepDamagedValues,
    /// Checksums are not verified.
    Off,
}

impl Default for Options {
    fn default() -> Self {
        Self { page_size: 4096, grow: 16 << 20, checks: Checks::Strict }
    }
}

impl Bolt {
    /// Opens and locks a database, creating it if it does not exist. The whole tree is scanned to
    /// detect damage and to find the free pages, because no free list is stored.
    ///
    /// Fails with `ResourceBusy` if another process has locked the file or is replacing it, and
    /// with [`Damage`](super::Damage) if the file is corrupt.
    pub fn open(disk: Arc<dyn Disk>, path: &Path, options: Options) -> io::Result<Arc<Self>> {
        Self::open_reading(disk, path, options, &mut |_, _| {})
    }

    /// Like [`Bolt::open`], but also calls `rows` for each row of the `key` bucket during the scan.
    /// This saves a second pass, which would read a file larger than memory from the disk again.
    pub fn open_reading(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: Options,
        rows: KeyRows<'_>,
    ) -> io::Result<Arc<Self>> {
        let file = match absent_as_none(disk.open(path, Open::Write))? {
            Some(file) => lock(&*file, path).map(|()| file)?,
            None => create(&*disk, path, &options)?,
        };
        let meta = Meta::read(&*file).map_err(|e| in_file(e, path))?;
        let mut file_len = file.len()?;
        let writer = |space, file_len| Writer {
            file: Arc::clone(&file),
            space,
            page_size: meta.page_size,
            file_len,
            grow: options.grow,
            roots: VecDeque::new(),
            broken: None,
            buf: Vec::new(),
        };
        // After a crash between a truncation and the next commit, free pages may lie past the end
        // of the file. The file is extended below, so that all pages under the high-water mark are
        // readable.
        let map = file.map(file_len.min(meta.len()))?;
        let is_checked = options.checks != Checks::Off;
        let shared = SharedFile::new(&file, is_checked);
        let view = View::new(&*map, &meta, Paging::Wait, is_checked);
        let tolerated = (options.checks == Checks::KeepDamagedValues).then_some(&shared.findings);
        let reached = walk(view, &meta, tolerated, rows).map_err(|e| in_file(e, path))?;
        drop(map);
        sync_root(&*file, &meta)?;
        if file_len < meta.len() {
            file.set_len(meta.len())?;
            file_len = meta.len();
        }
        let space = Space::new(&reached.used, reached.heads, reached.tails, reached.bare);
        let writer = writer(space, file_len);
        let map = writer.map(None, meta.len())?;
        let root =
            Root::new(shared, map, meta, writer.space.census()).map_err(|e| in_file(e, path))?;
        Ok(Arc::new(Self::new(root, writer)))
    }
}

/// Opens a database read-only and without a lock, for offline tools. No process may be writing to
/// it. Only data that is read is verified; [`Snapshot::check`] verifies the whole file.
pub fn open_read_only(disk: &dyn Disk, path: &Path) -> io::Result<Snapshot> {
    open_read_only_with(disk, path, Checks::Strict)
}

/// Like [`open_read_only`], but [`Checks::Off`] skips the checksums.
pub fn open_read_only_with(disk: &dyn Disk, path: &Path, checks: Checks) -> io::Result<Snapshot> {
    let file = disk.open(path, Open::Read)?;
    let meta = Meta::read(&*file).map_err(|e| in_file(e, path))?;
    let map = file.map(file.len()?)?;
    let root =
        Root::new(SharedFile::new(&file, checks != Checks::Off), map, meta, PageUsage::default())
            .map_err(|e| in_file(e, path))?;
    Ok(Snapshot::new(Arc::new(root)))
}

/// Syncs the file at startup. A process that was killed, or whose sync failed, may have left its
/// last meta page only in the page cache. That page must be durable before the next commit
/// overwrites pages of the previous root. The root's other pages were synced before the meta page.
fn sync_root(file: &dyn File, meta: &Meta) -> io::Result<()> {
    let page_size = meta.page_size as u64;
    let at = meta.txid % 2 * page_size;
    rewrite(file, at..at + page_size)?;
    file.sync()
}

/// Locks the file. Also fails with `ResourceBusy` if `path` now refers to another file, because
/// writes to the old file would be lost.
fn lock(file: &dyn File, path: &Path) -> io::Result<()> {
    if file.try_lock()? && file.is_at(path)? {
        return Ok(());
    }
    let why = format!("{}: the database is in use by another process", path.display());
    Err(io::Error::new(io::ErrorKind::ResourceBusy, why))
}

/// Creates a database with empty buckets. The file is renamed to `path` only once it is complete.
fn create(disk: &dyn Disk, path: &Path, options: &Options) -> io::Result<Arc<dyn File>> {
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(".new");
    let fresh = path.with_file_name(name);
    if disk.exists(&fresh)? {
        disk.remove(&fresh)?;
    }
    let file = disk.open(&fresh, Open::Create)?;
    lock(&*file, &fresh)?;
    file.write_at(&first_pages(options.page_size)?, 0)?;
    file.sync()?;
    disk.rename(&fresh, path)?;
    disk.sync_dir(path.parent().unwrap_or(Path::new(".")))?;
    Ok(file)
}

/// Returns the content of a new database: two meta pages, a free page, and a root page with an
/// empty inline leaf for each bucket.
fn first_pages(page_size: usize) -> io::Result<Vec<u8>> {
    let meta = |txid| Meta {
        page_size,
        flags: 0,
        root: 3,
        sequence: 0,
        freelist: NO_FREELIST,
        high: 4,
        txid,
        is_sealed: true,
        stamp: None,
    };
    Meta::parse(&meta(0).page(0))
        .map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))?;
    let mut bytes = meta(0).page(0);
    bytes.extend(meta(1).page(1));
    bytes.resize(3 * page_size, 0);
    let mut value = [0; BUCKET_HEAD + HEADER];
    value[BUCKET_HEAD + 8..BUCKET_HEAD + 10].copy_from_slice(&LEAF.to_le_bytes());
    let mut names = Bucket::ALL.map(Bucket::name);
    names.sort();
    let items = names.iter().map(|name| (u64::from(IS_BUCKET), *name, &value[..]));
    page::write(&mut bytes, 3, true, 0, items);
    if bytes.len() + names.len() * SUM + TRAILER > 4 * page_size {
        return Err(damaged(3, "a page too small for the buckets"));
    }
    bytes.resize(4 * page_size, 0);
    write_trailer(&mut bytes[3 * page_size..], names.iter().map(|_| None))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::MemDisk;

    #[test]
    fn a_file_that_was_replaced_before_its_lock_was_taken_is_in_use() {
        let disk = MemDisk::new();
        let [db, other] = ["/db", "/other"].map(Path::new);
        for path in [db, other] {
            create(&disk, path, &Options::default()).unwrap();
        }
        let file = disk.open(db, Open::Write).unwrap();
        disk.rename(other, db).unwrap();
        assert_eq!(lock(&*file, db).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
        lock(&*disk.open(db, Open::Write).unwrap(), db).unwrap();
    }
}
