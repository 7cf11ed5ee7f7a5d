//! Parses moments (points in history to restore), and finds the timeline and bases for a moment.

use anyhow::anyhow;
use etch_mutant::mutant;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::origin::Origin;
use crate::{Archive, Base, End, Error, Findings, Mark, Reason, Timeline, Timelines};

/// After a gap, a member that has not yet seen the new timeline can keep writing to the old one.
/// Writes within this margin do not count as a fork of the history.
const FORK_MARGIN_MS: u64 = 120_000;

/// A point in the history of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The end of the archive.
    Latest,
    /// The state right after the entry that created this revision.
    Revision(i64),
    /// The last timestamped state at or before this time, in milliseconds since 1970.
    Time(u64),
}

impl Moment {
    /// Reads `latest`, `rev:N`, a time with a zone, or a duration before `now_ms` such as `-10m`.
    pub fn parse(text: &str, now_ms: u64) -> anyhow::Result<Self> {
        let invalid = || {
            anyhow!(
                "{text:?} is not a moment: give latest, rev:N, a time such as 2026-12-27T10:51:00Z, or -10m"
            )
        };
        let time_ms = if text == "latest" {
            return Ok(Self::Latest);
        } else if let Some(number) = text.strip_prefix("rev:") {
            return number.parse().ok().filter(|n| *n > 0).map(Self::Revision).ok_or_else(invalid);
        } else if text.starts_with('-') {
            now_ms.saturating_sub(
                etch_gotext::parse_duration_with_days(text).map_err(|_| invalid())?.unsigned_abs()
                    / 1_000_000,
            )
        } else {
            let time = OffsetDateTime::parse(text, &Rfc3339).or_else(|error| {
                // Also accept a UTC offset without a colon, as `date +%z` prints it.
                let (rest, minutes) =
                    text.split_at_checked(text.len().wrapping_sub(2)).ok_or(error)?;
                OffsetDateTime::parse(&format!("{rest}:{minutes}"), &Rfc3339)
            });
            let time = time.map_err(|_| invalid())?;
            (time.unix_timestamp_nanos() / 1_000_000).try_into().unwrap_or(0)
        };
        match time_ms > now_ms {
            true => Err(anyhow!("{text} is in the future: it is {} now", format_time(now_ms))),
            false => Ok(Self::Time(time_ms)),
        }
    }

    /// Formats the moment in its command-line syntax.
    fn text(self) -> String {
        match self {
            Self::Latest => "latest".into(),
            Self::Revision(revision) => format!("rev:{revision}"),
            Self::Time(time_ms) => format_time(time_ms),
        }
    }

    fn is_before(self, mark: Mark) -> bool {
        match self {
            Self::Latest => false,
            Self::Revision(ours) => ours < mark.revision,
            Self::Time(ours) => ours < mark.time_ms,
        }
    }
}

/// Formats milliseconds since 1970 as an RFC 3339 time in UTC, which [`Moment::parse`] accepts.
pub fn format_time(time_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time_ms) * 1_000_000);
    time.map_or_else(
        |_| format!("{time_ms} ms"),
        |time| {
            let (hour, minute, second, milli) = time.to_hms_milli();
            format!("{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", time.date())
        },
    )
}

/// Where a replay stops.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Until {
    Index(u64),
    Revision(i64),
}

/// The span of history that can be restored from a timeline.
#[derive(Clone, Debug)]
pub struct Range {
    /// The timeline.
    pub timeline: Timeline,
    /// The timeline's bases, oldest first. Nothing can be restored without a base.
    pub bases: Vec<Base>,
    /// The base that the pruning marker names. See [`Timeline::floor`].
    pub(crate) floor: Option<Base>,
    /// The end of the timeline, or the error from reading it.
    pub end: Result<End, Error>,
}

impl Range {
    /// Returns the latest known point of the timeline. In an idle cluster, the newest base can have
    /// a later time than the last entry.
    pub fn last(&self) -> Mark {
        let end = self.end.as_ref().map_or(self.timeline.start, |end| end.mark);
        self.bases.last().map_or(end, |base| Mark {
            index: end.index.max(base.index),
            revision: end.revision.max(base.revision),
            time_ms: end.time_ms.max(if base.index < end.index { 0 } else { base.time_ms }),
        })
    }

