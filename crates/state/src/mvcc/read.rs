//! Views of the keys at a revision, for readers and for the writer's transactions, and the errors
//! of reads.

use std::cell::Cell;
use std::io;
use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use etch_api::range::KeyRange;
use etch_api::{Error, Status};
use etch_disk::backend::Paging;
use etch_mutant::mutant;

use super::Revision;
use super::index::{Counted, Index, Version, Walked};
use super::reply::{Items, field_head, field_len};
use super::select::Item;
use super::store::Store;
use super::tree::Tree;
use super::write::WriteBatch;

/// The maximum number of attempts of a read. A read that holds its revision against compaction
/// restarts only after a snapshot from the leader or a lack of space.
pub(super) const ATTEMPTS: usize = 3;
/// The maximum work of a read on an event loop, in visited keys. It amounts to a few milliseconds. A longer read fails
/// with `WouldBlock`.
const INLINE_WORK_MAX: usize = 128 * super::WALK;
/// Reading a value is as much work as visiting this many keys, and one more key for each [`BYTES_PER_KEY`] bytes.
pub(super) const VALUE_COST_FACTOR: usize = 20;
const BYTES_PER_KEY: usize = 64;

/// The work of reading a stored version of this length, in visited keys.
fn value_cost(len: usize) -> usize {
    VALUE_COST_FACTOR + len / BYTES_PER_KEY
}

/// Called between the steps of a long read. If it returns true, the read fails with the kind `Interrupted`.
pub type IsCanceled<'a> = &'a dyn Fn() -> bool;

/// Where a read runs.
#[derive(Clone, Copy)]
pub(crate) enum Reading<'a> {
    /// On an event loop: it fails with the kind `WouldBlock` rather than wait for the disk or take long.
    Inline,
    /// On a thread that may block.
    Blocking(IsCanceled<'a>),
}

impl From<Paging> for Reading<'_> {
    fn from(paging: Paging) -> Self {
        match paging {
            Paging::Refuse => Self::Inline,
            Paging::Wait => Self::Blocking(&|| false),
        }
    }
}

impl Reading<'_> {
    fn paging(self) -> Paging {
        match self {
            Self::Inline => Paging::Refuse,
            Self::Blocking(_) => Paging::Wait,
        }
    }
}

/// A callback for each live key and its version.
type Visitor<'v> = &'v mut dyn FnMut(&[u8], &Version) -> ControlFlow<()>;

/// The keys at one revision, and the bytes of their versions.
pub(crate) trait View {
    fn store(&self) -> &Store;
    /// The revision of the store, which is the newest that can be read.
    fn revision(&self) -> i64;
    /// The revision to which the store is compacted, or -1.
    fn compact_revision(&self) -> i64;
    fn get(&self, key: &[u8], at: i64) -> Option<Version>;
    /// Visits keys of a range, from the first one or the one after `after`. Looks at no more than `budget`.
    fn visit(
        &self,
        range: &KeyRange,
        at: i64,
        after: Option<&[u8]>,
        budget: usize,
        f: Visitor<'_>,
    ) -> Walked;
    /// How many keys of a range there are, if that can be told without visiting them.
    fn count(&self, range: &KeyRange, at: i64) -> Option<u64>;
    /// Counts a part of a range by visiting its keys, from the first key or from the key `from`.
    fn count_step(&self, range: &KeyRange, at: i64, from: Option<&[u8]>, budget: usize) -> Counted;
    /// The encoded `KeyValue` of a version.
    fn value(&self, version: Revision) -> io::Result<Bytes>;
    /// Appends versions as the `kvs` fields of a response.
    fn encode(&self, items: &[Item], out: &mut BytesMut) -> io::Result<()>;
    /// Called between two steps of a read. An error ends the read.
    fn proceed(&self) -> io::Result<()> {
        Ok(())
    }
}

/// The published store, as it was at one revision.
pub(crate) struct Pinned<'a> {
    pub store: &'a Store,
    pub revision: i64,
    compacted: i64,
    reading: Reading<'a>,
    /// The work so far, in the unit of [`INLINE_WORK_MAX`].
    work: Cell<usize>,
}

impl Pinned<'_> {
    fn add_work(&self, keys: usize) {
        self.work.set(self.work.get().saturating_add(keys));
    }
}

