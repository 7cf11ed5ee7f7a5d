//! Deletes objects that are older than the retention period, and deletes whole timelines.
//!
//! Pruning deletes a base's manifest first, then its database, then its segments. An interruption
//! therefore never leaves a base that cannot be replayed.

use std::collections::BTreeMap;

use bytes::Bytes;
use etch_mutant::mutant;

use crate::ages::Ages;
use crate::catalog::{BaseNames, PAGE};
use crate::format::DELETED;
use crate::log_start::{final_floor, is_final};
use crate::{
    Archive, Base, Error, Findings, Member, Range, Settings, Step, Timeline, Trial, Watcher,
};

/// How old the database of a failed upload must be, by the wall clock, before it is deleted.
const ORPHAN_AGE_MS: u64 = 86_400_000;
/// How long this member must also have known of a database without a manifest before deleting it.
const ORPHAN_KNOWN_MS: u64 = 3_000_000;
/// The number of attempts to write the marker for the new oldest base before deleting anything.
const FLOOR_ATTEMPTS: usize = 5;
/// The log after the last verified base is kept beyond the retention period for at most this many
/// verify intervals without a trial restore. The limit keeps members that cannot run trials from
/// filling the store.
const MISSED_TRIALS_MAX: u64 = 7;

/// One pruning pass over the archive.
pub(crate) struct Pruning<'a> {
    pub archive: &'a Archive,
    pub member: &'a dyn Member,
    pub settings: &'a Settings,
    pub ages: &'a mut Ages,
    /// For each timeline's ID, the index before which this member has deleted all segments.
    pub pruned_to: &'a mut BTreeMap<u64, u64>,
}

/// The bases of one timeline that pruning keeps.
struct KeptBases {
    /// The position of the oldest base that the retention period needs, or the number of bases if
    /// it needs none.
    first: usize,
    /// The last verified base, unless a later timeline has a verified base.
    verified: Option<Base>,
    /// The base from which the oldest retained moment is restored, and the base from which the next
    /// trial restore starts.
    starts: [Option<Base>; 2],
}

impl KeptBases {
    /// Returns the bases to delete. `floor` is the base that the pruning marker names.
    ///
    /// The newest base comes first, so that a suspect base is never left without the older base that
    /// restores use in its place.
    fn others(&self, bases: &[Base], floor: Option<Base>) -> Vec<Base> {
        // If the marker's base has become suspect, restores start from an older base. The marker
        // never moves back, and without its base a trial restore would report a loss.
        let marked = self.starts[0].map(|start| floor.map_or(start, |floor| floor.max(start)));
        let is_old = |base: &Base| ![self.verified, self.starts[0], marked].contains(&Some(*base));
        bases[..self.first].iter().copied().rev().filter(is_old).collect()
    }
}

