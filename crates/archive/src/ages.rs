//! Lower bounds for the ages of base snapshots, computed without a wall clock.
//!
//! Each manifest records the monotonic time that its member measured since the previous base. Time
//! that no member measured is not counted, so objects may be pruned late, but never early.
//!
//! A member cannot tell a clock that is a month ahead from a month in which it was down. The dates
//! of the store would not help, because for a directory they come from the same clock.

use std::collections::BTreeMap;

use crate::{Archive, Base, Error, Timeline};

/// The ages of base snapshots as measured by one member. All times are monotonic.
#[derive(Default)]
pub(crate) struct Ages {
    /// The newest base of the member's timeline, and a time at which that base already existed.
    newest: Option<(Base, u64)>,
    /// The last base that this member started to take, and when it started.
    taken: Option<(Base, u64)>,
    /// A cache of the `previous` field of each manifest read so far.
    links: BTreeMap<Base, Option<(Base, u64)>>,
    /// The bases that have a database but no manifest, and when each was first seen.
    orphans: BTreeMap<Base, u64>,
}

impl Ages {
    /// Records that this member is taking `base` now.
    pub fn take(&mut self, base: Base, now_ms: u64) {
        self.taken = Some((base, now_ms));
    }

    /// Records that `base` is the newest base in a listing of the archive that has just finished.
    pub fn see(&mut self, base: Base, now_ms: u64) {
        if self.newest.is_none_or(|(known, _)| known < base) {
            self.newest = self.taken.filter(|(taken, _)| *taken == base).or(Some((base, now_ms)));
        }
    }

    /// The newest base that was ever listed, and its age.
    pub fn newest(&self, now_ms: u64) -> Option<(Base, u64)> {
        self.newest.map(|(base, at_ms)| (base, now_ms - at_ms))
    }

    /// Returns how long the database of `base` has been known to have no manifest.
    pub fn of_orphan(&mut self, base: Base, now_ms: u64) -> u64 {
        now_ms - *self.orphans.entry(base).or_insert(now_ms)
    }

    /// Drops the cached data about a base whose objects have been deleted.
    pub fn forget(&mut self, base: &Base) {
        self.links.remove(base);
        self.orphans.remove(base);
    }

    /// Returns the position in `bases` of the newest base that is at least `limit_ms` old.
    ///
    /// On entry, `age_ms` is the age of the last base in `bases`. The search goes backwards from
    /// there, and leaves the age of the last base visited in `age_ms`.
    pub fn find(
        &mut self,
        archive: &Archive,
        (timeline, mut bases): (&Timeline, &[Base]),
        age_ms: &mut u64,
        limit_ms: u64,
    ) -> Result<Option<usize>, Error> {
        while let Some((base, older)) = bases.split_last() {
            if *age_ms >= limit_ms {
                return Ok(Some(older.len()));
            }
            let (previous, passed_ms) = self.link(archive, timeline, base)?.unwrap_or((*base, 0));
            bases = &older[..older.partition_point(|older| *older <= previous)];
            *age_ms += if bases.is_empty() { 0 } else { passed_ms };
        }
        Ok(None)
    }

    fn link(
        &mut self,
        archive: &Archive,
        timeline: &Timeline,
        base: &Base,
    ) -> Result<Option<(Base, u64)>, Error> {
        if let Some(link) = self.links.get(base) {
            return Ok(*link);
        }
        match archive.manifest(timeline, base) {
            Ok(manifest) => Ok(*self.links.entry(*base).or_insert(manifest.previous)),
            Err(error) if error.is_unreadable() => Ok(None),
            Err(error) => Err(error),
        }
    }
}