impl View for Pinned<'_> {
    fn store(&self) -> &Store {
        self.store
    }
    fn revision(&self) -> i64 {
        self.revision
    }
    fn compact_revision(&self) -> i64 {
        self.compacted
    }
    fn proceed(&self) -> io::Result<()> {
        match self.reading {
            Reading::Inline if self.work.get() > INLINE_WORK_MAX => {
                Err(io::ErrorKind::WouldBlock.into())
            }
            Reading::Blocking(is_canceled) if is_canceled() => {
                Err(io::ErrorKind::Interrupted.into())
            }
            _ => Ok(()),
        }
    }
    fn get(&self, key: &[u8], at: i64) -> Option<Version> {
        self.store.index().get(key, at)
    }
    fn visit(
        &self,
        range: &KeyRange,
        at: i64,
        after: Option<&[u8]>,
        budget: usize,
        f: Visitor<'_>,
    ) -> Walked {
        self.add_work(if matches!(range, KeyRange::Single(_)) { 1 } else { budget });
        self.store.index().walk(range, after, at, budget, f)
    }
    fn count(&self, range: &KeyRange, at: i64) -> Option<u64> {
        self.store.index().count_quick(range, at)
    }
    fn count_step(&self, range: &KeyRange, at: i64, from: Option<&[u8]>, budget: usize) -> Counted {
        let counted = self.store.index().count_step(range, from, at, budget);
        self.add_work(counted.cost);
        counted
    }
    fn value(&self, version: Revision) -> io::Result<Bytes> {
        let value = self.store.value(version, self.reading.paging())?;
        self.add_work(value_cost(value.len()));
        Ok(value)
    }
    fn encode(&self, items: &[Item], out: &mut BytesMut) -> io::Result<()> {
        let recent = self.store.recent();
        let events = items.iter().filter_map(|item| recent.get(item.revision).cloned());
        let events = events.collect();
        let mut tree = Tree::new(self.store.backend.snapshot());
        drop(recent);
        tree.set_paging(self.reading.paging());
        let end = out.len() + items.iter().map(|item| field_len(item.size)).sum::<usize>();
        Items::new([items.to_vec()].into(), events, Some(tree)).fill(out, end)
    }
}

impl View for WriteBatch<'_> {
    fn store(&self) -> &Store {
        self.store
    }
    fn revision(&self) -> i64 {
        self.read_revision()
    }
    fn compact_revision(&self) -> i64 {
        self.state.compacted
    }
    fn get(&self, key: &[u8], at: i64) -> Option<Version> {
        self.index.read(|index| index.get(key, at))
    }
    fn visit(
        &self,
        range: &KeyRange,
        at: i64,
        after: Option<&[u8]>,
        budget: usize,
        f: Visitor<'_>,
    ) -> Walked {
        let walk = |index: &Index| index.walk(range, after, at, budget, f);
        if matches!(range, KeyRange::Single(_)) {
            self.index.read(walk)
        } else {
            self.count_visited(budget.min(super::WALK) as u64);
            self.index.scan(walk)
        }
    }
    fn count(&self, range: &KeyRange, at: i64) -> Option<u64> {
        let count = |index: &Index| Some(index.count(range, at));
        if matches!(range, KeyRange::Single(_)) {
            self.index.read(count)
        } else {
            self.index.scan(count).inspect(|keys| self.count_visited(*keys))
        }
    }
    fn count_step(&self, range: &KeyRange, at: i64, from: Option<&[u8]>, budget: usize) -> Counted {
        let counted = self.index.scan(|index| index.count_step(range, from, at, budget));
        self.count_visited(counted.cost as u64);
        counted
    }
    fn value(&self, version: Revision) -> io::Result<Bytes> {
        self.value(version)
    }
    fn encode(&self, items: &[Item], out: &mut BytesMut) -> io::Result<()> {
        for item in items {
            let kv = item.read(self)?;
            field_head(kv.len(), out);
            out.extend_from_slice(&kv);
        }
        Ok(())
    }
}

/// Why a read on the published store failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The request is refused.
    #[error("{0}")]
    Request(#[from] Error),
    /// The B+tree cannot be read.
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl ReadError {
    /// Whether a read with [`Paging::Refuse`] has met a page that is not cached, or has too much to do.
    pub fn would_block(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::WouldBlock)
    }
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Request(error) => error.into(),
            ReadError::Io(error) => super::read_status(&error),
        }
    }
}

/// Returns the revision that a request for the revision `asked` reads: the current one if `asked` is 0 or less. Fails
/// if the revision is compacted or in the future.
pub(crate) fn resolve(view: &impl View, asked: i64) -> Result<i64, Error> {
    let current = view.revision();
    if asked > current {
        return Err(Error::FutureRev);
    }
    let at = if asked <= 0 { current } else { asked };
    if at < view.compact_revision() { Err(Error::Compacted) } else { Ok(at) }
}

impl Store {
    /// The store as it is published now.
    pub(crate) fn view<'a>(&'a self, reading: Reading<'a>) -> Pinned<'a> {
        let compacted = self.compact_revision();
        // Installing a snapshot raises the compacted revision before the store's revision.
        let revision = self.revision().max(compacted);
        Pinned { store: self, revision, compacted, reading, work: Cell::new(0) }
    }

    /// Runs a read of the published store, during which no history is removed. An inline read is short, so it first
    /// tries without the lock that a hold takes.
    pub(crate) fn read<T>(
        &self,
        reading: Reading<'_>,
        mut read: impl FnMut(&Pinned<'_>) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        for attempt in 0..ATTEMPTS {
            let needs_hold = attempt > 0 || matches!(reading, Reading::Blocking(_));
            let _hold = needs_hold.then(|| self.holds.hold(|| self.compact_revision()));
            let view = self.view(reading);
            let outcome = read(&view);
            mutant!(RaceCompactionUnnoticed, return outcome);
            if self.holds.is_intact(view.compacted) {
                if let Err(ReadError::Io(error)) = &outcome {
                    self.report(error);
                }
                return outcome;
            }
        }
        Err(Error::Compacted.into())
    }
}
