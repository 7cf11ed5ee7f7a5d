//! The changes of one key: the latest in a record of fixed size, older ones in a history.

use std::ops::RangeInclusive;

use etch_mutant::mutant;

use super::arena::{Arena, NONE};
use super::keys::grow;
use super::types::{Change, NewVersion, Put, Restored, Version};
use super::usage::Usage;
use crate::mvcc::revision::SUB_END;
use crate::mvcc::{EventFilter, EventKind, Revision};

/// The bit of a sub revision that marks a tombstone.
const TOMBSTONE: u32 = 1 << 31;
/// The bit of a sub revision that marks a version with a lease.
const LEASED: u32 = 1 << 30;

/// The latest change of a key. For a tombstone, `created` and `version` describe the deleted version, or are 0 if that
/// is compacted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record {
    created: i64,
    version: i64,
    latest: Item,
    history: u32,
    /// The latest version's hash for the state digest; 0 for a tombstone.
    pub hash: u32,
}

const _: () = assert!(size_of::<Record>() == 40);

/// One change to a key. Its create revision and version number are derived from its generation.
#[derive(Clone, Copy, Debug)]
struct Item {
    main: i64,
    sub: u32,
    /// The length of the stored `KeyValue`. With the flag `LEASED`, it is instead the slot in `Overflow::leased` that
    /// has the length, so that changes without a lease need no room for a lease ID.
    size_or_slot: u32,
}

/// The lease ID of a put, and the length of its stored `KeyValue`.
#[derive(Clone, Copy, Debug, Default)]
struct Leased {
    lease: i64,
    size: u32,
}

/// A generation that ended before the latest change.
#[derive(Clone, Copy, Debug)]
struct Ended {
    /// The position of the generation's tombstone in `History::older`.
    tombstone: u32,
    created: i64,
    /// The version of the generation's last put.
    version: i64,
}

/// The changes before the latest, in the order of revisions.
#[derive(Debug, Default)]
struct History {
    older: Vec<Item>,
    ended: Vec<Ended>,
    /// The stored bytes of `older`.
    bytes: u64,
}

/// The data of all records that does not fit into their fixed size.
#[derive(Debug, Default)]
pub(super) struct Overflow {
    histories: Arena<History>,
    leased: Arena<Leased>,
}

impl Item {
    fn new(revision: Revision, flags: u32, size_or_slot: u32) -> Self {
        assert!((0..SUB_END).contains(&revision.sub), "a transaction has fewer than 2^30 changes");
        Self { main: revision.main, sub: revision.sub as u32 | flags, size_or_slot }
    }

    fn put(revision: Revision, lease: i64, size: u32, leased: &mut Arena<Leased>) -> Self {
        match lease {
            0 => Self::new(revision, 0, size),
            _ => Self::new(revision, LEASED, leased.add(Leased { lease, size })),
        }
    }

    fn tombstone(revision: Revision, size: u32) -> Self {
        Self::new(revision, TOMBSTONE, size)
    }

    /// The lease ID or 0, and the length of the stored `KeyValue`.
    #[inline]
    fn lease_and_size(&self, leased: &Arena<Leased>) -> Leased {
        match self.sub & LEASED {
            0 => Leased { lease: 0, size: self.size_or_slot },
            _ => leased[self.size_or_slot],
        }
    }

    fn size(&self, leased: &Arena<Leased>) -> u64 {
        self.lease_and_size(leased).size.into()
    }

    /// The version that this put has written.
    #[inline]
    fn version(&self, created: i64, version: i64, leased: &Arena<Leased>) -> Version {
        let Leased { lease, size } = self.lease_and_size(leased);
        Version { modified: self.revision(), created, version, size, lease }
    }

    fn revision(&self) -> Revision {
        Revision::new(self.main, i64::from(self.sub & !(TOMBSTONE | LEASED)))
    }

