//! Hashes with which members compare their keys; the values are exactly etcd's.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use etch_api::Error;
use etch_disk::backend::Bucket;

use super::index::Walked;
use super::read::{IsCanceled, Pinned, ReadError, Reading, View as _};
use super::store::{Store, WALK};
use super::tree::{Tree, Visit};
use super::{Event, EventKind, Revision};

/// How many hashes of compactions are remembered.
const HASHES_KEPT: usize = 10;

/// A hash of the history up to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C.
    pub hash: u32,
    /// The revision to which the store was compacted, or -1: hashes compare only where it is the same.
    pub compact_revision: i64,
    /// The highest revision that the hash covers.
    pub hash_revision: i64,
    /// The store's revision when the hash was requested.
    pub current_revision: i64,
    /// Every member with the same history and compacted revision has this hash. False if no key is kept at the hashed
    /// revision: etcd's hash then includes what compactions have not deleted yet.
    pub is_comparable: bool,
}

/// Computes the hash incrementally.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hasher {
    crc: u32,
    /// The compacted revision. A version up to this revision is hashed only if a compaction would
    /// keep it.
    pub compacted: i64,
    pub to: i64,
}

impl Hasher {
    pub fn new(compacted: i64, to: i64) -> Self {
        Self { crc: crc32c::crc32c(Bucket::Key.name()), compacted, to }
    }

    /// Adds a change. `keeps` is asked whether a compaction would keep it.
    pub fn add(
        &mut self,
        (revision, tombstone): (Revision, bool),
        key: &[u8],
        value: &[u8],
        keeps: impl FnOnce() -> bool,
    ) {
        if revision.main > self.to
            || (revision.main <= self.compacted && !keeps())
            // Skip a tombstone at the compacted revision, as etcd does, because old releases of etcd have deleted it.
            || (tombstone && revision.main == self.compacted)
        {
            return;
        }
        self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, key), value);
    }

    /// Returns the hash. `keeps_key` says whether a compaction at the hashed revision would keep
    /// any key.
    pub fn finish(self, current_revision: i64, keeps_key: bool) -> HashKv {
        let Self { crc: hash, compacted: compact_revision, to: hash_revision } = self;
        let is_comparable = compact_revision <= 0 || keeps_key;
        HashKv { hash, compact_revision, hash_revision, current_revision, is_comparable }
    }
}

/// The smallest revision greater than `revision`.
fn after(revision: Revision) -> Revision {
    Revision::new(revision.main, revision.sub + 1)
}

/// What a compaction keeps of the versions at or below some revision.
struct KeptVersions {
    /// The revisions of the kept versions, in ascending order.
    revisions: Vec<Revision>,
    /// Whether any version is kept, even one above the compacted revision.
    any: bool,
}

impl KeptVersions {
    /// Whether the version at `revision` counts as kept for the hash. If the compaction keeps no version at all, etcd
    /// hashes every version, so this returns true.
    fn contains(&self, revision: Revision) -> bool {
        !self.any || self.revisions.binary_search(&revision).is_ok()
    }
}

/// The changes that [`Store::scan`] visits. Later compactions do not affect them.
struct Stored {
    from: Revision,
    to: i64,
    max: usize,
    tree: Tree,
    /// Changes from this main revision on are read from `tail`, and older ones from `tree`.
    boundary: i64,
    tail: Vec<Arc<Event>>,
}

impl Stored {
    fn scan(self, f: Visit<'_>) -> io::Result<Option<Revision>> {
        let Self { from, to, max, tree, boundary, tail } = self;
        let mut seen = 0;
        let mut next = None;
        tree.scan(from, &mut |revision, tombstone, key, value| {
            if revision.main > to || revision.main >= boundary {
                return ControlFlow::Break(());
            }
            if seen == max {
                next = Some(revision);
                return ControlFlow::Break(());
            }
            seen += 1;
            let flow = f(revision, tombstone, key, value);
            if flow.is_break() {
                next = Some(after(revision));
            }
            flow
        })?;
        if next.is_some() {
            return Ok(next);
        }
        for event in &tail {
            if seen == max {
                return Ok(Some(event.revision));
            }
            seen += 1;
            let at = event.revision;
            let flow = match event.kind {
                EventKind::Put => f(at, false, &at.encode(), event.kv()),
                EventKind::Delete => {
                    let stored = super::value::stored_tombstone(event.kv(), at.main);
                    f(at, true, &at.encode_tombstone(), stored)
                }
            };
            if flow.is_break() {
                return Ok(Some(after(at)));
            }
        }
        let last = tail.last().map(|event| after(event.revision));
        Ok(last.filter(|_| tail.len() == max))
    }
}

