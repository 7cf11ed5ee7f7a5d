//! Reads the history in a database file for tools, from the oldest change to the newest, in memory
//! that does not grow with the number of keys.
//!
//! Finding each key's newest change takes several passes. For a count, each pass covers the keys of one hash range
//! ([`Newest`]). For a hash, where order matters, each pass takes a stretch of old changes and removes those that a
//! later change replaces (`Stretch`).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasherDefault, DefaultHasher, Hash, Hasher as _};
use std::io;
use std::ops::ControlFlow;

use etch_api::Error;
use etch_disk::backend::{Bucket, Snapshot};

use super::Revision;
use super::hash::{HashKv, Hasher};
use super::load::CompactionMarks;
use super::read::ReadError;
use super::tree::{Tree, corrupt};
use super::value::KeyValue;

/// The maximum number of keys that one pass over the file tracks. Their hash table takes 42 MiB, twice that with many
/// deletions, and half as much again while it grows.
pub const KEYS_PER_PASS: usize = (1 << 21) / 8 * 7;

/// A `Stretch` holds at most this many changes per key of its capacity. Each change takes one bit.
const ROWS_PER_KEY: usize = 32;

/// A change as the file has it.
#[derive(Clone, Copy, Debug)]
pub struct Row<'s> {
    /// The change's revision.
    pub revision: Revision,
    /// Whether the change deletes its key.
    pub tombstone: bool,
    /// The decoded `KeyValue`. The row of a revision bump has an empty key.
    pub kv: KeyValue<'s>,
    /// The key in the bucket.
    pub stored_key: &'s [u8],
    /// The value in the bucket.
    pub stored_value: &'s [u8],
}

impl<'s> Row<'s> {
    /// Reads a row of the bucket `key`.
    ///
    /// # Errors
    /// The row is damaged.
    pub fn read(stored_key: &'s [u8], stored_value: &'s [u8]) -> io::Result<Self> {
        let Some((revision, tombstone)) = Revision::decode(stored_key) else {
            let text = format!("{stored_key:02x?} in the bucket `key` is not a revision");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        };
        let kv = KeyValue::decode_row(revision, stored_value)?;
        Ok(Self { revision, tombstone, kv, stored_key, stored_value })
    }
}

/// A key's 128-bit hash: one half chooses the pass, the other the slot in a table.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Id([u32; 4]);

impl Id {
    fn of(key: &[u8]) -> Self {
        Self::join(half(key, 0), key)
    }

    fn join(pass: u64, key: &[u8]) -> Self {
        let place = half(key, 1);
        Self([(pass >> 32) as u32, pass as u32, (place >> 32) as u32, place as u32])
    }

    fn pass(&self) -> u64 {
        u64::from(self.0[0]) << 32 | u64::from(self.0[1])
    }
}

fn half(key: &[u8], salt: u8) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write_u8(salt);
    hasher.write(key);
    hasher.finish()
}

impl Hash for Id {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write_u64(u64::from(self.0[2]) << 32 | u64::from(self.0[3]));
    }
}

/// The identity hasher, for values that are hashes already.
#[derive(Default)]
struct IdentityHasher(u64);

impl std::hash::Hasher for IdentityHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("an id is written as one number");
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

type Table<V> = HashMap<Id, V, BuildHasherDefault<IdentityHasher>>;

/// A bounded table with one value per key, taken from the key's newest change. It holds only the keys whose hash is in
/// the range of the current pass over the file.
struct Newest<V> {
    of: Table<V>,
    room: usize,
    /// The inclusive hash range of this pass. The upper bound is lowered when the table is full.
    low: u64,
    high: u64,
}

impl<V> Newest<V> {
    fn new(room: usize) -> Self {
        Self { of: Table::default(), room: room.max(1), low: 0, high: u64::MAX }
    }

    /// Returns the key's hash, or `None` if the key does not belong to this pass.
    fn id(&self, key: &[u8]) -> Option<Id> {
        let pass = half(key, 0);
        (self.low..=self.high).contains(&pass).then(|| Id::join(pass, key))
    }

