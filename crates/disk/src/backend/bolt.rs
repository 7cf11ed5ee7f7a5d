//! [`Bolt`], the backend over one bbolt file. It holds the current root and the writer's state, and
//! tracks which older roots still have readers.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use etch_mutant::mutant;
use etch_per_thread::{Padded, SLOTS, slot};

use super::commit::Moves;
use super::damage::{Damage, Signal};
use super::shrink::CUT;
use super::snapshot::{Root, Snapshot};
use super::space::Space;
use super::{Backend, Batch, Bucket, Committed, Received, Replacement, Shrunk};
use crate::fs::{File, Mapping};

/// etcd's `db` file.
pub struct Bolt {
    /// The current root, with a copy for each thread, so that readers share neither a lock nor a
    /// reference count. A commit replaces all copies, so an idle thread pins no old root.
    current: [Padded<Mutex<Arc<Root>>>; SLOTS],
    writer: Mutex<Writer>,
    pub(super) signal: Arc<Signal>,
}

/// The state that only the single writer accesses.
pub(super) struct Writer {
    pub file: Arc<dyn File>,
    pub space: Space,
    pub page_size: usize,
    pub file_len: u64,
    /// The step by which the file grows.
    pub grow: u64,
    /// The roots that may have readers, oldest first. Always includes all copies of the newest
    /// root.
    pub roots: VecDeque<Weak<Root>>,
    /// The reason for refusing all further commits, set after a failed sync.
    pub broken: Option<Broken>,
    /// The write buffer for pages, reused across commits.
    pub buf: Vec<u8>,
}

/// The reason why the writer refuses further commits.
#[derive(Debug)]
pub(super) enum Broken {
    /// Corruption was found while reading the new root. It must not be reported as a disk failure.
    Damage(Damage),
    Flush(String),
}

impl From<&io::Error> for Broken {
    fn from(error: &io::Error) -> Self {
        Damage::of(error).cloned().map_or_else(|| Self::Flush(error.to_string()), Self::Damage)
    }
}

impl Broken {
    fn error(&self) -> io::Error {
        match self {
            Self::Damage(damage) => damage.clone().into(),
            Self::Flush(why) => io::Error::other(format!(
                "the database takes no writes since a failed flush: {why}"
            )),
        }
    }
}

impl Bolt {
    pub(super) fn new(root: Root, mut writer: Writer) -> Self {
        let signal = Arc::default();
        root.shared.findings.connect(Arc::clone(&signal));
        Self {
            current: writer.share(&root).map(|copy| Padded(Mutex::new(copy))),
            writer: Mutex::new(writer),
            signal,
        }
    }

    /// Returns all copies of the current root.
    pub(super) fn copies(&self) -> [Arc<Root>; SLOTS] {
        self.current.each_ref().map(|copy| Arc::clone(&lock_copy(copy)))
    }

    /// Exchanges the copies of the current root with `copies`. All threads switch at the same
    /// moment: once one thread has seen the new root, no thread gets the old root.
    pub(super) fn swap_current(&self, copies: &mut [Arc<Root>; SLOTS]) {
        let mut locked = self.current.each_ref().map(|copy| lock_copy(copy));
        for (current, copy) in locked.iter_mut().zip(copies) {
            std::mem::swap(&mut **current, copy);
        }
    }

    pub(super) fn root(&self) -> Arc<Root> {
        Arc::clone(&lock_copy(&self.current[slot()]))
    }

    /// Commits `batch` together with the page moves in `moves`, and publishes the new root.
    pub(super) fn write(
        &self,
        writer: &mut Writer,
        batch: &mut Batch,
        moves: Moves,
    ) -> io::Result<Committed> {
        writer.check_intact()?;
        let base = self.root();
        let (root, done) = base.shared.findings.note(writer.commit(&base, batch, moves))?;
        let mut copies = writer.share(&root);
        // Drop the old root outside the lock, because doing so may unmap a large memory mapping.
        self.swap_current(&mut copies);
        drop(copies);
        Ok(done)
    }

    pub(super) fn lock(&self) -> io::Result<MutexGuard<'_, Writer>> {
        self.writer.lock().map_err(|_| io::Error::other("the database's writer panicked"))
    }

    /// Returns the number of open snapshots, plus one for the current root. Returns `None` during a
    /// commit.
    pub fn open_reads(&self) -> Option<usize> {
        let writer = self.writer.try_lock().ok()?;
        Some(writer.roots.iter().map(Weak::strong_count).sum::<usize>() - (SLOTS - 1))
    }

    /// Returns whether `path` still refers to the open file. It does not if the directory was
    /// removed or replaced. The check is cheap, and returns true instead of waiting during a
    /// commit.
    pub fn is_at(&self, path: &Path) -> io::Result<bool> {
        match self.writer.try_lock() {
            Ok(writer) => writer.file.is_at(path),
            Err(_) => Ok(true),
        }
    }

    /// The damage that reads, commits and scrubs have found in the file, up to a limit. An item is
    /// removed when its row is deleted, a scrub can read its page again, or the file is replaced.
    pub fn damage(&self) -> Vec<Damage> {
        self.root().shared.findings.list()
    }

    /// Returns whether any [damage](Bolt::damage) has been found. Takes no lock.
    pub fn is_damaged(&self) -> bool {
        self.signal.is_damaged.load(Ordering::Acquire)
    }

    /// Registers `listener` to be called whenever new damage is found. It runs on the thread that
    /// found the damage, possibly during a commit.
    pub fn on_damage(&self, listener: impl Fn() + Send + Sync + 'static) {
        self.signal.listen(Arc::new(listener));
    }

    /// Defragments a database that has no other users. Each step of the iterator makes one commit,
    /// and yields the number of bytes freed.
    pub fn shrink_steps(&self) -> impl Iterator<Item = io::Result<u64>> {
        const PAGES: usize = 4096;
        // Give up after this many steps without progress. A large value at the end of the file may
        // not fit into any earlier run of free pages, and would be moved back and forth forever.
        const IDLE_STEPS_MAX: u32 = 8;
        let mut smallest = self.size();
        let mut idle = 0;
        let mut more = true;
        std::iter::from_fn(move || {
            (std::mem::take(&mut more) && idle < IDLE_STEPS_MAX).then(|| {
                more = self.shrink(PAGES)?.more;
                let freed = smallest.saturating_sub(self.size());
                (smallest, idle) = (smallest - freed, if freed > 0 { 0 } else { idle + 1 });
                Ok(freed)
            })
        })
    }

    /// Length in bytes of the file, its unused end included.
    pub fn file_size(&self) -> io::Result<u64> {
        Ok(self.lock()?.file_len)
    }
}

