//! An in-memory file system for tests, with fault injection and simulated crashes.
//!
//! [`MemDisk`] is deterministic: the same calls and the same seed produce the same bytes.
//!
//! The crash model is harsher than most real systems:
//!
//! - Each 512-byte sector written since the file's last sync independently survives in any version
//!   that it has had since then. A change of the file's length is kept or lost independently too.
//! - Each create, rename or remove is independently kept or lost until the directory is synced,
//!   even if the file was synced. A rename is atomic.
//! - After a failed sync, the affected writes stay readable, but no later sync makes them durable,
//!   even in another process. The exception is a permanent fault, which models the death of the
//!   process and leaves its writes pending.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use super::{Disk, File, Mapping, Open, absent_as_none};

mod cache;
mod image;
#[cfg(test)]
mod tests;

pub use image::Crash;

use cache::{Cache, MemMapping};
use image::{CrashDecider, Image};
use parking_lot::{Mutex, MutexGuard};

/// Identifies a file or directory independently of its name, like an inode number.
type Id = u64;

/// The root directory. Both absolute and relative paths are resolved from here.
const ROOT: Id = 0;

/// The sector size: the unit that a device writes atomically.
const SECTOR: u64 = 512;

/// An injected fault, which makes one future disk call fail.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// The zero-based number of the failing call, as [`MemDisk::calls`] counts them.
    pub call: u64,
    /// The kind of error that the call returns.
    pub kind: io::ErrorKind,
    /// Whether all later calls fail too, as after a power failure.
    pub forever: bool,
}

/// An in-memory file system. Clones share the same state.
#[derive(Clone)]
pub struct MemDisk {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    nodes: BTreeMap<Id, Node>,
    /// The directory changes that are not yet durable, oldest first.
    pending: Vec<Rename>,
    last_id: Id,
    calls: u64,
    read_bytes: usize,
    fault: Option<Fault>,
    capacity: Option<u64>,
    is_quota: bool,
    cache: Arc<Cache>,
}

/// A file or a directory. A directory has its current entries, and the entries that survive a
/// crash.
#[derive(Clone)]
enum Node {
    File { image: Image, locked: bool, handles: usize },
    Dir { now: BTreeMap<String, Id>, durable: BTreeMap<String, Id> },
}

/// One atomic directory change, as a list of `(directory, name, new target)`. A target of `None`
/// removes the name.
#[derive(Clone)]
struct Rename(Vec<(Id, String, Option<Id>)>);

impl MemDisk {
    /// An empty disk.
    pub fn new() -> Self {
        let nodes = BTreeMap::from([(ROOT, Node::empty_dir())]);
        Self { inner: Arc::new(Mutex::new(Inner { nodes, ..Inner::default() })) }
    }

    /// Returns a new disk with the content that a restart would find after a crash now.
    ///
    /// `self` is unchanged, so many crashes can be tried from one state, and late calls by the
    /// crashed process do not affect the new disk.
    pub fn crash(&self, how: Crash) -> MemDisk {
        let inner = self.lock();
        let mut coin = CrashDecider::new(how);
        let mut nodes = inner.nodes.clone();
        for change in &inner.pending {
            if coin.keeps() {
                make_durable(&mut nodes, change);
            }
        }
        for node in nodes.values_mut() {
            match node {
                Node::File { image, locked, handles } => {
                    image.crash(&mut coin);
                    (*locked, *handles) = (false, 0);
                }
                Node::Dir { now, durable } => now.clone_from(durable),
            }
        }
        let live = reachable(&nodes);
        nodes.retain(|id, _| live.contains(id));
        let after = Inner { nodes, last_id: inner.last_id, ..Inner::default() };
        MemDisk { inner: Arc::new(Mutex::new(after)) }
    }