impl Pruning<'_> {
    /// Prunes the member's timeline, and the ancestors that are known to belong to the same
    /// cluster. Keeps every moment within the retention period, and the last verified base. Returns
    /// the number of deleted objects.
    pub fn run(&mut self, own: &Timeline) -> Result<usize, Error> {
        // Prune nothing until this timeline has a base, because the ancestors hold the only backup.
        let Some((newest, mut age_ms)) = self.ages.newest(self.member.now_ms()) else {
            return Ok(0);
        };
        let timelines = self.archive.timelines()?;
        let limit_ms = self.settings.retention_ms;
        let mut deleted = 0;
        let mut has_verified = false;
        let mut child = None::<&Timeline>;
        for timeline in timelines.lineage(own) {
            let range @ Range { bases, end, .. } = &self.archive.range(timeline)?;
            let is_prunable = match child {
                None => !bases.is_empty(),
                // An ancestor that another cluster has written, or still writes, is not ours to prune.
                Some(child) => child.owns_parent && !range.outlives(child),
            };
            let lacks_key = matches!(end, Err(Error::Key(_)));
            if !is_prunable || lacks_key {
                break;
            }
            // Prune nothing if the store denies access to the timeline's end or to its newest trial
            // result. The end or the last verified base is unknown then.
            if let Err(error @ Error::Denied(_)) = end {
                return Err(error.clone());
            }
            let (trials, denial) = self.archive.read_trials(timeline)?;
            if let Some(error) = denial {
                return Err(error);
            }
            let findings = Findings::of(&trials);
            let passed = trials.iter().rfind(|t| t.failure.is_none() && bases.contains(&t.base));
            let good = findings.good.filter(|good| bases.contains(good));
            let mut verified = good.or(passed.map(|trial| trial.base)).filter(|_| !has_verified);
            mutant!(VerifiedBasePruned, verified = None);
            has_verified |= verified.is_some();
            // An ancestor can have bases from after the start of its child.
            let last = child.map_or(newest, |child| Base { index: child.start.index, ..newest });
            let dated = &bases[..bases.partition_point(|base| *base <= last)];
            let mut expired = match child.is_some() && age_ms >= limit_ms {
                // The whole ancestor has expired. If it holds the verified base, whose segments may
                // be gone, also keep its newest base so that its end stays restorable.
                true => Some(bases.len() - usize::from(verified.is_some())),
                false => self.ages.find(self.archive, (timeline, dated), &mut age_ms, limit_ms)?,
            };
            mutant!(PrunedByWallClock, {
                expired = bases.iter().rposition(|b| b.time_ms + limit_ms <= self.member.unix_ms());
            });
            if let Some(first) = expired {
                let is_expected =
                    child.is_none() && self.is_trial_expected(&trials, bases.get(first));
                let mut starts = [
                    restore_start(bases, first, &findings),
                    verified.filter(|base| is_expected && findings.is_usable(base)),
                ];
                mutant!(LogOfGoodBasePruned, starts = [bases.get(first).copied(), None]);
                assert!(
                    child.is_some() || starts[0].is_some(),
                    "invariant I17: the member's own timeline is pruned completely"
                );
                deleted += self.prune_history(range, &KeptBases { first, verified, starts })?;
                deleted += self.prune_trials(range, first, &trials, passed)?;
            }
            deleted += self.prune_orphans(timeline, child.is_none())?;
            child = Some(timeline);
        }
        Ok(deleted)
    }

    /// Returns whether trial restores still seem to run, so that the log for the next trial should
    /// be kept. The wall clock is safe to use, because only log beyond the retention period is
    /// affected.
    fn is_trial_expected(&self, trials: &[Trial], first_kept: Option<&Base>) -> bool {
        let Settings { verify_interval_ms, retention_ms, .. } = *self.settings;
        let patience =
            verify_interval_ms.saturating_mul(MISSED_TRIALS_MAX).saturating_add(retention_ms);
        trials.last().is_some_and(|last| {
            Some(&last.base) >= first_kept
                || last.time_ms.abs_diff(self.member.unix_ms()) < patience
        })
    }

    fn prune_history(&mut self, range: &Range, kept: &KeptBases) -> Result<usize, Error> {
        let archive = self.archive;
        let Range { timeline, bases, .. } = range;
        // Read the bases to keep before deleting anything. If one is damaged or missing, the older
        // bases must stay.
        let names = archive.base_names(timeline)?;
        let mut needed = u64::MAX;
        for start in kept.starts.iter().flatten() {
            needed = needed.min(archive.manifest(timeline, start)?.segment);
        }
        let old = kept.others(bases, names.floor());
        let new_floor = kept.starts[0].filter(|floor| Some(*floor) > names.floor());
        if let Some(floor) = new_floor.filter(|floor| *floor > bases[0]) {
            let manifest = archive.manifest(timeline, &floor)?;
            let member = self.member;
            let mut watcher =
                |_: Step<'_>| if member.is_stopping() { Err(Error::Interrupted) } else { Ok(()) };
            archive.read_base(timeline, &manifest, &mut |_, _| Ok(()), &mut watcher)?;
        }
        let record = |floor: &Base| {
            let content = Bytes::from_static(b"older objects are pruned\n");
            archive.store.create(&timeline.floor(floor), content).map_err(Error::store)
        };
        // A full store refuses the marker. In that case it is written after the deletions.
        let unrecorded =
            new_floor.filter(|floor| !(0..FLOOR_ATTEMPTS).any(|_| record(floor).is_ok()));
        let mut needed_bases = kept.starts.iter().chain([&kept.verified]).flatten();
        assert!(
            needed_bases.all(|base| !old.contains(base)),
            "invariant I17: a base that is verified or needed for a restore is pruned"
        );
        let from = self.oldest_segment(range)?;
        let mut deleted =
            archive.delete(old.iter().map(|base| timeline.manifest(base)).collect())?;
        deleted += archive.delete(old.iter().map(|base| timeline.database(base)).collect())?;
        old.iter().for_each(|base| self.ages.forget(base));
        let segments = archive.prune_segments(timeline, from, needed)?;
        deleted += segments;
        self.pruned_to.insert(timeline.id, needed);
        unrecorded.as_ref().map(record).transpose()?;
        // Even a timeline without bases keeps its newest marker, at which the listings begin.
        let is_emptied = segments > 0 && old.len() == bases.len() && range.end.is_ok();
        let last_floor = is_emptied.then_some(final_floor(range.last()));
        last_floor.as_ref().map(record).transpose()?;
        let newest = new_floor.or(names.floor()).max(last_floor);
        let floors = names.floors.iter().filter(|old| Some(**old) < newest);
        Ok(deleted + archive.delete(floors.map(|floor| timeline.floor(floor)).collect())?)
    }

    /// Returns an index before which the timeline has no segment.
    fn oldest_segment(&mut self, range: &Range) -> Result<u64, Error> {
        let Range { timeline, bases, floor, .. } = range;
        if let Some(known) = self.pruned_to.get(&timeline.id) {
            return Ok(*known);
        }
        let start = self.archive.log_start(timeline, bases, *floor)?;
        let oldest = match floor.filter(is_final) {
            Some(_) => start,
            // This search can pass delete markers, and must not stop the pruning if it is too slow.
            None => self.archive.oldest_leftover(timeline, start).unwrap_or(start),
        };
        Ok(*self.pruned_to.entry(timeline.id).or_insert(oldest))
    }

    fn prune_trials(
        &self,
        Range { timeline, bases, .. }: &Range,
        first: usize,
        trials: &[Trial],
        passed: Option<&Trial>,
    ) -> Result<usize, Error> {
        let kept = [passed, trials.last(), trials.iter().rfind(|trial| trial.findings.is_some())];
        let is_old = |trial: &&Trial| {
            bases
                .get(first)
                .is_none_or(|first| trial.base < *first && !kept.contains(&Some(*trial)))
        };
        let old = trials.iter().filter(is_old);
        self.archive.delete(old.map(|trial| timeline.trial(trial.sequence)).collect())
    }

    fn prune_orphans(&mut self, timeline: &Timeline, is_current: bool) -> Result<usize, Error> {
        let names = self.archive.base_names(timeline)?;
        let now = (self.member.now_ms(), self.member.unix_ms());
        let orphans = find_orphans(&names, is_current, self.ages, now);
        let deleted =
            self.archive.delete(orphans.iter().map(|b| timeline.database(b)).collect())?;
        orphans.iter().for_each(|base| self.ages.forget(base));
        Ok(deleted)
    }
}

