//! How old bases are at least, without a wall clock. Each manifest has the monotonic time that its member has counted
//! since the base before. Time in which no member has counted is left out, so objects go late, but never early. Not here:
//! what is deleted (`prune`).

use std::collections::BTreeMap;

use crate::{Archive, Base, Error, Timeline};

/// What one member has counted. Times are monotonic.
#[derive(Default)]
pub(crate) struct Ages {
    /// The newest base of its timeline, and a time at which that existed.
    newest: Option<(Base, u64)>,
    /// The same for the last base that this member has begun.
    taken: Option<(Base, u64)>,
    /// The field `previous` of the manifests that were read.
    links: BTreeMap<Base, Option<(Base, u64)>>,
    /// The databases without a manifest, and since when they are known.
    orphans: BTreeMap<Base, u64>,
}

impl Ages {
    /// This member takes a base now.
    pub fn take(&mut self, base: Base, now_ms: u64) {
        self.taken = Some((base, now_ms));
    }

    /// A listing that has just ended has this as its newest base.
    pub fn see(&mut self, base: Base, now_ms: u64) {
        if self.newest.is_none_or(|(known, _)| known < base) {
            self.newest = self.taken.filter(|(taken, _)| *taken == base).or(Some((base, now_ms)));
        }
    }

    /// The newest base that was ever listed, and its age.
    pub fn newest(&self, now_ms: u64) -> Option<(Base, u64)> {
        self.newest.map(|(base, at_ms)| (base, now_ms - at_ms))
    }

    /// For how long this database has been known to have no manifest.
    pub fn of_orphan(&mut self, base: Base, now_ms: u64) -> u64 {
        now_ms - *self.orphans.entry(base).or_insert(now_ms)
    }

    /// The objects of a base are deleted.
    pub fn forget(&mut self, base: &Base) {
        self.links.remove(base);
        self.orphans.remove(base);
    }

    /// Goes back from the last of `bases`, whose age is `age_ms`, and returns the position of the first that has the age
    /// `limit_ms`. `age_ms` is then that of the last one that was visited.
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