    /// Returns whether this timeline kept receiving entries after `child` branched off.
    pub(crate) fn outlives(&self, child: &Timeline) -> bool {
        let last = self.last();
        let is_later = last.time_ms > child.start.time_ms + FORK_MARGIN_MS;
        mutant!(ForkDecidedByClock, return is_later);
        match child.parent_end.filter(|_| child.parent == Some(self.timeline.number)) {
            Some(end) => last.index > end,
            None => is_later && (child.reason == Reason::Restore || last.index > child.start.index),
        }
    }

    /// Returns a warning if the store denies access to the end of the timeline.
    fn denial(&self) -> Option<String> {
        let Err(error @ Error::Denied(_)) = &self.end else { return None };
        Some(format!(
            "timeline {} may have later writes, since its end is unknown: {error}",
            self.timeline.number
        ))
    }

    /// Describes the timeline for an error message that asks the operator to choose one.
    fn describe(&self) -> String {
        let Timeline { number, cluster, parent, reason, start, .. } = &self.timeline;
        let last = self.last();
        let after = parent.map(|parent| format!(" after {parent}")).unwrap_or_default();
        format!(
            "--timeline {number}: cluster {cluster:x}, began as {}{after} at {}, ends at rev:{}, {}",
            reason.name(),
            format_time(start.time_ms),
            last.revision,
            format_time(last.time_ms)
        )
    }
}

/// A restore target: a [`Moment`] resolved to a timeline and a position in its log.
#[derive(Clone, Debug)]
pub struct Target {
    /// The timeline that contains the moment.
    pub timeline: Timeline,
    /// The bases from which a replay can reach the moment, oldest first.
    pub(crate) bases: Vec<Base>,
    pub(crate) findings: Findings,
    pub(crate) until: Until,
    /// The reasons why the target may not be the state that the operator meant.
    pub(crate) doubts: Vec<String>,
    /// Describes the timelines that earlier restores in the target's history have left behind.
    pub(crate) abandoned: Vec<String>,
    /// Identifies the parent timeline for a cluster that is restored from this target. A practice
    /// restore has none.
    pub(crate) origin: Option<Origin>,
    /// The ID of the timeline that was selected.
    selected: u64,
    /// The highest revision of any timeline.
    pub(crate) highest: i64,
}

impl Target {
    /// Marks the restore as a practice. If the restored cluster ever writes to the archive, it starts
    /// a history of its own, so that its old data cannot become the archive's latest state.
    pub fn set_practice(&mut self) {
        self.origin = None;
    }

    /// Returns whether the moment lies in an ancestor of the selected timeline.
    pub fn is_in_ancestor(&self) -> bool {
        self.timeline.id != self.selected
    }
}

impl Archive {
    /// Returns the span of history that can be restored from `timeline`.
    pub fn range(&self, timeline: &Timeline) -> Result<Range, Error> {
        match self.end(timeline) {
            Err(error) if !error.allows_fallback() => Err(error),
            end => {
                let names = self.base_names(timeline)?;
                let floor = names.floor();
                Ok(Range { timeline: timeline.clone(), bases: names.complete, floor, end })
            }
        }
    }

    /// Returns the numbers of the timelines that have a base and no successor. There is one for
    /// each history in the archive.
    pub fn heads(&self, timelines: &Timelines) -> Result<Vec<u32>, Error> {
        let mut ranges = self.ranges(timelines)?;
        ranges.retain(|range| !range.bases.is_empty());
        Ok(heads(timelines, &ranges).iter().map(|head| head.timeline.number).collect())
    }

    fn ranges(&self, timelines: &Timelines) -> Result<Vec<Range>, Error> {
        timelines.iter().map(|timeline| self.range(timeline)).collect()
    }

