//! The store over one file: its published root, its writer, and who reads what. Not here: how a batch
//! becomes pages (`commit`), and how the file is found and checked (`open`).

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::commit::Moves;
use super::damage::{Damage, Signal};
use super::shrink::CUT;
use super::snapshot::{Root, Snapshot};
use super::space::Space;
use super::{Backend, Batch, Bucket, Committed, Received, Replacement, Shrunk};
use crate::fs::{File, Mapping};
use crate::mutant;

/// etcd's `db` file.
pub struct Bolt {
    current: Mutex<Arc<Root>>,
    writer: Mutex<Writer>,
    /// Bytes of pages that wait for readers of older roots, as of the last commit.
    pub(super) held: AtomicU64,
    pub(super) signal: Arc<Signal>,
}

/// What only the writer touches.
pub(super) struct Writer {
    pub file: Arc<dyn File>,
    pub space: Space,
    pub page_size: usize,
    pub file_len: u64,
    /// The step by which the file grows.
    pub grow: u64,
    /// Pages that commits did not move because the value at the end is longer: it may go when it is its turn.
    pub saved: u64,
    /// Roots that can have readers, oldest first; the newest is always one of them.
    pub roots: VecDeque<Weak<Root>>,
    /// After a failed flush: why there are no more commits.
    pub broken: Option<Broken>,
    /// Room for pages on their way, kept from commit to commit.
    pub buf: Vec<u8>,
}

/// Why a writer makes no more commits.
#[derive(Debug)]
pub(super) enum Broken {
    /// Reading a new root has met damage, which must not pass for a failure of the disk.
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
        let root = Arc::new(root);
        writer.roots.push_back(Arc::downgrade(&root));
        let signal = Arc::default();
        root.source.findings.connect(Arc::clone(&signal));
        Self {
            current: Mutex::new(root),
            writer: Mutex::new(writer),
            held: AtomicU64::new(0),
            signal,
        }
    }

    pub(super) fn current(&self) -> MutexGuard<'_, Arc<Root>> {
        // Only an `Arc` is swapped under it: a panic elsewhere leaves it whole.
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn root(&self) -> Arc<Root> {
        Arc::clone(&self.current())
    }

    /// One commit: the batch and the moves.
    pub(super) fn write(
        &self,
        writer: &mut Writer,
        batch: &mut Batch,
        moves: Moves,
    ) -> io::Result<Committed> {
        if let Some(broken) = &writer.broken {
            return Err(broken.error());
        }
        let base = self.root();
        let (root, done) = base.source.findings.note(writer.commit(&base, batch, moves))?;
        let root = Arc::new(root);
        writer.roots.push_back(Arc::downgrade(&root));
        let held = writer.space.waiting_pages() * writer.page_size as u64;
        self.held.store(held, Ordering::Relaxed);
        // The old one goes outside of the lock: it may be the last to hold a large view.
        let old = std::mem::replace(&mut *self.current(), root);
        drop(old);
        Ok(done)
    }

    pub(super) fn lock(&self) -> io::Result<MutexGuard<'_, Writer>> {
        self.writer.lock().map_err(|_| io::Error::other("the database's writer panicked"))
    }

    /// Bytes of pages that no newer root uses, as of the last commit: those of the commit itself, and all
    /// that readers of older roots keep from being used again.
    pub fn held_bytes(&self) -> u64 {
        self.held.load(Ordering::Relaxed)
    }

    /// Reads that are open: that of the newest root, which always is, and one for each snapshot. Unknown while there is a
    /// commit.
    pub fn open_reads(&self) -> Option<usize> {
        let writer = self.writer.try_lock().ok()?;
        Some(writer.roots.iter().map(Weak::strong_count).sum())
    }

    /// Whether this path still leads to the file: not where its directory was removed or replaced. Cheap, and does
    /// not wait for a commit: while there is one it says yes.
    pub fn is_at(&self, path: &Path) -> io::Result<bool> {
        match self.writer.try_lock() {
            Ok(writer) => writer.file.is_at(path),
            Err(_) => Ok(true),
        }
    }

    /// The damage that reads, commits and scrubs have found in the file, up to a limit. A finding goes when its row is
    /// deleted or the file is replaced.
    pub fn damage(&self) -> Vec<Damage> {
        self.root().source.findings.list()
    }

    /// Whether there is any [damage](Bolt::damage). It takes no lock.
    pub fn is_damaged(&self) -> bool {
        self.signal.is_damaged.load(Ordering::Acquire)
    }

    /// Calls `listener` after each new finding, on the thread that has made it. That may be within a commit.
    pub fn on_damage(&self, listener: impl Fn() + Send + Sync + 'static) {
        self.signal.listen(Arc::new(listener));
    }

    /// Removes the free space of a file that has no other user. Each item is one commit, and the bytes that it has
    /// freed.
    pub fn shrink_steps(&self) -> impl Iterator<Item = io::Result<u64>> {
        const PAGES: usize = 4096;
        // A long value at the end may find no room in one piece further down, and would move to and fro for ever.
        const IDLE_STEPS_MAX: u32 = 8;
        let (mut smallest, mut idle, mut more) = (self.size(), 0, true);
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

impl Writer {
    /// The roots that are still read: the oldest one's transaction, and the highest page of any.
    pub fn readers(&mut self) -> (u64, u64) {
        self.roots.retain(|root| root.strong_count() > 0);
        // What the last reader of a root that is gone read, it read before we write over it.
        fence(Ordering::Acquire);
        let live = self.roots.iter().filter_map(Weak::upgrade);
        live.fold((u64::MAX, 0), |(oldest, high), root| {
            (oldest.min(root.meta.txid), high.max(root.meta.high))
        })
    }

    /// A view of the first `len` bytes: the one there is, where it shows later writes and reaches far enough.
    pub fn map(&self, old: Option<&Arc<dyn Mapping>>, len: u64) -> io::Result<Arc<dyn Mapping>> {
        if !self.file.views_are_live() {
            return self.file.map(len);
        }
        if let Some(old) = old
            && old.bytes().len() as u64 >= len
        {
            return Ok(Arc::clone(old));
        }
        // Twice the need: the file then doubles before there is another view.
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
            self.write(&mut writer, &mut batch.take(Bucket::Meta), Moves::Few)?
        );
        let done = self.write(&mut writer, batch, Moves::Few)?;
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
        // With nothing moved, pages that wait may still come free for a next step, if no reader is on them.
        let held = writer.readers().0 < done.txid;
        let comes_free = done.moved > 0 || after.1 > writer.space.settled_share();
        let more = after.0 < before.0 || (!held && comes_free);
        writer.cut(if more { CUT } else { 1 })?;
        // A long value that found no room further down has made the file longer, and would do so with each step.
        let held = held && comes_free && after.0 <= before.0;
        Ok(Shrunk { moved: done.moved, more, held })
    }
    fn replace<'a>(&'a self, received: &'a Received) -> io::Result<Replacement<'a>> {
        Replacement::begin(self, received)
    }
}