    fn is_tombstone(&self) -> bool {
        self.sub & TOMBSTONE != 0
    }

    fn kind(&self) -> EventKind {
        EventKind::of(self.is_tombstone())
    }

    /// Whether a compaction at `at` keeps this change, given that it is the key's last change up to
    /// `at`. A tombstone is kept only at exactly `at`, so that a watcher starting there sees the
    /// delete.
    fn survives(&self, at: i64) -> bool {
        mutant!(TombstoneCompacted, return !self.is_tombstone());
        !self.is_tombstone() || self.main == at
    }
}

impl History {
    /// The version of the put `older[i]`.
    fn version(&self, i: usize, record: &Record, leased: &Arena<Leased>) -> Version {
        let next = self.ended.partition_point(|e| (e.tombstone as usize) < i);
        let (created, version) = match self.ended.get(next) {
            Some(e) => (e.created, e.version - (e.tombstone as i64 - i as i64 - 1)),
            None => {
                let later = self.older.len() as i64 - 1 - i as i64;
                (record.created, record.version - later - i64::from(record.is_alive()))
            }
        };
        self.older[i].version(created, version, leased)
    }

    fn drop_first(
        &mut self,
        n: usize,
        leased: &mut Arena<Leased>,
        dropped: &mut Vec<(Revision, bool)>,
    ) {
        for item in self.older.drain(..n) {
            self.bytes -= item.size(leased);
            if item.sub & LEASED != 0 {
                leased.remove(item.size_or_slot);
            }
            dropped.push((item.revision(), item.is_tombstone()));
        }
        self.older.shrink_to(self.older.len() * 2);
        self.ended.retain_mut(|e| {
            let stays = e.tombstone as usize >= n;
            e.tombstone = e.tombstone.wrapping_sub(n as u32);
            stays
        });
        self.ended.shrink_to(self.ended.len() * 2);
    }
}

impl Record {
    /// The record of a key's first version, and the result of that put.
    pub fn first(
        revision: Revision,
        lease: i64,
        measure: impl FnOnce(&NewVersion) -> (u32, u32),
        overflow: &mut Overflow,
    ) -> (Self, Put) {
        let new = NewVersion { created: revision.main, version: 1 };
        let (size, hash) = measure(&new);
        let latest = Item::put(revision, lease, size, &mut overflow.leased);
        let record =
            Self { created: new.created, version: new.version, latest, history: NONE, hash };
        (record, Put { created: new.created, version: new.version, previous: None })
    }

    /// Creates a key's record from its oldest change in the backend.
    pub fn restored(change: &Restored, overflow: &mut Overflow) -> Self {
        let Restored { revision, tombstone, created, version, size, hash, lease } = *change;
        let (created, version, latest) = match tombstone {
            true => (0, 0, Item::tombstone(revision, size)),
            false => (created, version, Item::put(revision, lease, size, &mut overflow.leased)),
        };
        Self { created, version, latest, history: NONE, hash }
    }

    /// True if the latest change is not a delete.
    pub fn is_alive(&self) -> bool {
        !self.latest.is_tombstone()
    }

    /// The main revision of the latest change.
    #[cfg(test)]
    pub fn changed(&self) -> i64 {
        self.latest.main
    }

    /// The latest version, if it is alive.
    #[inline]
    pub fn alive(&self, overflow: &Overflow) -> Option<Version> {
        self.is_alive().then(|| self.latest.version(self.created, self.version, &overflow.leased))
    }

    /// The space used by the latest version, if it is alive.
    pub fn live(&self, overflow: &Overflow) -> Usage {
        let is_alive = u64::from(self.is_alive());
        let live_bytes = is_alive * self.latest.size(&overflow.leased);
        Usage { keys: is_alive, live_bytes, ..Usage::default() }
    }

    /// The space used by the latest change.
    pub fn latest(&self, overflow: &Overflow) -> Usage {
        Usage { versions: 1, bytes: self.latest.size(&overflow.leased), ..self.live(overflow) }
    }