    /// The ranges of the timeline with this number and of its ancestors, newest first; the highest revision of all
    /// timelines; and the origin of a cluster that is restored from them.
    fn lineage(
        timelines: &Timelines,
        ranges: Vec<Range>,
        moment: Moment,
        number: Option<u32>,
    ) -> Result<(Vec<Range>, i64, Origin), Error> {
        let highest = ranges.iter().map(|range| range.last().revision).max().unwrap_or(0);
        let (baseless, ranges): (Vec<Range>, Vec<Range>) =
            ranges.into_iter().partition(|range| range.bases.is_empty());
        let newest = head(timelines, &ranges, None).ok().map(|range| &range.timeline);
        let (head, end) = head(timelines, &ranges, number).map(|r| (&r.timeline, r.last()))?;
        let has_later_writes = |range: &&Range| {
            let Timeline { number, start, reason, .. } = range.timeline;
            // A restored cluster may have been rolled back, or may have accepted writes before its
            // timeline began.
            let differs = reason == Reason::Restore
                || range.last().revision > end.revision.min(start.revision);
            number > head.number && differs
        };
        if let (Moment::Latest, None, Some(later)) =
            (moment, number, baseless.iter().find(has_later_writes))
        {
            return Err(Error::Refused(format!(
                "timeline {} has later writes, or a later restore, but no base yet; to go without it, give --timeline {}",
                later.timeline.number, head.number
            )));
        }
        let range_of =
            |timeline: &Timeline| ranges.iter().find(|range| range.timeline == *timeline).cloned();
        // The restore of an ancestor gives up the ancestor's successors. The restored cluster follows
        // the newest of them, so that the archive still has a single history.
        let successor = newest.filter(|newest| timelines.lineage(newest).any(|t| t == head));
        let origin = Origin { timeline: successor.unwrap_or(head).id, last: timelines.last };
        Ok((timelines.lineage(head).filter_map(range_of).collect(), highest, origin))
    }

    /// Returns the first time that timeline `number` or its ancestors can restore, if `time_ms` is before it.
    pub fn beginning_after(&self, time_ms: u64, number: Option<u32>) -> Result<Option<u64>, Error> {
        let timelines = self.timelines()?;
        let ranges = self.ranges(&timelines)?;
        let (lineage, ..) = Self::lineage(&timelines, ranges, Moment::Time(time_ms), number)?;
        let mut first = None;
        for range in &lineage {
            let Some(base) = self.oldest_base(range)? else { continue };
            if base.time_ms <= time_ms {
                return Ok(None);
            }
            first = Some(base.time_ms);
        }
        Ok(first)
    }

    /// Locates a moment in timeline `number` or in one of its ancestors. If `number` is `None`,
    /// exactly one timeline must be without a successor, and that timeline is used.
    pub fn locate(&self, moment: Moment, number: Option<u32>) -> Result<Target, Error> {
        let timelines = self.timelines()?;
        let ranges = self.ranges(&timelines)?;
        let mut doubts: Vec<String> = ranges.iter().filter_map(Range::denial).collect();
        let (lineage, highest, origin) = Self::lineage(&timelines, ranges, moment, number)?;
        let reaches = |range: &Range| !moment.is_before(range.bases[0].mark());
        let at = lineage.iter().position(reaches);
        if let Some(range @ Range { end: Err(error @ Error::Key(_)), .. }) =
            at.map(|at| &lineage[at])
            && !self.reads_a_manifest(range)?
        {
            return Err(error.clone());
        }
        let found = match (moment, at.map(|at| &lineage[at])) {
            (Moment::Time(time_ms), _) => self
                .find_time(&lineage, time_ms)?
                .map(|choice| (choice.range, Until::Index(choice.mark.index), choice.doubt)),
            (Moment::Revision(revision), range) => range
                .filter(|range| range.end.is_err() || revision <= range.last().revision)
                .map(|range| (range, Until::Revision(revision), reused(revision, range, &lineage))),
            // If the timeline's end is unreadable, the replay runs until the damage, and its error
            // names the last restorable moment.
            (Moment::Latest, range) => range.map(|range| {
                let last = if range.end.is_ok() { range.last().index } else { u64::MAX };
                (range, Until::Index(last), None)
            }),
        };
        let (range, until, doubt) = found.ok_or_else(|| out_of_range(moment, &lineage, at))?;
        let (trials, denial) = self.read_trials(&range.timeline)?;
        doubts.extend(doubt);
        doubts.extend(denial.map(|error| {
            format!("the result of the last trial restore is unknown, so a suspect base may be used: {error}")
        }));
        Ok(Target {
            timeline: range.timeline.clone(),
            bases: self.bases_before(range, until)?,
            findings: Findings::of(&trials),
            until,
            doubts,
            abandoned: abandoned(&timelines, &range.timeline, &lineage),
            origin: Some(origin),
            selected: lineage[0].timeline.id,
            highest,
        })
    }