    /// Returns the number of unsynced changes (sectors, file lengths and directory changes) that a
    /// crash would keep or lose independently.
    pub fn unsynced(&self) -> usize {
        let inner = self.lock();
        let files = inner.nodes.values().map(|n| match n {
            Node::File { image, .. } => image.unsynced(),
            Node::Dir { .. } => 0,
        });
        inner.pending.len() + files.sum::<usize>()
    }

    /// Returns the number of modifying calls and syncs so far. Reads are not counted.
    pub fn calls(&self) -> u64 {
        self.lock().calls
    }

    /// Returns the number of bytes that [`File::read_at`] has returned so far.
    pub fn read_bytes(&self) -> usize {
        self.lock().read_bytes
    }

    /// Sets or clears the injected fault.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.lock().fault = fault;
    }

    /// Sets the disk's capacity in bytes. Writes and allocations beyond it fail with `StorageFull`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// Makes the capacity a user's quota, so that exceeding it fails with `QuotaExceeded`.
    pub fn use_quota(&self) {
        self.lock().is_quota = true;
    }

    /// Bytes in use, as the capacity counts them.
    pub fn used(&self) -> u64 {
        self.lock().used()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl Default for MemDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl Node {
    fn empty_dir() -> Node {
        Node::Dir { now: BTreeMap::new(), durable: BTreeMap::new() }
    }
}

/// Applies a directory change to the entries that survive a crash.
fn make_durable(nodes: &mut BTreeMap<Id, Node>, Rename(changes): &Rename) {
    for (dir, name, id) in changes {
        if let Some(Node::Dir { durable, .. }) = nodes.get_mut(dir) {
            match id {
                Some(id) => durable.insert(name.clone(), *id),
                None => durable.remove(name),
            };
        }
    }
}

/// Returns the IDs of all files and directories that are reachable from the root.
fn reachable(nodes: &BTreeMap<Id, Node>) -> BTreeSet<Id> {
    let mut live = BTreeSet::from([ROOT]);
    let mut next = vec![ROOT];
    while let Some(id) = next.pop() {
        if let Some(Node::Dir { now, .. }) = nodes.get(&id) {
            next.extend(now.values().filter(|id| live.insert(**id)));
        }
    }
    live
}

impl Inner {
    /// Counts a disk call, and returns an error if the injected fault applies to it.
    fn call(&mut self) -> io::Result<()> {
        let number = self.calls;
        self.calls += 1;
        match self.fault {
            Some(f) if number == f.call || (f.forever && number > f.call) => Err(f.kind.into()),
            _ => Ok(()),
        }
    }

    fn used(&self) -> u64 {
        let size = |id: &Id| match self.nodes.get(id) {
            Some(Node::File { image, .. }) => image.footprint(),
            _ => 0,
        };
        reachable(&self.nodes).iter().map(size).sum()
    }

    /// Fails with `StorageFull` if `more` additional bytes would exceed the capacity.
    fn room(&self, more: u64) -> io::Result<()> {
        match self.capacity {
            Some(capacity) if more > 0 && self.used() + more > capacity => {
                use io::ErrorKind::{QuotaExceeded, StorageFull};
                Err(if self.is_quota { QuotaExceeded } else { StorageFull }.into())
            }
            _ => Ok(()),
        }
    }

    fn names(&self, dir: Id) -> io::Result<&BTreeMap<String, Id>> {
        match self.nodes.get(&dir) {
            Some(Node::Dir { now, .. }) => Ok(now),
            Some(Node::File { .. }) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn find(&self, path: &Path) -> io::Result<Id> {
        let mut at = ROOT;
        for name in parts(path)? {
            at = *self.names(at)?.get(&name).ok_or(io::ErrorKind::NotFound)?;
        }
        Ok(at)
    }

    /// Returns the parent directory of `path`, and the last component of `path`.
    fn parent(&self, path: &Path) -> io::Result<(Id, String)> {
        let mut names = parts(path)?;
        let name = names.pop().ok_or(io::ErrorKind::InvalidInput)?;
        let dir = self.find(&names.iter().collect::<PathBuf>())?;
        self.names(dir)?;
        Ok((dir, name))
    }

    fn add(&mut self, node: Node) -> Id {
        self.last_id += 1;
        self.nodes.insert(self.last_id, node);
        self.last_id
    }

    /// Applies a directory change. A crash may undo the change until the directory is synced.
    fn apply(&mut self, change: Rename) {
        for (dir, name, id) in &change.0 {
            if let Some(Node::Dir { now, .. }) = self.nodes.get_mut(dir) {
                match id {
                    Some(id) => now.insert(name.clone(), *id),
                    None => now.remove(name),
                };
            }
        }
        self.pending.push(change);
    }

    fn image(&mut self, id: Id) -> io::Result<&mut Image> {
        match self.nodes.get_mut(&id) {
            Some(Node::File { image, .. }) => Ok(image),
            _ => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    fn sync_dir(&mut self, dir: Id) {
        for change in std::mem::take(&mut self.pending) {
            if change.0.iter().any(|(d, _, _)| *d == dir) {
                make_durable(&mut self.nodes, &change);
            } else {
                self.pending.push(change);
            }
        }
        self.forget();
    }

    /// Drops the files that are unreachable, even after a crash.
    fn forget(&mut self) {
        let mut live: BTreeSet<Id> = [ROOT].into();
        for node in self.nodes.values() {
            if let Node::Dir { now, durable } = node {
                live.extend(now.values().chain(durable.values()));
            }
        }
        live.extend(self.pending.iter().flat_map(|r| &r.0).filter_map(|(_, _, id)| *id));
        let held = |n: &Node| matches!(n, Node::File { handles, .. } if *handles > 0);
        self.nodes.retain(|id, node| live.contains(id) || held(node));
    }

    fn handles(&mut self, id: Id, more: isize) {
        if let Some(Node::File { handles, .. }) = self.nodes.get_mut(&id) {
            *handles = handles.saturating_add_signed(more);
        }
    }
}

/// Splits a path into its components.
fn parts(path: &Path) -> io::Result<Vec<String>> {
    let mut parts = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => parts.push(name.to_string_lossy().into_owned()),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(io::ErrorKind::InvalidInput.into());
            }
        }
    }
    Ok(parts)
}

impl Disk for MemDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let mut inner = self.lock();
        let id = match (inner.find(path), how) {
            (Ok(_), Open::Create) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Err(e), Open::Create) if e.kind() == io::ErrorKind::NotFound => {
                let (dir, name) = inner.parent(path)?;
                inner.call()?;
                let id =
                    inner.add(Node::File { image: Image::default(), locked: false, handles: 0 });
                inner.apply(Rename(vec![(dir, name, Some(id))]));
                id
            }
            (found, _) => found?,
        };
        inner.image(id)?;
        inner.handles(id, 1);
        let writable = how != Open::Read;
        Ok(Arc::new(MemFile { disk: self.clone(), id, writable, lock: Mutex::new(false) }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let inner = self.lock();
        Ok(inner.names(inner.find(dir)?)?.keys().cloned().collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(absent_as_none(self.lock().find(path))?.is_some())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut inner = self.lock();
        let mut at = ROOT;
        for name in parts(dir)? {
            at = match inner.names(at)?.get(&name) {
                Some(id) => *id,
                None => {
                    inner.call()?;
                    let id = inner.add(Node::empty_dir());
                    inner.apply(Rename(vec![(at, name, Some(id))]));
                    id
                }
            };
        }
        inner.names(at).map(|_| ())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut inner = self.lock();
        let id = inner.find(from)?;
        let (from_dir, from) = inner.parent(from)?;
        let (to_dir, to) = inner.parent(to)?;
        if let Some(there) = inner.names(to_dir)?.get(&to)
            && let Some(Node::Dir { now, .. }) = inner.nodes.get(there)
            && !now.is_empty()
        {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        inner.call()?;
        inner.apply(Rename(vec![(from_dir, from, None), (to_dir, to, Some(id))]));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut inner = self.lock();
        let id = inner.find(path)?;
        inner.image(id)?;
        let (dir, name) = inner.parent(path)?;
        inner.call()?;
        inner.apply(Rename(vec![(dir, name, None)]));
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        for name in self.list(path)? {
            let child = path.join(name);
            if self.list(&child).is_ok() {
                self.remove_dir_all(&child)?;
            } else {
                self.remove(&child)?;
            }
        }
        let mut inner = self.lock();
        let (dir, name) = inner.parent(path)?;
        inner.call()?;
        inner.apply(Rename(vec![(dir, name, None)]));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut inner = self.lock();
        let dir = inner.find(dir)?;
        inner.names(dir)?;
        inner.call()?;
        inner.sync_dir(dir);
        Ok(())
    }
}

/// An open file handle, which stays valid if the file is renamed or removed.
struct MemFile {
    disk: MemDisk,
    id: Id,
    writable: bool,
    /// Whether this handle holds the file's lock.
    lock: Mutex<bool>,
}

impl MemFile {
    /// Runs a modifying operation, or fails if the handle is read-only.
    fn change<T>(&self, run: impl FnOnce(&mut Inner) -> io::Result<T>) -> io::Result<T> {
        if !self.writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        run(&mut self.disk.lock())
    }
}

impl File for MemFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut inner = self.disk.lock();
        let read = inner.image(self.id)?.read(buf, offset);
        inner.read_bytes += read;
        Ok(read)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.change(|inner| {
            let end = offset + buf.len() as u64;
            let size = inner.image(self.id)?.footprint();
            inner.room(end.saturating_sub(size))?;
            let fails = inner.call();
            // A failed write is partial: it writes about half of the bytes, up to a sector
            // boundary.
            let half = (offset + buf.len() as u64 / 2) / SECTOR * SECTOR;
            let done = if fails.is_ok() { buf.len() } else { half.saturating_sub(offset) as usize };
            inner.image(self.id)?.write(&buf[..done], offset);
            fails
        })
    }

    fn sync(&self) -> io::Result<()> {
        // Syncing is allowed on a read-only handle too.
        let mut inner = self.disk.lock();
        let fails = inner.call();
        let gone = inner.fault.is_some_and(|fault| fault.forever);
        let image = inner.image(self.id)?;
        match (&fails, gone) {
            (Ok(()), _) => image.sync(),
            (Err(_), true) => {}
            (Err(_), false) => image.fail_sync(),
        }
        fails
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.lock().image(self.id)?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(|inner| {
            inner.call()?;
            inner.image(self.id)?.set_len(len);
            Ok(())
        })
    }

    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        self.change(|inner| {
            // Like XFS, require free space for the whole range, even if part of it is already
            // allocated.
            inner.room(to.saturating_sub(from))?;
            inner.call()?;
            inner.image(self.id)?.allocate(to);
            Ok(())
        })
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        Ok(self.disk.lock().find(path).is_ok_and(|id| id == self.id))
    }

    fn try_lock(&self) -> io::Result<bool> {
        let mut inner = self.disk.lock();
        let mut mine = self.lock.lock();
        let Some(Node::File { locked, .. }) = inner.nodes.get_mut(&self.id) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        if *locked && !*mine {
            return Ok(false);
        }
        (*locked, *mine) = (true, true);
        Ok(true)
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn Mapping>> {
        let mut inner = self.disk.lock();
        let bytes = inner.image(self.id)?.view(len)?;
        Ok(Arc::new(MemMapping { bytes, cache: Arc::clone(&inner.cache) }))
    }
}

impl Drop for MemFile {
    fn drop(&mut self) {
        let mine = *self.lock.get_mut();
        let mut inner = self.disk.lock();
        inner.handles(self.id, -1);
        if mine && let Some(Node::File { locked, .. }) = inner.nodes.get_mut(&self.id) {
            *locked = false;
        }
    }
}
