//! Deletes what the retention no longer needs, and whole timelines. A manifest goes before its database, and both before
//! their segments, so that an interruption leaves no base that cannot be replayed. Not here: when it runs (`maintainer`).

use bytes::Bytes;
use etch_disk::mutant;

use crate::catalog::PAGE;
use crate::format::DELETED;
use crate::{Archive, Base, Error, Findings, Settings, Step, Timeline, Trial, Watcher};

/// The age at which a database without a manifest is taken for the leftover of a failed upload.
const ORPHAN_AGE_MS: u64 = 86_400_000;
/// For this number of intervals without a trial, the log from the last good base is kept beyond the retention. Members
/// that cannot run trials must not fill the store.
const MISSED_TRIALS_MAX: u64 = 7;

impl Archive {
    /// Prunes a member's own timeline, and the ancestors that are known to be its cluster's. Every moment within the
    /// retention stays, and so does the last good base. Returns the number of deleted objects.
    pub(crate) fn prune(
        &self,
        own: &Timeline,
        now_ms: u64,
        settings: &Settings,
    ) -> Result<usize, Error> {
        let (timelines, limit) = (self.timelines()?, now_ms.saturating_sub(settings.retention_ms));
        let (mut deleted, mut has_verified, mut child) = (0, false, None::<&Timeline>);
        for timeline in timelines.lineage(own) {
            let range = self.range(timeline)?;
            if child.is_some_and(|child| !child.owns_parent || range.outlives(child))
                || matches!(range.end, Err(Error::Key(_)))
            {
                break;
            }
            // A base of an ancestor is the only one until this timeline has its own.
            if child.is_none() && range.bases.is_empty() {
                break;
            }
            let trials = self.trials(timeline)?;
            let findings = Findings::of(&trials);
            let passed = trials
                .iter()
                .rfind(|trial| trial.failure.is_none() && range.bases.contains(&trial.base));
            let good = findings.good.filter(|good| range.bases.contains(good));
            let mut verified = good.or(passed.map(|trial| trial.base)).filter(|_| !has_verified);
            mutant!(VerifiedBasePruned, verified = None);
            has_verified |= verified.is_some();
            let is_expired =
                child.is_some_and(|child| child.start.time_ms.max(range.last().time_ms) < limit);
            let first_kept = match is_expired {
                // The verified base may lack its segments, so the timeline's end needs the newest.
                true => range.bases.len() - usize::from(verified.is_some()),
                false => range
                    .bases
                    .iter()
                    .take_while(|base| base.time_ms <= limit)
                    .count()
                    .saturating_sub(1),
            };
            let patience = settings.verify_interval_ms.saturating_mul(MISSED_TRIALS_MAX);
            let is_trial_expected = child.is_none()
                && trials.last().is_some_and(|last| last.time_ms.saturating_add(patience) > limit);
            // Where the restore of the oldest moment begins, and where the next trial does.
            let mut starts = [
                restore_start(&range.bases, first_kept, &findings),
                verified.filter(|base| is_trial_expected && findings.is_usable(base)),
            ];
            mutant!(LogOfGoodBasePruned, starts = [range.bases.get(first_kept).copied(), None]);
            // Read before anything is deleted: an old base must outlast a newer one that is damaged.
            let mut needed = if is_expired || starts[0].is_some() { u64::MAX } else { 0 };
            for start in starts.iter().flatten() {
                needed = needed.min(self.manifest(timeline, start)?.segment);
            }
            let is_old = |base: &&Base| ![verified, starts[0]].contains(&Some(**base));
            // Newest first, so that no suspect base outlasts the one from which its moments are restored.
            let old: Vec<&Base> = range.bases[..first_kept].iter().rev().filter(is_old).collect();
            deleted += self.delete(old.iter().map(|base| timeline.manifest(base)).collect())?;
            deleted += self.prune_databases(timeline, &old, now_ms)?;
            deleted += self.prune_segments(timeline, needed)?;
            let with_findings = trials.iter().rfind(|trial| trial.findings.is_some());
            let kept = [
                passed,
                trials.last().filter(|_| !is_expired),
                with_findings.filter(|_| !range.bases.is_empty()),
            ];
            let is_old = |trial: &&Trial| trial.time_ms < limit && !kept.contains(&Some(*trial));
            let old_trials = trials.iter().filter(is_old);
            deleted +=
                self.delete(old_trials.map(|trial| timeline.trial(trial.time_ms)).collect())?;
            child = Some(timeline);
        }
        Ok(deleted)
    }

    fn prune_databases(
        &self,
        timeline: &Timeline,
        old: &[&Base],
        now_ms: u64,
    ) -> Result<usize, Error> {
        let names = self.list_all(&timeline.dir("base"), "")?;
        let is_unused = |base: &Base| {
            let is_orphan = || names.binary_search(&timeline.manifest(base)).is_err();
            old.contains(&base) || base.time_ms + ORPHAN_AGE_MS < now_ms && is_orphan()
        };
        self.delete(
            names
                .iter()
                .filter(|name| Base::parse(name).is_some_and(|base| is_unused(&base)))
                .cloned()
                .collect(),
        )
    }

    /// Deletes the segments that begin before `needed`, oldest first.
    fn prune_segments(&self, timeline: &Timeline, needed: u64) -> Result<usize, Error> {
        let mut deleted = 0;
        loop {
            let page = self.segments(timeline, 0, PAGE)?;
            let old = page
                .iter()
                .take_while(|first| **first < needed)
                .map(|first| timeline.segment(*first));
            let count = self.delete(old.collect())?;
            deleted += count;
            if count < PAGE {
                return Ok(deleted);
            }
        }
    }

    /// Deletes a timeline, also one that cannot be read, and returns the number of objects. It may be repeated. A cluster
    /// that still writes to it begins another.
    pub fn delete_timeline(&self, number: u32, watcher: &mut dyn Watcher) -> Result<usize, Error> {
        let mark = format!("{}{DELETED}", Timeline::name_of(number));
        self.store.create(&mark, Bytes::from_static(b"deleted\n")).map_err(Error::store)?;
        let (mut deleted, mut after) = (0, String::new());
        loop {
            let names =
                self.store.list(&format!("{number:08}"), &after, PAGE).map_err(Error::store)?;
            let Some(last) = names.last().cloned() else { return Ok(deleted) };
            let count = self.delete(names)?;
            (deleted, after) = (deleted + count, last);
            watcher.step(Step::Deleted(count as u64))?;
        }
    }

    fn delete(&self, names: Vec<String>) -> Result<usize, Error> {
        self.store.delete(&names).map(|()| names.len()).map_err(Error::store)
    }
}

/// The base from which the moment of `bases[at]` is restored.
fn restore_start(bases: &[Base], at: usize, findings: &Findings) -> Option<Base> {
    let usable = bases.get(..=at)?.iter().rfind(|base| findings.is_usable(base));
    Some(*usable.unwrap_or(&bases[at]))
}