    fn bases_before(&self, range: &Range, until: Until) -> Result<Vec<Base>, Error> {
        let mut bases = range.bases.clone();
        match until {
            Until::Index(index) => bases.retain(|base| base.index <= index),
            Until::Revision(revision) => {
                // Prefer an earlier base. A base at exactly this revision may include later entries
                // that changed no key, such as lease grants.
                let oldest = self.oldest_base(range)?;
                let has_earlier = oldest.is_some_and(|base| base.revision < revision);
                bases.retain(|base| base.revision <= revision - i64::from(has_earlier));
            }
        }
        Ok(bases)
    }

    fn reads_a_manifest(&self, range: &Range) -> Result<bool, Error> {
        match self.manifest(&range.timeline, &range.bases[0]) {
            Err(error) if !error.is_unreadable() => Err(error),
            read => Ok(read.is_ok()),
        }
    }
}

fn head<'r>(
    timelines: &Timelines,
    ranges: &'r [Range],
    number: Option<u32>,
) -> Result<&'r Range, Error> {
    if let Some(number) = number {
        let why = || {
            Error::Refused(format!(
                "there is no timeline {number} with a base; see `etch archive list`"
            ))
        };
        return ranges.iter().find(|range| range.timeline.number == number).ok_or_else(why);
    }
    // An unreadable timeline may be the newest one, so do not choose automatically.
    if let Some(problem) = timelines.problems().next() {
        return Err(Error::Damaged(format!("{problem}; choose another timeline with --timeline")));
    }
    match heads(timelines, ranges)[..] {
        [] if timelines.is_empty() => Err(Error::Refused("the archive is empty".into())),
        [] => Err(Error::Refused("the archive has no base yet".into())),
        [head] => Ok(head),
        ref heads => {
            let numbers: Vec<String> =
                heads.iter().map(|head| head.timeline.number.to_string()).collect();
            Err(Error::Refused(format!(
                "the timelines {} are of different histories: see `etch archive list`, and choose one with --timeline\n  {}",
                numbers.join(", "),
                heads.iter().map(|head| head.describe()).collect::<Vec<_>>().join("\n  ")
            )))
        }
    }
}

/// Returns the ranges of the timelines that no other timeline continues. There is one such timeline
/// for each history in the archive.
fn heads<'r>(timelines: &Timelines, ranges: &'r [Range]) -> Vec<&'r Range> {
    let is_followed = |range: &Range| {
        ranges.iter().any(|later| {
            let is_child = |timeline: &&Timeline| timeline.parent == Some(range.timeline.number);
            // Unless a restore separates them, parent and child share one raft log, so their
            // indexes are comparable.
            let is_behind = is_child(&&later.timeline)
                && later.timeline.reason != Reason::Restore
                && later.last().index < range.last().index;
            let child = timelines.lineage(&later.timeline).find(is_child);
            child.is_some_and(|child| !range.outlives(child) && !is_behind)
        })
    };
    ranges.iter().filter(|range| !is_followed(range)).collect()
}

