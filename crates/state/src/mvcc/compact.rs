//! Compaction, in short steps so that writes never wait long.

use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use etch_api::Error;
use etch_disk::backend::Bucket;

use super::Revision;
use super::dropped::Dropped;
use super::hash::Hasher;
use super::index::Compaction;
use super::load::{FINISHED, SCHEDULED};
use super::pace::Work;
use super::store::{Store, WALK, put_meta_revision};
use super::tree::Tree;
use super::write::{State, WriteBatch, Writer};

/// How many bytes are read ahead beyond what a compaction step needs. Writes are blocked while a
/// step waits for the disk.
const READ_AHEAD_BYTES: usize = 2 << 20;
/// The bytes that a change takes in the B+tree beside its `KeyValue`.
const ROW_BYTES: usize = 33;

/// The result of a compaction step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The compaction has more work. The next step should run after a pause.
    Again,
    /// The compaction has more work. The next step runs after the waiting writes, without a pause.
    Yields,
    /// The compaction cannot continue until its earlier deletes, or those of the previous compaction, are committed.
    Waits,
    /// The compaction cannot continue until the reads that began before it have ended.
    Held,
    /// The compaction to this revision is complete, once the pending writes are committed.
    Done(i64),
    /// No compaction is under way.
    Idle,
}

/// A running compaction. It waits for older reads, compacts the index, and then scans the history
/// to compute the hash. The deletes follow the scan closely, so that the commit finds their pages
/// in the page cache. An interrupted compaction resumes when the store is opened.
#[derive(Debug)]
pub(super) struct Job {
    at: i64,
    phase: Phase,
    /// The changes to delete; complete after the index phase.
    dropped: Dropped,
    /// The hash being computed. It is `None` if the previous compaction was incomplete when this
    /// one was requested: by etcd's rule, the hash must cover all changes since the previous
    /// compaction and none that it dropped.
    hash: Option<Hashing>,
}

#[derive(Debug)]
struct Hashing {
    hasher: Hasher,
    next: Revision,
    /// Whether any key is kept. If none is, etcd also hashes the dropped changes.
    any_kept: bool,
    /// Whether any key is kept, as seen by a member that has not compacted to this revision yet.
    /// Such a member counts fewer changes as kept.
    keeps_key: bool,
}

/// The progress of the scan for the hash.
enum Scan {
    /// The scan has done this much work, and continues at this revision.
    More(Work, Revision),
    /// The deletes of the previous compaction are not committed yet.
    Waits,
    Complete,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for older reads to end. The value is the number of bytes written meanwhile.
    Readers(u64),
    Index(Compaction),
    Scan,
    /// Deleting the dropped changes that were not deleted during the scan. If no hash is computed, these are all of
    /// them.
    Delete,
}

impl WriteBatch<'_> {
    /// Compacts to a revision: from now on reads below it are refused, first in this batch and, once it is
    /// finished, everywhere. [`Writer::compact_step`] does the work.
    pub fn compact(&mut self, at: i64) -> Result<(), Error> {
        let state = &mut *self.state;
        if at <= state.compacted {
            return Err(Error::Compacted);
        }
        if at > state.revision {
            return Err(Error::FutureRev);
        }
        let complete = state.jobs.is_empty() && state.scheduled == state.finished;
        // A request for the hash at revision 0 means the newest revision, so that compaction must leave no hash.
        let hash = (complete && at > 0).then(|| Hashing {
            hasher: Hasher::new(state.compacted, at),
            next: Revision::default(),
            any_kept: false,
            keeps_key: false,
        });
        state.compacted = at;
        state.scheduled = Some(at);
        put_meta_revision(&mut state.pending, SCHEDULED, at);
        // The new compaction replaces a queued one that has not started. Neither has a hash, and
        // this saves a walk of the whole index.
        state.jobs.truncate(1);
        state.jobs.push_back(Job::new(at, hash));
        Ok(())
    }
}

impl Writer {
    /// Whether a compaction has steps to do.
    pub fn is_compacting(&self) -> bool {
        !self.state.jobs.is_empty()
    }

    /// Whether a compaction is running, or has deletes that are not yet part of a commit.
    pub(crate) fn has_deletes_to_commit(&self) -> bool {
        self.is_compacting() || self.state.pace.pending_deletes > 0
    }