/// Returns the bases whose upload has failed long ago. `is_current` is false for an ancestor
/// timeline, in which no member completes a base.
fn find_orphans(
    names: &BaseNames,
    is_current: bool,
    ages: &mut Ages,
    (now_ms, unix_ms): (u64, u64),
) -> Vec<Base> {
    // No age shows that a member has given up a base, because a full store can refuse the manifest
    // for days. But a member takes one base at a time, and a base before the pruning marker is
    // beyond the retention period.
    let may_be_pending = |base: &Base| {
        let is_later = |next: &Base| next.member == base.member && next > base;
        is_current && Some(*base) > names.floor() && !names.databases.iter().any(is_later)
    };
    let is_orphan = |base: &Base| {
        names.complete.binary_search(base).is_err()
            && ages.of_orphan(*base, now_ms) >= ORPHAN_KNOWN_MS
            && base.time_ms.abs_diff(unix_ms) > ORPHAN_AGE_MS
            && !may_be_pending(base)
    };
    names.databases.iter().copied().filter(is_orphan).collect()
}

impl Archive {
    /// Deletes the segments that begin at `next` or later, and before `needed`, oldest first.
    fn prune_segments(
        &self,
        timeline: &Timeline,
        mut next: u64,
        needed: u64,
    ) -> Result<usize, Error> {
        let mut deleted = 0;
        loop {
            let mut page = self.segments(timeline, next, PAGE)?;
            page.retain(|first| *first < needed);
            deleted += self.delete(page.iter().map(|first| timeline.segment(*first)).collect())?;
            let Some(last) = page.get(PAGE - 1) else { return Ok(deleted) };
            next = last + 1;
        }
    }