/// Describes the last timeline before each restore or recovery that has led to `timeline`, newest
/// first. After several attempts at a restore, the newest writes are not in the direct parent.
fn abandoned(timelines: &Timelines, timeline: &Timeline, lineage: &[Range]) -> Vec<String> {
    let restores = timelines.lineage(timeline).filter(|t| t.reason == Reason::Restore);
    let ends = restores.filter_map(|restore| {
        let range = lineage.iter().find(|range| range.timeline.number < restore.number)?;
        let Mark { revision, time_ms, .. } = range.last();
        let number = range.timeline.number;
        Some(format!("--timeline {number} (ends at rev:{revision}, {})", format_time(time_ms)))
    });
    let mut ends: Vec<String> = ends.collect();
    ends.dedup();
    ends
}

/// Returns a warning if `revision` also exists in an ancestor timeline. That happens after a
/// restore that did not raise the revision.
fn reused(revision: i64, range: &Range, lineage: &[Range]) -> Option<String> {
    let Timeline { number, reason, start, .. } = range.timeline;
    let has_it = |other: &&Range| {
        other.timeline.number < number
            && (other.bases[0].revision..=other.last().revision).contains(&revision)
    };
    let other = lineage
        .iter()
        .find(has_it)
        .filter(|_| reason == Reason::Restore && revision > start.revision)?;
    Some(format!(
        "this is rev:{revision} of timeline {number}; for the one from before the restore, give --timeline {}",
        other.timeline.number
    ))
}

/// Builds the error for a time after the `oldest` base, at which the log has not reached that base.
/// The member that took the base may have been ahead of the member that timestamped the log.
pub(crate) fn times_disagree(moment: Moment, oldest: &Base) -> Error {
    Error::Ambiguous(format!(
        "{} is ambiguous, because the times of the log and of the oldest base disagree; give rev:{} or a later revision",
        moment.text(),
        oldest.revision
    ))
}

/// Builds the error for a moment that no timeline contains. `at` is the position in `lineage` of
/// the newest range that begins before the moment.
fn out_of_range(moment: Moment, lineage: &[Range], at: Option<usize>) -> Error {
    let Some(at) = at else {
        let Base { revision, time_ms, .. } = lineage[lineage.len() - 1].bases[0];
        let moment = moment.text();
        let time = format_time(time_ms);
        return Error::Refused(format!(
            "{moment} is before the oldest base, which has rev:{revision}, {time}"
        ));
    };
    let range = &lineage[at];
    if matches!(moment, Moment::Time(_)) && moment.is_before(range.last()) {
        return times_disagree(moment, &range.bases[0]);
    }
    let next = lineage[..at].last();
    let moment = moment.text();
    let number = range.timeline.number;
    let last = range.last();
    let end = format!("rev:{}, {}", last.revision, format_time(last.time_ms));
    Error::Refused(match next {
        // Do not assume that nothing changed after the end: an idle cluster cannot be told from a
        // failed uploader.
        None => format!(
            "{moment} is after the end of the archive, which is {end}; give `latest` for that"
        ),
        Some(next) => format!(
            "{moment} is in a gap: timeline {number} ends at {end}, and timeline {} begins at rev:{}, {}",
            next.timeline.number,
            next.bases[0].revision,
            format_time(next.bases[0].time_ms)
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_read_in_all_forms() {
        let now = 1_798_368_660_500;
        assert_eq!(format_time(now), "2026-12-27T10:51:00.500Z");
        for (text, moment) in [
            ("latest", Moment::Latest),
            ("rev:7", Moment::Revision(7)),
            ("-1m30s", Moment::Time(now - 90_000)),
            ("-1d", Moment::Time(now - 86_400_000)),
            ("2026-12-27T11:51:00+0100", Moment::Time(now - 500)),
            ("2026-12-27T11:51:00+01:00", Moment::Time(now - 500)),
        ] {
            assert_eq!(Moment::parse(text, now).unwrap(), moment);
        }
        for text in ["", "rev:0", "rev:x", "10m", "-10", "2026-12-27T10:51:00", "7"] {
            assert!(
                Moment::parse(text, now).unwrap_err().to_string().contains("is not a moment"),
                "{text}"
            );
        }
        assert!(
            Moment::parse("2026-12-27T10:52:00Z", now)
                .unwrap_err()
                .to_string()
                .contains("in the future")
        );
    }
}