impl Store {
    /// The hash of all history up to a revision (0 for the newest). It needs no commit: what is not in the B+tree yet
    /// is hashed from the tail. It reads everything: do not call it on an event loop.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        self.hash_kv_until(revision, &|| false)
    }

    /// Like [`hash_kv`](Self::hash_kv), but fails once `is_canceled` returns true. It delays
    /// compactions only while it reads the index.
    pub fn hash_kv_until(
        &self,
        revision: i64,
        is_canceled: IsCanceled<'_>,
    ) -> Result<HashKv, ReadError> {
        let remembered = self.hashes().into_iter().find(|hash| hash.hash_revision == revision);
        if let Some(hash) = remembered {
            return Ok(HashKv { current_revision: self.revision(), ..hash });
        }
        let (mut hasher, current, kept, stored) =
            self.read(Reading::Blocking(is_canceled), |view| {
                let current = view.revision();
                let compacted = view.compact_revision();
                if revision > 0 && revision < compacted {
                    return Err(Error::Compacted.into());
                }
                if revision > current {
                    return Err(Error::FutureRev.into());
                }
                let to = if revision == 0 { current } else { revision };
                let kept = self.kept(view, to)?;
                let stored = self.stored(Revision::default(), to, usize::MAX);
                Ok((Hasher::new(compacted, to), current, kept, stored))
            })?;
        let mut rows = 0;
        let rest = stored.scan(&mut |revision, tombstone, key, value| {
            hasher.add((revision, tombstone), key, value, || kept.contains(revision));
            rows += 1;
            if rows % WALK == 0 && is_canceled() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        match rest {
            None => Ok(hasher.finish(current, kept.any)),
            Some(_) => Err(ReadError::Io(io::ErrorKind::Interrupted.into())),
        }
    }

    /// The hashes of the last compactions, by revision.
    pub fn hashes(&self) -> Vec<HashKv> {
        self.hashes.lock().expect("a thread panicked with the hashes locked").clone()
    }

    pub(super) fn remember(&self, hash: HashKv) {
        let mut hashes = self.hashes.lock().expect("a thread panicked with the hashes locked");
        hashes.push(hash);
        hashes.sort_by_key(|hash| hash.hash_revision);
        let surplus = hashes.len().saturating_sub(HASHES_KEPT);
        hashes.drain(..surplus);
    }

    fn kept(&self, view: &Pinned<'_>, to: i64) -> io::Result<KeptVersions> {
        let compacted = view.compact_revision();
        let mut kept = KeptVersions { revisions: Vec::new(), any: false };
        if compacted < 0 {
            return Ok(kept);
        }
        let mut after: Option<Vec<u8>> = None;
        loop {
            let walked = self.index().keep(to, after.as_deref(), WALK, |revision| {
                kept.any = true;
                if revision.main <= compacted {
                    kept.revisions.push(revision);
                }
            });
            match walked {
                Walked::More(key) => after = Some(key),
                Walked::End | Walked::Stopped => break,
            }
            view.proceed()?;
        }
        kept.revisions.sort_unstable();
        Ok(kept)
    }

    /// Visits up to `max` stored changes from a revision to a main revision, in their B+tree encoding. Returns the
    /// revision to continue from, if there may be more or the visitor stopped.
    pub(super) fn scan(
        &self,
        from: Revision,
        to: i64,
        max: usize,
        f: Visit<'_>,
    ) -> io::Result<Option<Revision>> {
        self.stored(from, to, max).scan(f)
    }

    fn stored(&self, from: Revision, to: i64, max: usize) -> Stored {
        let recent = self.recent();
        let boundary = recent.first().unwrap_or(i64::MAX);
        let upto = recent.from(from).take_while(|event| event.revision.main <= to);
        let tail = upto.take(max).cloned().collect();
        Stored { from, to, max, tree: Tree::new(self.backend.snapshot()), boundary, tail }
    }

    /// The hash of the whole file for the Hash call, and the store's revision. It covers all buckets, except the
    /// applied index, its term and the storage version. Uncommitted changes are not included: commit first.
    pub fn hash(&self) -> io::Result<(u32, i64)> {
        let snapshot = self.backend.snapshot();
        let revision = self.revision();
        let mut crc = 0;
        let mut buckets = Bucket::ALL;
        buckets.sort_by_key(|bucket| bucket.name());
        for bucket in buckets {
            crc = crc32c::crc32c_append(crc, bucket.name());
            let mut cursor = snapshot.cursor(bucket)?;
            while let Some((key, value)) = cursor.next()? {
                let ignored = bucket == Bucket::Meta
                    && matches!(key, b"consistent_index" | b"term" | b"storageVersion");
                if !ignored {
                    crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, key), value);
                }
            }
        }
        Ok((crc, revision))
    }
}
