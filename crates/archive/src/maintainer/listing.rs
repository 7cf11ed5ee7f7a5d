//! Lists the bases and trial results of the member's timeline, and updates the archive's status
//! from them.

use std::collections::BTreeMap;

use super::Maintainer;
use crate::catalog::BaseNames;
use crate::clock::DELAY_MAX_MS;
use crate::format::Manifest;
use crate::{Base, End, Error, Findings, Member, Note, Timeline, Trial};

/// A base is taken early when the log since the last base exceeds both this size and the size of
/// the database.
const LOG_BYTES_MIN: u64 = 64 << 20;

/// The state of the bases and trial results in the member's timeline, as listed at `at_ms`.
pub(super) struct Listing {
    pub timeline: u64,
    pub at_ms: u64,
    /// The newest base, and the total log size at which the next base is due.
    pub newest: Option<(Base, u64)>,
    pub last_trial: Option<Trial>,
    /// The times of the newest base and of the last trial. They are monotonic, so that a wall-clock
    /// jump cannot delay the next base or trial.
    pub base_ms: i64,
    pub trial_ms: i64,
    /// Whether a mismatch between a base and the log replay is unresolved. See
    /// [`Findings::disputed`].
    pub is_disputed: bool,
    /// Whether this member has taken a base that is newer than the last verified base.
    pub has_later_base: bool,
}

impl Maintainer {
    pub(super) fn list(
        &mut self,
        member: &dyn Member,
        current: &(Timeline, End),
    ) -> Result<(), Error> {
        let timeline = &current.0;
        let names = self.archive.base_names(timeline)?;
        let mut trials = self.archive.trials(timeline)?;
        let manifest = match names.complete.last().map(|base| self.archive.manifest(timeline, base))
        {
            Some(Err(error)) if !matches!(error, Error::Damaged(_)) => return Err(error),
            read => read.and_then(Result::ok),
        };
        if self.shared.figures().is_uploader
            && !self.needs_base
            && member.now_ms() >= self.next_check_ms
        {
            self.check_latest(member, current, &names, manifest.as_ref())?;
            self.next_check_ms = member.now_ms() + self.relist_ms();
        }
        if let Some(theirs) = manifest.as_ref().and_then(|manifest| manifest.retention_ms)
            && let Some(default) = self.default_retention_ms
        {
            self.settings.retention_ms = if theirs == 0 { 0 } else { theirs.max(default) };
            self.settings.is_retention_given = true;
        }
        let base = manifest.as_ref().map(|m| m.base);
        let findings = Findings::of(&trials);
        self.publish(timeline, &names, base, &trials)?;
        let now = member.now_ms();
        let last_trial = trials.pop();
        let before = self.listing.as_ref();
        names.complete.last().inspect(|base| self.ages.see(**base, now));
        let date = |time_ms: Option<u64>| {
            let at_ms = now as i64 - member.unix_ms().wrapping_sub(time_ms.unwrap_or(0)) as i64;
            match before {
                // The object appeared after the previous listing, whatever its timestamp says.
                Some(before) => at_ms.clamp(before.at_ms as i64, now as i64),
                None if at_ms > (now + DELAY_MAX_MS) as i64 => i64::MIN,
                None => at_ms,
            }
        };
        let same_base = before.filter(|before| before.newest.map(|(base, _)| base) == base);
        let same_trial = before.filter(|before| before.last_trial == last_trial);
        let mut later = names.complete.iter().filter(|base| Some(**base) > findings.good);
        self.listing = Some(Listing {
            timeline: timeline.id,
            at_ms: now,
            newest: manifest.map(|m| (m.base, m.log_bytes + m.size.max(LOG_BYTES_MIN))),
            base_ms: same_base.map_or(date(base.map(|base| base.time_ms)), |same| same.base_ms),
            trial_ms: same_trial
                .map_or(date(last_trial.as_ref().map(|t| t.time_ms)), |same| same.trial_ms),
            last_trial,
            is_disputed: findings.disputed().is_some(),
            has_later_base: later.any(|base| base.member == self.settings.identity.member),
        });
        (self.has_written, self.shared.lock().figures.listed_ms) = (false, now);
        Ok(())
    }