    fn insert(&mut self, id: Id, value: V) {
        if let Some(held) = self.of.get_mut(&id) {
            *held = value;
            return;
        }
        while self.holds(&id) && self.of.len() >= self.room {
            self.high = self.low + (self.high - self.low) / 8 * 7;
            let high = self.high;
            self.of.retain(|id, _| id.pass() <= high);
        }
        if self.holds(&id) {
            self.of.insert(id, value);
        }
    }

    fn holds(&self, id: &Id) -> bool {
        (self.low..=self.high).contains(&id.pass())
    }

    /// Forgets this pass's keys and goes on to the next ones; false if there are none.
    fn next_pass(&mut self) -> bool {
        self.of.clear();
        let Some(low) = self.high.checked_add(1) else { return false };
        (self.low, self.high) = (low, low.saturating_add(self.high - self.low));
        true
    }
}

/// Counts the keys that are alive.
pub struct LiveKeys {
    now: Newest<()>,
    /// The number of live keys that the earlier passes over the file have found.
    counted: u64,
}

impl LiveKeys {
    /// A counter for `room` keys per pass.
    pub fn new(room: usize) -> Self {
        Self { now: Newest::new(room), counted: 0 }
    }

    /// Adds a change, in revision order.
    pub fn see(&mut self, row: &Row<'_>) {
        let Some(id) = self.now.id(row.kv.key) else { return };
        if row.tombstone {
            self.now.of.remove(&id);
        } else {
            self.now.insert(id, ());
        }
    }

    /// Adds the keys of the finished pass to the count. Returns whether another pass over all changes is needed.
    fn next_pass(&mut self) -> bool {
        self.counted += self.now.of.len() as u64;
        self.now.next_pass()
    }
}

/// Consecutive old changes, and which of them are still the newest of their keys.
struct Stretch {
    /// A bitmap of the changes that are kept, indexed by position in the stretch.
    kept: Vec<u64>,
    rows: usize,
    /// The position of each key's newest change in the stretch. It is removed when a later change
    /// is seen.
    newest: Table<u32>,
    /// The first revision after the stretch; `None` while the stretch grows, or if it reaches the
    /// end of the file.
    end: Option<Revision>,
}

/// Marks a key that was deleted in the last hashed transaction. etcd counts no version of it as
/// kept, even if it was rewritten.
const DELETED: u32 = u32::MAX;

impl Stretch {
    fn new() -> Self {
        Self { kept: Vec::new(), rows: 0, newest: Table::default(), end: None }
    }

    fn is_full(&self, room: usize) -> bool {
        self.newest.len() >= room.max(1) || self.rows >= room.max(1).saturating_mul(ROWS_PER_KEY)
    }

    /// Adds a change. `last`: it belongs to the last hashed transaction.
    fn take(&mut self, row: &Row<'_>, last: bool) {
        let number = self.rows;
        self.skip();
        let id = Id::of(row.kv.key);
        let old = match (row.tombstone, last) {
            (true, true) => self.newest.insert(id, DELETED),
            (true, false) => self.newest.remove(&id),
            (false, _) => match self.newest.entry(id) {
                Entry::Occupied(held) if *held.get() == DELETED => return,
                Entry::Occupied(mut held) => Some(held.insert(number as u32)),
                Entry::Vacant(place) => {
                    place.insert(number as u32);
                    None
                }
            },
        };
        if !row.tombstone {
            self.kept[number / 64] |= 1 << (number % 64);
        }
        self.strike(old);
    }

    /// Counts one more row of the stretch, without marking the row as kept by the compaction.
    fn skip(&mut self) {
        self.rows += 1;
        self.kept.resize(self.rows.div_ceil(64), 0);
    }

    /// Handles a change that comes after the stretch. If the stretch has a change of the same key, that change is no
    /// longer kept.
    fn pass(&mut self, row: &Row<'_>) {
        let old = self.newest.remove(&Id::of(row.kv.key));
        self.strike(old);
    }

    fn strike(&mut self, number: Option<u32>) {
        if let Some(number) = number.filter(|number| *number != DELETED) {
            self.kept[number as usize / 64] &= !(1 << (number % 64));
        }
    }