    /// Whether the next compaction step works on the in-memory index.
    pub fn compacts_index(&self) -> bool {
        self.state
            .jobs
            .front()
            .is_some_and(|job| matches!(job.phase, Phase::Readers(_) | Phase::Index(_)))
    }

    /// Stops a compaction from waiting for older reads, if `is_too_much` returns true for the number of bytes written
    /// during the wait. The history that those reads need may then be removed.
    pub(crate) fn override_holds_if(&mut self, is_too_much: impl FnOnce(u64) -> bool) {
        if let Some(Job { at, phase: Phase::Readers(written), .. }) = self.state.jobs.front()
            && is_too_much(*written)
        {
            self.store.holds.set_floor(*at);
        }
    }

    /// Does a step of the oldest compaction: up to `limit` keys of the index, or as many stored changes read for the
    /// hash and as many deletes. It does more if that is needed to keep up with the writes.
    ///
    /// An error means that the B+tree cannot be read; the compaction then goes on without its hash.
    pub fn compact_step(&mut self, limit: usize) -> io::Result<Step> {
        let Some(mut job) = self.state.jobs.pop_front() else { return Ok(Step::Idle) };
        let step = job.step(&self.store, &mut self.state, limit.max(1));
        if !matches!(step, Ok(Step::Done(_))) {
            self.state.jobs.push_front(job);
        } else if self.state.jobs.is_empty() {
            self.state.pace.reset();
        }
        step
    }
}

impl Job {
    fn new(at: i64, hash: Option<Hashing>) -> Self {
        Self { at, phase: Phase::Readers(0), dropped: Dropped::default(), hash }
    }

    /// A compaction that was scheduled before the store was opened.
    pub fn resumed(at: i64) -> Self {
        Self::new(at, None)
    }

    /// Records changes that were written while this is the oldest compaction.
    pub fn note_written(&mut self, changes: Work) {
        if let Phase::Readers(written) = &mut self.phase {
            *written += (changes.bytes + changes.rows * ROW_BYTES) as u64;
        }
    }

    fn step(&mut self, store: &Store, state: &mut State, limit: usize) -> io::Result<Step> {
        state.pace.is_hurried = store.is_compaction_hurried();
        let Some(allowed) = state.pace.allowance(limit) else { return Ok(Step::Waits) };
        let done = match self.phase {
            Phase::Readers(_) if store.holds.try_raise_floor(self.at) => {
                self.phase = Phase::Index(Compaction::new(self.at));
                return self.step(store, state, limit);
            }
            Phase::Readers(_) => {
                state.pace.reset();
                return Ok(Step::Held);
            }
            // As in etcd, compacting the index has no pauses.
            Phase::Index(_) => {
                state.pace.pay(self.compact_index(store, allowed.rows));
                return Ok(Step::Yields);
            }
            Phase::Scan => match self.scan(store, allowed) {
                Ok(Scan::More(read, next)) => {
                    self.delete(store, state, allowed.rows, Some(next));
                    read
                }
                Ok(Scan::Waits) => {
                    state.pace.reset();
                    return Ok(Step::Waits);
                }
                Ok(Scan::Complete) => {
                    self.phase = Phase::Delete;
                    return Ok(Step::Yields);
                }
                Err(error) => {
                    (self.hash, self.phase) = (None, Phase::Delete);
                    return Err(error);
                }
            },
            Phase::Delete => {
                self.delete(store, state, allowed.rows, None);
                if self.dropped.is_empty() {
                    self.finish(store, state);
                    return Ok(Step::Done(self.at));
                }
                Work::rows(allowed.rows)
            }
        };
        Ok(match state.pace.add_to_batch(done, limit) {
            false => Step::Yields,
            true if state.pace.awaits_commit() => Step::Waits,
            true => Step::Again,
        })
    }

    /// Goes through about `keys` keys of the index, and unlocks it for readers in between.
    fn compact_index(&mut self, store: &Store, keys: usize) -> Work {
        let mut seen = 0;
        while seen < keys
            && let Phase::Index(compaction) = &mut self.phase
        {
            let part = WALK.min(keys - seen);
            let mut dropped = Vec::new();
            let mut index = store.index.write().expect("a thread panicked with the index locked");
            let is_done = index.compact_step(compaction, part, &mut dropped);
            drop(index);
            self.dropped.add(dropped);
            seen += part;
            if is_done {
                if let Some(hash) = &mut self.hash {
                    hash.any_kept = compaction.finds_alive();
                    hash.keeps_key = compaction.finds_kept();
                }
                self.phase = Phase::Scan;
            }
        }
        Work::rows(seen)
    }