    /// Checks, from listings, that the newest base and the segments after it still exist, and that
    /// the base does not need a former encryption key. Requests a new base otherwise.
    fn check_latest(
        &mut self,
        member: &dyn Member,
        (timeline, end): &(Timeline, End),
        names: &BaseNames,
        manifest: Option<&Manifest>,
    ) -> Result<(), Error> {
        let known = self.ages.newest(member.now_ms()).map(|(base, _)| base);
        let Some(base) = known.max(names.complete.last().copied()) else { return Ok(()) };
        let lost = match manifest.filter(|m| m.base == base && names.databases.contains(&base)) {
            None => Some("the newest base has vanished or is damaged".into()),
            Some(from) => {
                match self.archive.count_missing(timeline, from, (end.segment, end.count))? {
                    0 => None,
                    count => {
                        Some(format!("{count} of the segments after the newest base have vanished"))
                    }
                }
            }
        };
        if let Some(why) = lost {
            // If a newer base exists, another member may simply have pruned the missing objects.
            if self.archive.bases(timeline)?.last() <= Some(&base) {
                member.note(Note::Lost(&why));
                (self.needs_base, self.needs_trial) = (true, true);
            }
        } else if let Some(first) = self.archive.codec.without_old_keys() {
            let name = timeline.manifest(&base);
            let object = self.archive.get(&name)?;
            self.needs_base =
                object.is_some_and(|object| first.decode_all(&name, &object).is_err());
        }
        Ok(())
    }

    /// Updates the shared status fields that are derived from a listing of the archive.
    fn publish(
        &self,
        timeline: &Timeline,
        names: &BaseNames,
        newest: Option<Base>,
        trials: &[Trial],
    ) -> Result<(), Error> {
        let bases = &names.complete;
        let findings = Findings::of(trials);
        let oldest = self.archive.oldest_of(timeline, bases, names.floor())?;
        let foreign = self.count_foreign(timeline)?;
        let holes =
            || findings.holes.iter().map(|hole| hole.to).filter(|to| Some(*to) > names.floor());
        // Keep the reported times in the order of the trials, even if the wall clock has jumped
        // back.
        let time_of =
            |has_failed| match trials.iter().rposition(|t| t.failure.is_some() == has_failed) {
                None => 0,
                Some(at) => trials[at + 1..].iter().fold(trials[at].time_ms, |time_ms, later| {
                    time_ms.min(later.time_ms.saturating_sub(1))
                }),
            };
        let later = bases.iter().filter(|base| Some(**base) > findings.good);
        let figures = &mut self.shared.lock().figures;
        figures.suspect_bases = later.filter(|base| findings.is_suspect(base)).count();
        figures.last_base_ms = newest.map_or(0, |base| base.time_ms);
        (figures.last_verified_ms, figures.last_failure_ms) = (time_of(false), time_of(true));
        figures.oldest_ms = oldest.and(oldest.max(holes().max())).map_or(0, |base| base.time_ms);
        let inherited = if names.floor().is_none() { findings.ancestor_holes.len() } else { 0 };
        (figures.holes, figures.foreign_timelines) = (holes().count() + inherited, foreign);
        Ok(())
    }

    /// Counts the timelines that make a restore of `latest` ambiguous: unrelated or unreadable
    /// timelines, and ancestors whose cluster kept writing after a restore.
    fn count_foreign(&self, ours: &Timeline) -> Result<usize, Error> {
        let timelines = self.archive.timelines()?;
        let ancestors: BTreeMap<u32, Option<u64>> = timelines
            .lineage(ours)
            .filter_map(|child| Some((child.parent?, child.parent_end)))
            .collect();
        let mut count = 0;
        for other in timelines.iter().filter(|other| other.id != ours.id) {
            count += match ancestors.get(&other.number) {
                None => 1,
                Some(None) => 0,
                Some(Some(end)) => self.archive.segments(other, end + 1, 1)?.len(),
            };
        }
        Ok(count + timelines.problems().count())
    }
}
