//! The ordered in-memory index of keys: the generations and revisions of each key, without values. Not here:
//! locks (the store has one for the index), values, the meaning of requests.
//!
//! `tree` has the keys (`keys`) and a record of the latest change of each (`record`), with a history if there
//! are more; `log` has recent creations and deletions; `walk` and `compact` visit many keys in steps, so that
//! the lock is never held for long; `build` fills an index from a database.

mod arena;
mod build;
mod changes;
mod compact;
mod groups;
mod keys;
mod log;
#[cfg(test)]
mod model;
mod range;
mod record;
#[cfg(test)]
mod tests;
mod tree;
mod types;
mod usage;
mod walk;

use etch_mutant::mutant;

pub use build::Builder;
pub use changes::{Listed, RangeChanges};
pub use groups::{Group, Groups};
pub use types::{Change, Compaction, Counted, Longest, NewVersion, Put, Restored, Version, Walked};
pub use usage::Usage;

use super::Revision;
use super::value::tombstone_len;
use log::Log;
use record::{Overflow, Record};
use tree::{Path, Tree};

/// The keys and their revisions. Changes must come in revision order, and reads must not be below the compacted
/// revision.
#[derive(Debug, Default)]
pub struct Index {
    tree: Tree,
    overflow: Overflow,
    log: Log,
    /// The main revision of the last change. It never falls.
    last: i64,
    longest: Longest,
    /// The sum of the hashes of all live keys, for the state digest.
    digest: u64,
}

impl Index {
    /// An index of no keys.
    pub fn new() -> Self {
        Self::default()
    }

    /// How many keys have any retained change, alive or not.
    pub fn len(&self) -> u64 {
        self.tree.len()
    }

    /// True if it has no key.
    pub fn is_empty(&self) -> bool {
        self.tree.len() == 0
    }

    /// How many keys are alive at the latest revision.
    pub fn live(&self) -> u64 {
        self.tree.live()
    }

    /// Upper bounds for the length of any key and of any version.
    pub fn longest(&self) -> Longest {
        self.longest
    }

    /// The sum of the hashes of the keys that are alive at the latest revision.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Writes a version. `measure` is asked for the length and the hash of its encoded KeyValue,
    /// once its create revision and version number are known.
    pub fn put(
        &mut self,
        key: &[u8],
        at: Revision,
        lease: i64,
        measure: impl FnOnce(&NewVersion) -> (u32, u32),
    ) -> Put {
        debug_assert!(self.last <= at.main, "a put comes out of revision order");
        self.last = at.main;
        let measure = |new: &NewVersion| {
            let (size, hash) = measure(new);
            self.longest.note(key, size);
            self.digest += u64::from(hash);
            (size, hash)
        };
        let (path, id) = self.tree.find_path(key);
        let leaf = self.tree.leaf_mut(id);
        leaf.changed = at.main;
        let put = match leaf.keys.search(key) {
            Ok(i) => {
                let record = &mut leaf.records[i];
                let before = record.live(&self.overflow);
                let replaced = record.hash;
                let put = record.put(at, lease, measure, &mut self.overflow);
                self.digest -= u64::from(replaced);
                let after = record.latest(&self.overflow);
                self.tree.update_usage(&path, before, after);
                put
            }
            Err(i) => {
                let (record, put) = Record::first(at, lease, measure, &mut self.overflow);
                self.tree.insert(&path, id, i, key, record, &self.overflow);
                put
            }
        };
        if put.previous.is_none() {
            self.log.push(at.main, key, true);
        }
        put
    }

    /// Deletes a key: the version that it had, or `None` and no change if it is not alive.
    pub fn delete(&mut self, key: &[u8], at: Revision) -> Option<Version> {
        let (path, id) = self.tree.find_path(key);
        let leaf = self.tree.leaf_mut(id);
        let i = leaf.keys.search(key).ok()?;
        let record = &mut leaf.records[i];
        let before = record.live(&self.overflow);
        let mut hash = record.hash;
        mutant!(DigestKeepsDeletedKey, hash = 0);
        self.digest -= u64::from(hash);
        let previous = record.delete(at, tombstone_len(key), &mut self.overflow)?;
        let after = record.latest(&self.overflow);
        leaf.changed = at.main;
        debug_assert!(self.last <= at.main, "a delete comes out of revision order");
        self.last = at.main;
        self.tree.update_usage(&path, before, after);
        self.log.push(at.main, key, false);
        Some(previous)
    }

    /// Loads stored changes, sorted by key and then by revision. A key's oldest change may be in the middle of a
    /// generation, or the tombstone of a compacted one. The log is not updated.
    fn restore<'a>(&mut self, changes: impl Iterator<Item = (&'a [u8], &'a Restored)>) {
        // Reuse the path to the leaf until the keys leave it, or it is split.
        let mut place: Option<(Path, u32, Option<Vec<u8>>)> = None;
        for (key, change) in changes {
            self.last = self.last.max(change.revision.main);
            self.longest.note(key, change.size);
            self.digest += u64::from(change.hash);
            let (path, id, end) = match place.take() {
                Some((path, id, Some(end))) if key < &end[..] => (path, id, Some(end)),
                Some((path, id, None)) => (path, id, None),
                _ => self.tree.find_with_bound(key),
            };
            let leaf = self.tree.leaf_mut(id);
            leaf.changed = leaf.changed.max(change.revision.main);
            let mut split = false;
            match leaf.keys.search(key) {
                Ok(i) => {
                    let record = &mut leaf.records[i];
                    let before = record.usage(&self.overflow);
                    self.digest -= u64::from(record.hash);
                    record.restore(change, &mut self.overflow);
                    let after = record.usage(&self.overflow);
                    self.tree.update_usage(&path, before, after);
                }
                Err(i) => {
                    let record = Record::restored(change, &mut self.overflow);
                    split = self.tree.insert(&path, id, i, key, record, &self.overflow);
                }
            }
            place = (!split).then_some((path, id, end));
        }
    }

    /// The version of a key that is alive at a main revision (`i64::MAX`: at the latest). Of several
    /// changes in one transaction the last one counts.
    pub fn get(&self, key: &[u8], at: i64) -> Option<Version> {
        self.record(key)?.at(at, &self.overflow)
    }

    /// The main revisions up to `until` that have changed a key, newest first.
    pub fn revisions_of(&self, key: &[u8], until: i64) -> impl Iterator<Item = i64> {
        let record = self.record(key);
        std::iter::successors(
            record.and_then(|record| record.last_change(until, &self.overflow)),
            move |main| record?.last_change(main - 1, &self.overflow),
        )
    }

    fn record(&self, key: &[u8]) -> Option<&Record> {
        let leaf = self.tree.leaf(self.tree.find(key));
        leaf.keys.search(key).ok().map(|i| &leaf.records[i])
    }
}