    /// Deletes the oldest dropped changes, so that no tombstone is removed before the puts that it
    /// hides.
    fn delete(&mut self, store: &Store, state: &mut State, limit: usize, below: Option<Revision>) {
        let changes = self.dropped.take(limit, below);
        store.stats().compacted_keys.add(changes.len() as u64);
        state.pace.pending_deletes += changes.len();
        for (revision, tombstone) in changes {
            if tombstone {
                state.pending.delete(Bucket::Key, revision.encode_tombstone());
            } else {
                state.pending.delete(Bucket::Key, revision.encode());
            }
        }
    }

    fn finish(&mut self, store: &Store, state: &mut State) {
        put_meta_revision(&mut state.pending, FINISHED, self.at);
        state.finished = Some(self.at);
        store.stats().compactions.add(1);
        if let Some(hash) = self.hash.take() {
            store.remember(hash.hasher.finish(self.at, hash.keeps_key));
        }
    }

    /// Continues the scan for the hash.
    fn scan(&mut self, store: &Store, allowed: Work) -> io::Result<Scan> {
        let Some(hash) = &mut self.hash else { return Ok(Scan::Complete) };
        if hash.next == Revision::default() {
            if !store.has_dropped(hash.hasher.compacted)? {
                return Ok(Scan::Waits);
            }
            hash.any_kept = hash.any_kept || keeps_tombstone(store, self.at)?;
        }
        let Hashing { hasher, next, any_kept, .. } = hash;
        Tree::new(store.backend().snapshot())
            .read_ahead(*next, allowed.bytes + READ_AHEAD_BYTES)?;
        let dropped = &mut self.dropped;
        let mut read = Work::default();
        let more =
            store.scan(*next, self.at, allowed.rows, &mut |revision, tombstone, key, value| {
                hasher.add((revision, tombstone), key, value, || {
                    !*any_kept || !dropped.contains((revision, tombstone))
                });
                read.rows += 1;
                read.bytes += value.len();
                if read.bytes < allowed.bytes {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
        if let Some(from) = more {
            *next = from;
        }
        Ok(more.map_or(Scan::Complete, |next| Scan::More(read, next)))
    }
}

impl Store {
    /// Makes the running compactions finish as fast as they can, because a caller waits for them. The next
    /// compaction that is requested restores the usual pace.
    pub fn hurry_compaction(&self) {
        self.hurried.store(self.compact_revision(), Ordering::Relaxed);
    }

    /// Whether [`hurry_compaction`](Self::hurry_compaction) is in effect.
    pub fn is_compaction_hurried(&self) -> bool {
        self.hurried.load(Ordering::Relaxed) == self.compact_revision()
    }

    /// Whether the deletes of the last compaction are committed. Until then a scan would hash changes that other
    /// members have dropped.
    fn has_dropped(&self, compacted: i64) -> io::Result<bool> {
        let recent = self.recent();
        let forgotten = recent.first().is_none_or(|first| first > compacted);
        Ok(forgotten && self.has_committed_compaction(compacted)?)
    }

    /// Whether the B+tree has all deletes of the compaction to this revision. That is true for the
    /// [compact revision](Store::compact_revision) of a store that was never compacted.
    pub fn has_committed_compaction(&self, revision: i64) -> io::Result<bool> {
        if revision <= 0 {
            return Ok(true);
        }
        let finished = Tree::new(self.backend.snapshot()).meta_revision(FINISHED)?;
        Ok(finished.is_some_and(|finished| finished >= revision))
    }
}

/// Whether a key was deleted at the revision that is compacted to: such a tombstone stays.
fn keeps_tombstone(store: &Store, at: i64) -> io::Result<bool> {
    let mut any = false;
    store.scan(Revision::new(at, 0), at, usize::MAX, &mut |_, tombstone, _, _| {
        any = tombstone;
        if any { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(any)
}
