//! The index as a plain map of histories, with which tests compare the real one.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, RangeInclusive};

use etch_api::range::KeyRange;

use super::{Change, Compaction, NewVersion, Put, Restored, Version, Walked};
use crate::mvcc::Revision;
use crate::mvcc::index::range::Span;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Entry {
    revision: Revision,
    alive: Option<Version>,
}

/// The whole history of every key.
#[derive(Debug, Default)]
pub struct Index {
    keys: BTreeMap<Vec<u8>, Vec<Entry>>,
}

fn at(history: &[Entry], at: i64) -> Option<Version> {
    history.iter().rev().find(|e| e.revision.main <= at)?.alive
}

/// The entries at or below `at` that a compaction keeps: the last entry, unless it is a delete
/// below `at`. If the transaction at `at` deleted and rewrote the key, that delete is kept too.
fn kept(history: &[Entry], at: i64) -> &[Entry] {
    let upto = &history[..history.partition_point(|e| e.revision.main <= at)];
    let ends = |e: &Entry| e.revision.main == at && e.alive.is_none();
    match upto {
        [.., ended, last] if last.alive.is_some() && ends(ended) => &upto[upto.len() - 2..],
        [.., last] if last.alive.is_some() || ends(last) => &upto[upto.len() - 1..],
        _ => &[],
    }
}

impl Index {
    /// An index of no keys.
    pub fn new() -> Self {
        Self::default()
    }

    /// How many keys have any retained change.
    pub fn len(&self) -> u64 {
        self.keys.len() as u64
    }

    /// True if it has no key.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// How many keys are alive at the latest revision.
    pub fn live(&self) -> u64 {
        self.keys.values().filter(|h| at(h, i64::MAX).is_some()).count() as u64
    }

    /// Writes a version.
    pub fn put(
        &mut self,
        key: &[u8],
        revision: Revision,
        lease: i64,
        size: impl FnOnce(&NewVersion) -> u32,
    ) -> Put {
        let history = self.keys.entry(key.to_vec()).or_default();
        let previous = at(history, i64::MAX);
        let new = match previous {
            Some(p) => NewVersion { created: p.created, version: p.version + 1 },
            None => NewVersion { created: revision.main, version: 1 },
        };
        let NewVersion { created, version } = new;
        let size = size(&new);
        let alive = Some(Version { modified: revision, created, version, size, lease });
        history.push(Entry { revision, alive });
        Put { created, version, previous }
    }

    /// Deletes a key.
    pub fn delete(&mut self, key: &[u8], revision: Revision) -> Option<Version> {
        let history = self.keys.get_mut(key)?;
        let previous = at(history, i64::MAX)?;
        history.push(Entry { revision, alive: None });
        Some(previous)
    }

    /// Loads one stored change.
    pub fn restore(&mut self, key: &[u8], change: Restored) {
        let known = self.keys.contains_key(key);
        let Restored { revision, tombstone, created, version, size, lease, .. } = change;
        if known {
            if tombstone {
                self.delete(key, revision);
            } else {
                self.put(key, revision, lease, |_| size);
            }
            return;
        }
        let alive =
            (!tombstone).then_some(Version { modified: revision, created, version, size, lease });
        self.keys.insert(key.to_vec(), vec![Entry { revision, alive }]);
    }

    /// The version of a key at a main revision.
    pub fn get(&self, key: &[u8], revision: i64) -> Option<Version> {
        at(self.keys.get(key)?, revision)
    }

    fn pass(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        budget: usize,
        mut f: impl FnMut(&[u8], &[Entry]) -> ControlFlow<()>,
    ) -> Walked {
        let span = Span::of(range);
        let from = match after {
            Some(after) if after >= span.start => Bound::Excluded(after),
            _ => Bound::Included(span.start),
        };
        let mut seen = 0;
        for (key, history) in self.keys.range::<[u8], _>((from, Bound::Unbounded)) {
            if !span.before_end(key) {
                break;
            }
            if f(key, history).is_break() {
                return Walked::Stopped;
            }
            seen += 1;
            if seen >= budget {
                return Walked::More(key.clone());
            }
        }
        Walked::End
    }

    /// Visits the keys of a range that are alive at a revision.
    pub fn walk(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        revision: i64,
        budget: usize,
        mut f: impl FnMut(&[u8], &Version) -> ControlFlow<()>,
    ) -> Walked {
        self.pass(range, after, budget, |key, history| match at(history, revision) {
            Some(version) => f(key, &version),
            None => ControlFlow::Continue(()),
        })
    }

    /// The changes of a key in a span of main revisions.
    pub fn versions_of(&self, key: &[u8], span: RangeInclusive<i64>) -> Vec<Change> {
        let mut out = Vec::new();
        for e in self.keys.get(key).into_iter().flatten() {
            if span.contains(&e.revision.main) {
                let tombstone = e.alive.is_none();
                out.push(Change { revision: e.revision, tombstone });
            }
        }
        out
    }

    /// One step of a compaction.
    pub fn compact_step(
        &mut self,
        compaction: &mut Compaction,
        max_keys: usize,
        dropped: &mut Vec<(Revision, bool)>,
    ) -> bool {
        let from = match &compaction.from {
            Some(after) => Bound::Excluded(after.clone()),
            None => Bound::Unbounded,
        };
        let keys: Vec<_> = self
            .keys
            .range((from, Bound::Unbounded))
            .take(max_keys)
            .map(|(key, _)| key.clone())
            .collect();
        for key in &keys {
            let history = self.keys.get_mut(key).expect("it was just listed");
            let keep: Vec<_> = kept(history, compaction.at).iter().map(|e| e.revision).collect();
            history.retain(|e| {
                let stays = e.revision.main > compaction.at || keep.contains(&e.revision);
                if !stays {
                    dropped.push((e.revision, e.alive.is_none()));
                }
                stays
            });
            if history.is_empty() {
                self.keys.remove(key);
            }
        }
        let done = keys.len() < max_keys;
        compaction.from = keys.into_iter().last();
        done
    }

    /// Calls `f` with each put that etcd's hashes count as kept by a compaction at `revision`, like the real
    /// `Index::keep`.
    pub fn keep(
        &self,
        revision: i64,
        after: Option<&[u8]>,
        budget: usize,
        mut f: impl FnMut(Revision),
    ) -> Walked {
        self.pass(&KeyRange::All, after, budget, |_, history| {
            // etcd lists no revision for a key that was deleted and rewritten in that transaction.
            let ends = |e: &&Entry| e.revision.main == revision && e.alive.is_none();
            if let Some(&Entry { revision, alive: Some(_) }) = kept(history, revision).last()
                && history.iter().find(ends).is_none()
            {
                f(revision);
            }
            ControlFlow::Continue(())
        })
    }
}

/// Builds an index from the changes of a backend.
#[derive(Debug, Default)]
pub struct Builder {
    index: Index,
}

impl Builder {
    /// An empty builder.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the next change, in revision order.
    pub fn push(&mut self, key: &[u8], change: Restored) {
        self.index.restore(key, change);
    }

    /// The index of everything pushed.
    pub fn finish(self) -> Index {
        self.index
    }
}