/// Locks one copy of the current root. Poisoning is harmless, because the lock only guards the swap
/// of an `Arc`.
fn lock_copy(copy: &Mutex<Arc<Root>>) -> MutexGuard<'_, Arc<Root>> {
    copy.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Writer {
    /// Fails if the state of the file is unknown, so that nothing may be written to it.
    pub fn check_intact(&self) -> io::Result<()> {
        self.broken.as_ref().map_or(Ok(()), |broken| Err(broken.error()))
    }

    /// Creates the copies of a new root for [`Bolt::current`], and tracks their readers.
    fn share(&mut self, root: &Root) -> [Arc<Root>; SLOTS] {
        let copies = std::array::from_fn(|_| Arc::new(root.clone()));
        self.roots.extend(copies.iter().map(Arc::downgrade));
        copies
    }

    /// Returns the oldest transaction ID and the largest high-water page among the roots that still
    /// have readers.
    pub fn readers(&mut self) -> (u64, u64) {
        self.roots.retain(|root| root.strong_count() > 0);
        let live = self.roots.iter().filter_map(Weak::upgrade);
        let bounds = live.fold((u64::MAX, 0), |(oldest, high), root| {
            (oldest.min(root.meta.txid), high.max(root.meta.high))
        });
        // A root's reads must happen before its pages are overwritten. Each reader drops its `Arc`
        // with `Release`, but `strong_count` and a failed `upgrade` read the count with `Relaxed`,
        // so the fence must follow both. loom has no `Weak`, and cannot check this.
        fence(Ordering::Acquire);
        bounds
    }

    /// Returns a mapping of at least the first `len` bytes. Reuses `old` if it is long enough and
    /// reflects later writes.
    pub fn map(&self, old: Option<&Arc<dyn Mapping>>, len: u64) -> io::Result<Arc<dyn Mapping>> {
        if !self.file.views_are_live() {
            return self.file.map(len);
        }
        if let Some(old) = old
            && old.bytes().len() as u64 >= len
        {
            return Ok(Arc::clone(old));
        }
        // Map twice the needed size, so that the file can double before it is mapped again.
        self.file.map_ahead((len * 2).max(1 << 30))
    }
}

impl Backend for Bolt {
    fn snapshot(&self) -> Snapshot {
        Snapshot::new(self.root())
    }

    fn commit(&self, batch: &mut Batch) -> io::Result<Committed> {
        if batch.is_empty() {
            return Ok(Committed { txid: self.root().meta.txid, ..Committed::default() });
        }
        let mut writer = self.lock()?;
        mutant!(
            IndexBeforeData,
            self.write(&mut writer, &mut batch.take(Bucket::Meta), Moves::None)?
        );
        let done = self.write(&mut writer, batch, Moves::None)?;
        batch.clear();
        writer.cut_spare();
        Ok(done)
    }

    fn size(&self) -> u64 {
        self.root().meta.len()
    }

    fn size_in_use(&self) -> u64 {
        self.snapshot().size_in_use()
    }

    fn shrink(&self, pages: usize) -> io::Result<Shrunk> {
        let mut writer = self.lock()?;
        let before = (writer.space.high(), writer.space.waiting_pages());
        let done = self.write(&mut writer, &mut Batch::new(), Moves::Shrink(pages))?;
        let after = (writer.space.high(), writer.space.waiting_pages());
        // Even if nothing was moved, freed pages may become reusable for the next step, unless a
        // reader pins them.
        let held = writer.readers().0 < done.txid;
        let comes_free = done.moved > 0 || after.1 > writer.space.settled_share();
        let more = after.0 < before.0 || (!held && comes_free);
        writer.cut(if more { CUT } else { 1 })?;
        // Do not ask for another step if the file grew. A large value did not fit earlier in the
        // file, and every further step would grow the file too.
        let held = held && comes_free && after.0 <= before.0;
        Ok(Shrunk { moved: done.moved, more, held })
    }
    fn replace<'a>(&'a self, received: &'a Received) -> io::Result<Replacement<'a>> {
        Replacement::begin(self, received)
    }
}