    fn keeps(&self, number: usize) -> bool {
        self.kept[number / 64] >> (number % 64) & 1 == 1
    }

    fn keeps_any(&self) -> bool {
        self.kept.iter().any(|word| *word != 0)
    }
}

/// Reads the history in one root of a file, without an index.
pub struct FileScan {
    snapshot: Snapshot,
    room: usize,
    marks: CompactionMarks,
    newest: i64,
}

impl FileScan {
    /// A scan with `room` keys per pass: [`KEYS_PER_PASS`], except in tests.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn new(snapshot: Snapshot, room: usize) -> io::Result<Self> {
        let marks = CompactionMarks::read(&Tree::new(snapshot.clone()))?;
        let mut rows = snapshot.cursor(Bucket::Key)?;
        let last = rows.last()?.map(|(key, value)| Row::read(key, value)).transpose()?;
        let newest = marks.newest(last.map_or(1, |row| row.revision.main.max(1)));
        drop(rows);
        Ok(Self { snapshot, room, marks, newest })
    }

    /// The store's revision.
    pub fn revision(&self) -> i64 {
        self.newest
    }

    /// The revisions of the last compaction that was asked for, and of the last that is complete.
    pub fn compactions(&self) -> (Option<i64>, Option<i64>) {
        (self.marks.scheduled, self.marks.finished)
    }

    /// Visits all changes from a revision on, oldest first.
    ///
    /// # Errors
    /// The file is damaged, or `f` fails.
    pub fn rows(
        &self,
        from: Revision,
        mut f: impl FnMut(&Row<'_>) -> io::Result<ControlFlow<()>>,
    ) -> io::Result<()> {
        let mut cursor = self.snapshot.cursor(Bucket::Key)?;
        let mut next = cursor.seek(&from.encode())?;
        while let Some((key, value)) = next {
            if f(&Row::read(key, value)?)?.is_break() {
                break;
            }
            next = cursor.next()?;
        }
        Ok(())
    }

    /// The number of live keys. `live` must have seen all changes once.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn count(&self, mut live: LiveKeys) -> io::Result<u64> {
        while live.next_pass() {
            self.rows(Revision::default(), |row| {
                live.see(row);
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(live.counted)
    }

    /// Visits the keys that are attached to a lease that the file does not have, in the order of their last changes
    /// within a pass.
    ///
    /// # Errors
    /// The file is damaged, or `f` fails.
    pub fn lost_leases(&self, mut f: impl FnMut(&Row<'_>) -> io::Result<()>) -> io::Result<()> {
        let mut lost = Newest::new(self.room / 2);
        let mut asked = (0, true);
        loop {
            self.rows(Revision::new(1, 0), |row| {
                let lease = if row.tombstone { 0 } else { row.kv.lease };
                if lease != asked.0 {
                    let found = self.snapshot.get(Bucket::Lease, &lease.to_be_bytes())?;
                    asked = (lease, lease == 0 || found.is_some());
                }
                if asked.1 && lost.of.is_empty() {
                    return Ok(ControlFlow::Continue(()));
                }
                match lost.id(row.kv.key) {
                    Some(id) if asked.1 => drop(lost.of.remove(&id)),
                    Some(id) => lost.insert(id, row.revision),
                    None => {}
                }
                Ok(ControlFlow::Continue(()))
            })?;
            #[allow(clippy::disallowed_methods, reason = "they are sorted")]
            let mut revisions: Vec<Revision> = lost.of.values().copied().collect();
            revisions.sort_unstable();
            for revision in revisions {
                let key = revision.encode();
                let value = self.snapshot.get(Bucket::Key, &key)?;
                let value = value.ok_or_else(|| corrupt(revision, "is missing"))?;
                f(&Row::read(&key, value)?)?;
            }
            if !lost.next_pass() {
                return Ok(());
            }
        }
    }

    /// The hash of all history up to a revision (0 for the newest), as a member that serves the file has it.
    ///
    /// # Errors
    /// The revision is compacted or yet to come; the file is damaged.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        let compacted = self.marks.compacted().0;
        if revision > 0 && revision < compacted {
            return Err(Error::Compacted.into());
        }
        if revision > self.newest {
            return Err(Error::FutureRev.into());
        }
        let to = if revision == 0 { self.newest } else { revision };
        let mut hasher = Hasher::new(compacted, to);
        let keeps_key = self.hash_old(&mut hasher)?;
        let rest = Revision::new(compacted.saturating_add(1).max(0), 0);
        // Read to the end: a member would refuse a file with any damaged row.
        self.rows(rest, |row| {
            add(&mut hasher, row, false);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(hasher.finish(self.newest, keeps_key))
    }

    /// Adds what a compaction would keep of the changes up to the compacted revision. Returns whether it keeps any key.
    fn hash_old(&self, hasher: &mut Hasher) -> io::Result<bool> {
        let mut from = Some(Revision::new(1, 0));
        let mut any = false;
        while let Some(start) = from {
            let stretch = self.stretch(start, hasher)?;
            if stretch.keeps_any() {
                any = true;
                let mut number = 0;
                self.rows(start, |row| {
                    if number == stretch.rows {
                        return Ok(ControlFlow::Break(()));
                    }
                    add(hasher, row, stretch.keeps(number));
                    number += 1;
                    Ok(ControlFlow::Continue(()))
                })?;
            }
            from = stretch.end;
        }
        // If nothing is kept, etcd hashes everything.
        let keeps_key = any || self.any_alive(hasher.to)?;
        if !keeps_key {
            let compacted = hasher.compacted;
            self.rows(Revision::default(), |row| {
                let is_old = row.revision.main <= compacted;
                if is_old {
                    add(hasher, row, true);
                }
                Ok(if is_old { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
        }
        Ok(keeps_key)
    }

    /// The stretch that begins at a revision, with all later changes applied.
    fn stretch(&self, start: Revision, hasher: &Hasher) -> io::Result<Stretch> {
        let mut stretch = Stretch::new();
        let mut open = true;
        let room = self.room;
        self.rows(start, |row| {
            let main = row.revision.main;
            if open && (main > hasher.compacted || stretch.is_full(room)) {
                open = false;
                stretch.end = (main <= hasher.compacted).then_some(row.revision);
            }
            if main > hasher.to || (!open && stretch.newest.is_empty()) {
                return Ok(ControlFlow::Break(()));
            }
            let last = main == hasher.to;
            match open {
                // The transaction began in the previous stretch, so its earlier deletes must be
                // read from the file again.
                true if last && start.main == main && self.deletes(start, row.kv.key)? => {
                    stretch.skip();
                }
                true => stretch.take(row, last),
                false => stretch.pass(row),
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(stretch)
    }

    /// Whether a transaction deletes a key before this change of it.
    fn deletes(&self, before: Revision, key: &[u8]) -> io::Result<bool> {
        let mut found = false;
        self.rows(Revision::new(before.main, 0), |row| {
            found |= row.revision < before && row.tombstone && row.kv.key == key;
            let goes_on = row.revision < before && !found;
            Ok(if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        Ok(found)
    }

    /// Whether any key is alive at a revision, except those that its transaction deleted and rewrote.
    fn any_alive(&self, at: i64) -> io::Result<bool> {
        let mut alive = Newest::new(self.room);
        loop {
            self.rows(Revision::new(1, 0), |row| {
                let last = row.revision.main == at;
                if row.revision.main > at {
                    return Ok(ControlFlow::Break(()));
                }
                match alive.id(row.kv.key) {
                    Some(id) if row.tombstone && !last => drop(alive.of.remove(&id)),
                    Some(id) if !last || alive.of.get(&id) != Some(&false) => {
                        alive.insert(id, !row.tombstone);
                    }
                    _ => {}
                }
                Ok(ControlFlow::Continue(()))
            })?;
            #[allow(clippy::disallowed_methods, reason = "the order has no effect")]
            if alive.of.values().any(|alive| *alive) {
                return Ok(true);
            }
            if !alive.next_pass() {
                return Ok(false);
            }
        }
    }
}

fn add(hasher: &mut Hasher, row: &Row<'_>, keeps: bool) {
    hasher.add((row.revision, row.tombstone), row.stored_key, row.stored_value, || keeps);
}