    /// The space used by all changes of the key.
    pub fn usage(&self, overflow: &Overflow) -> Usage {
        let mut usage = self.latest(overflow);
        if let Some(history) = self.history(overflow) {
            usage.versions += history.older.len() as u64;
            usage.bytes += history.bytes;
        }
        usage
    }

    /// The version at a main revision.
    #[inline]
    pub fn at(&self, at: i64, overflow: &Overflow) -> Option<Version> {
        if self.latest.main <= at { self.alive(overflow) } else { self.older_at(at, overflow) }
    }

    fn older_at(&self, at: i64, overflow: &Overflow) -> Option<Version> {
        let history = self.history(overflow)?;
        let i = history.older.partition_point(|item| item.main <= at).checked_sub(1)?;
        (!history.older[i].is_tombstone()).then(|| history.version(i, self, &overflow.leased))
    }

    fn history<'a>(&self, overflow: &'a Overflow) -> Option<&'a History> {
        (self.history != NONE).then(|| &overflow.histories[self.history])
    }

    /// Moves the latest change into the history, before the next one takes its place.
    fn archive(&mut self, next: Revision, overflow: &mut Overflow) {
        let last = self.latest.revision();
        assert!(next > last, "a change at {next:?} comes after one at {last:?}");
        if self.history == NONE {
            self.history = overflow.histories.add(History::default());
        }
        let history = &mut overflow.histories[self.history];
        if self.latest.is_tombstone() {
            let tombstone = u32::try_from(history.older.len()).expect("a history fits memory");
            let Self { created, version, .. } = *self;
            history.ended.push(Ended { tombstone, created, version });
        }
        // The capacity starts at one and doubles, because most histories are short.
        let len = history.older.len();
        grow(&mut history.older, 1, len);
        history.older.push(self.latest);
        history.bytes += self.latest.size(&overflow.leased);
    }

    /// Writes the next version.
    pub fn put(
        &mut self,
        revision: Revision,
        lease: i64,
        measure: impl FnOnce(&NewVersion) -> (u32, u32),
        overflow: &mut Overflow,
    ) -> Put {
        let previous = self.alive(overflow);
        self.archive(revision, overflow);
        // After a damaged version whose create revision and version number are unknown, the key
        // counts as new.
        let new = match previous.filter(|p| (p.created, p.version) != (0, 0)) {
            Some(p) => NewVersion { created: p.created, version: p.version + 1 },
            None => NewVersion { created: revision.main, version: 1 },
        };
        let NewVersion { created, version } = new;
        (self.created, self.version) = (created, version);
        let (size, hash) = measure(&new);
        (self.latest, self.hash) = (Item::put(revision, lease, size, &mut overflow.leased), hash);
        Put { created, version, previous }
    }

    /// Deletes the key if it is alive. `size` is the stored length of the tombstone.
    pub fn delete(
        &mut self,
        revision: Revision,
        size: u32,
        overflow: &mut Overflow,
    ) -> Option<Version> {
        let previous = self.alive(overflow)?;
        self.archive(revision, overflow);
        (self.latest, self.hash) = (Item::tombstone(revision, size), 0);
        Some(previous)
    }

    /// Loads a further stored change. A tombstone of a deleted key is skipped.
    pub fn restore(&mut self, change: &Restored, overflow: &mut Overflow) {
        if change.tombstone {
            self.delete(change.revision, change.size, overflow);
        } else {
            let was_unknown = self.is_alive() && (self.created, self.version) == (0, 0);
            self.put(change.revision, change.lease, |_| (change.size, change.hash), overflow);
            if was_unknown {
                (self.created, self.version) = (change.created, change.version);
            }
        }
    }

    /// Removes the changes of this key that a compaction at revision `at` does not keep, and appends them to `dropped`.
    /// Returns false if no change of the key remains.
    pub fn compact(
        &mut self,
        at: i64,
        overflow: &mut Overflow,
        dropped: &mut Vec<(Revision, bool)>,
    ) -> bool {
        if self.history != NONE {
            let history = &mut overflow.histories[self.history];
            let mut n = history.older.partition_point(|item| item.main <= at);
            if self.latest.main > at && n > 0 && history.older[n - 1].survives(at) {
                n -= 1;
            }
            // The transaction at `at` deleted and rewrote the key. Keep the tombstone, so that `kept` gives the same
            // result before and after the compaction.
            if n > 0 && history.older[n - 1].is_tombstone() && history.older[n - 1].survives(at) {
                n -= 1;
            }
            if n > 0 {
                history.drop_first(n, &mut overflow.leased, dropped);
            }
            if history.older.is_empty() {
                overflow.histories.remove(self.history);
                self.history = NONE;
            }
        }
        let stays = self.latest.main > at || self.latest.survives(at);
        if !stays {
            dropped.push((self.latest.revision(), true));
        }
        stays
    }

    /// The put up to `at` that etcd's hashes count as kept by a compaction there. `None` if that transaction deleted
    /// and rewrote the key, because etcd looks at the generation that ends there.
    pub fn kept(&self, at: i64, overflow: &Overflow) -> Option<Revision> {
        let older = self.history(overflow).map_or(&[][..], |h| &h.older);
        let upto = &older[..older.partition_point(|item| item.main <= at)];
        let latest = (self.latest.main <= at).then_some(&self.latest);
        let mut back = latest.into_iter().chain(upto.iter().rev());
        let item = back.next()?;
        let ends_here = |item: &Item| item.main == at && item.is_tombstone();
        let reborn = back.take_while(|item| item.main == at).any(ends_here);
        (!item.is_tombstone() && !reborn).then(|| item.revision())
    }

    /// Whether the key may have a change at or after the main revision `from` that passes the filter. The history is not
    /// read.
    pub fn may_have_changes(&self, from: i64, filter: EventFilter) -> bool {
        self.latest.main >= from && (self.history != NONE || filter.passes(self.latest.kind()))
    }

    /// Visits the first `max` changes in a span of main revisions that pass the filter, plus the rest of the last one's
    /// transaction.
    pub fn changes(
        &self,
        span: RangeInclusive<i64>,
        filter: EventFilter,
        max: usize,
        overflow: &Overflow,
        mut visit: impl FnMut(Change),
    ) {
        let history = self.history(overflow);
        let (older, ended) = history.map_or((&[][..], &[][..]), |h| (&h.older[..], &h.ended[..]));
        let first = older.partition_point(|item| item.main < *span.start());
        // A key can have any number of puts between two tombstones, so go directly to the tombstones.
        let (items, ended) = match filter.no_put {
            true => (&[][..], &ended[ended.partition_point(|e| (e.tombstone as usize) < first)..]),
            false => (&older[first..], &[][..]),
        };
        let tombstones = ended.iter().map(|e| &older[e.tombstone as usize]);
        let items = items.iter().chain(tombstones).chain([&self.latest]);
        let wanted = items.filter(|item| item.main >= *span.start() && filter.passes(item.kind()));
        let mut previous = i64::MIN;
        for (count, item) in wanted.enumerate() {
            if item.main > *span.end() || item.main > previous && count >= max {
                break;
            }
            previous = item.main;
            visit(Change { revision: item.revision(), tombstone: item.is_tombstone() });
        }
    }

    /// The newest main revision up to `until` that has changed the key.
    pub fn last_change(&self, until: i64, overflow: &Overflow) -> Option<i64> {
        if self.latest.main <= until {
            return Some(self.latest.main);
        }
        let older = &self.history(overflow)?.older;
        older[..older.partition_point(|item| item.main <= until)].last().map(|item| item.main)
    }
}