    /// Deletes a timeline, even an unreadable one, and returns the number of deleted objects. The
    /// call is safe to repeat. A cluster that still writes to the timeline starts a new one.
    pub fn delete_timeline(&self, number: u32, watcher: &mut dyn Watcher) -> Result<usize, Error> {
        let mark = format!("{}{DELETED}", Timeline::name_of(number));
        let create =
            || self.store.create(&mark, Bytes::from_static(b"deleted\n")).map_err(Error::store);
        // A full store refuses the marker. In that case it is written after the deletions.
        let marked = create();
        let mut deleted = 0;
        let mut after = String::new();
        loop {
            let names = self.list_names(&format!("{number:08}"), &after, PAGE)?;
            let Some(last) = names.last().cloned() else {
                return marked.or_else(|_| create()).map(|_| deleted);
            };
            let count = self.delete(names)?;
            (deleted, after) = (deleted + count, last);
            watcher.step(Step::Deleted(count as u64))?;
        }
    }

    fn delete(&self, names: Vec<String>) -> Result<usize, Error> {
        self.store.delete(&names).map(|()| names.len()).map_err(Error::store)
    }
}

/// Returns the newest usable base at or before `bases[at]`, or `bases[at]` if none is usable.
fn restore_start(bases: &[Base], at: usize, findings: &Findings) -> Option<Base> {
    let usable = bases.get(..=at)?.iter().rfind(|base| findings.is_usable(base));
    Some(*usable.unwrap_or(&bases[at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_of_the_marker_stays_until_the_marker_moves() {
        let bases = [1, 2, 3, 4, 5].map(|index| Base { index, time_ms: 0, revision: 1, member: 1 });
        let deleted = |start: usize| {
            let starts = [Some(bases[start]), None];
            let kept = KeptBases { first: 4, verified: Some(bases[0]), starts };
            Vec::from_iter(kept.others(&bases, Some(bases[2])).iter().map(|base| base.index))
        };
        assert_eq!(deleted(0), [4, 2], "all later bases are suspect");
        assert_eq!(deleted(4), [4, 3, 2]);
    }

    #[test]
    fn a_base_that_waits_for_its_manifest_is_no_orphan_at_any_age() {
        let databases = [(1, 9), (2, 1), (3, 1), (4, 2), (5, 1)].map(|(index, member)| Base {
            index,
            time_ms: 0,
            revision: 1,
            member,
        });
        let floors = vec![databases[1]];
        let names = BaseNames { complete: floors.clone(), databases: databases.into(), floors };
        let mut ages = Ages::default();
        let mut deleted = |is_current, days: u64| {
            let now_ms = days * ORPHAN_AGE_MS;
            let orphans = find_orphans(&names, is_current, &mut ages, (now_ms, now_ms));
            Vec::from_iter(orphans.iter().map(|base| base.index))
        };
        assert!(deleted(true, 0).is_empty());
        assert_eq!(deleted(true, 400), [1, 3], "4 and 5 are the last bases of their members");
        assert_eq!(deleted(false, 400), [1, 3, 4, 5]);
    }
}
