//! Resolves a wall-clock time to a log entry, and refuses a time that is ambiguous.

use std::collections::BTreeMap;
use std::time::Duration;

use etch_mutant::mutant;

use crate::backlog::Backlog;
use crate::clock::{DELAY_MAX_MS, JUMP_MIN_MS, Period, periods};
use crate::format::{Header, Jump};
use crate::moment::times_disagree;
use crate::segments::Segments;
use crate::{Archive, Base, Error, Mark, Moment, Range, Timeline, format_time};

const MAY_LACK_WRITES: &str = "this state may lack writes that were made before the time: the uploader had just \
    started, or was catching up or about to stop";
const MAY_LACK_AUTH: &str = "this state may have outdated users and roles: they were changed at an unknown time, while \
    the uploader was away";

/// A candidate for the state at the requested time.
pub(crate) struct Choice<'r> {
    pub range: &'r Range,
    pub mark: Mark,
    /// Whether the uploader's clock actually showed the requested time in this state.
    is_shown: bool,
    /// Why this state is a candidate, for the error message.
    reason: String,
    /// A warning for the operator, shown if this is the only candidate.
    pub doubt: Option<String>,
}

/// The state that was current when the uploader's clock showed a time.
struct Found {
    mark: Mark,
    /// A later state with other keys, which may have been current instead.
    later: Option<Mark>,
    /// Why the state may lack changes that were made before the time.
    doubt: Option<&'static str>,
}

/// The result of a binary search among the marks (timestamped log positions) in the archived
/// segments.
#[derive(Default)]
struct Search {
    /// The last mark before the searched position. `jumps` holds the clock jumps in the header of
    /// that mark's segment.
    before: Option<Mark>,
    jumps: Vec<Jump>,
    after: Option<Next>,
    /// The wall-clock time of each mark that the search has read, by log index.
    seen: BTreeMap<u64, u64>,
}

/// The first mark after the searched position.
#[derive(Clone, Copy)]
struct Next {
    mark: Mark,
    /// The index of the first entry that the mark timestamps.
    first: u64,
    /// The first index of the segment that has the mark.
    segment: u64,
    /// Whether the mark's timestamp may be too late. See [`Header::untimed`].
    is_untimed: bool,
}

impl Archive {
    /// Finds the state at `time_ms` in `lineage`, which is a timeline and its ancestors, newest
    /// first. Returns `None` if none of them covers the time.
    pub(crate) fn find_time<'r>(
        &self,
        lineage: &'r [Range],
        time_ms: u64,
    ) -> Result<Option<Choice<'r>>, Error> {
        let mut choices = Vec::new();
        for (at, range) in lineage.iter().enumerate() {
            // Entries that an ancestor received after its child branched off belong to another
            // history.
            if !choices.is_empty()
                && (range.end.is_err() || range.outlives(&lineage[at - 1].timeline))
            {
                break;
            }
            choices.append(&mut self.choices(range, time_ms)?);
        }
        choices.sort_by_key(|c| (c.range.timeline.number, c.mark.revision, !c.is_shown));
        choices.dedup_by_key(|choice| (choice.range.timeline.number, choice.mark.revision));
        if choices.len() <= 1 && choices.iter().all(|choice| choice.is_shown) {
            return Ok(choices.pop());
        }
        let lines = choices.iter().map(|Choice { range, mark, reason, .. }| {
            format!("\n  rev:{} --timeline {}: {reason}", mark.revision, range.timeline.number)
        });
        Err(Error::Ambiguous(format!(
            "{} is ambiguous by the uploader's clock; give a revision, which `etch archive diff` helps to choose:{}",
            format_time(time_ms),
            lines.collect::<String>()
        )))
    }

    fn choices<'r>(&self, range: &'r Range, time_ms: u64) -> Result<Vec<Choice<'r>>, Error> {
        let (mut jumps, end_ms) = match &range.end {
            Ok(end) => (end.jumps.clone(), range.last().time_ms),
            Err(_) => (self.search(range, u64::MAX, |_| true)?.jumps, u64::MAX),
        };
        mutant!(ClockJumpIgnored, jumps.clear());
        let periods = periods(&jumps, range.bases[0].index, end_ms);
        let mut choices = Vec::new();
        jumps.retain(|jump| jump.before.index >= range.bases[0].index);
        let other = |mark, reason| Choice { range, mark, is_shown: false, reason, doubt: None };
        for period in &periods {
            if let Some(Found { mark, later, doubt }) = self.find_in(range, period, time_ms)? {
                let reason = "the last write before the clock showed that time".into();
                let doubts = doubt.map(String::from).into_iter().chain(clock_doubt(period));
                let doubt = doubts.reduce(|one, other| format!("{one}; {other}"));
                choices.push(Choice { range, mark, is_shown: true, reason, doubt });
                let reason = "written at an unknown time while the uploader was away, like the revisions in between";
                choices.extend(later.map(|mark| other(mark, reason.into())));
            }
            let shown_ms = time_ms.saturating_add_signed(period.later_ms.saturating_neg());
            if shown_ms != time_ms
                && let Some(Found { mark, .. }) = self.find_in(range, period, shown_ms)?
            {
                let reason = format!("if the clock was wrong until it {}", jumped(period.later_ms));
                choices.push(other(mark, reason));
            }
        }
        if !choices.iter().any(|choice| choice.is_shown) {
            let over = jumps.iter().filter(|j| (j.before.time_ms..j.after_ms).contains(&time_ms));
            choices.extend(over.map(|jump| {
                other(
                    jump.before,
                    format!("the last write before the clock {}", jumped(jump.by_ms)),
                )
            }));
        }
        Ok(choices)
    }

    /// Returns the state that was current when the uploader's clock showed `time_ms` during `period`.
    fn find_in(
        &self,
        range: &Range,
        period: &Period,
        time_ms: u64,
    ) -> Result<Option<Found>, Error> {
        if !period.times.contains(&time_ms) {
            return Ok(None);
        }
        let is_before = |mark: &Mark| {
            mark.index <= period.after || mark.index <= period.last && mark.time_ms <= time_ms
        };
        let end = range.end.as_ref().map_or(u64::MAX, |_| range.last().index);
        let Search { before, after, mut seen, .. } = self.search(range, end, is_before)?;
        seen.extend(range.end.iter().map(|end| (end.mark.index, end.mark.time_ms)));
        seen.retain(|index, _| *index > period.after.max(range.bases[0].index));
        check_order(seen.range(..=period.last).map(|(_, time_ms)| *time_ms), time_ms)?;
        // A base may be a closer match: it can lie between two marks, or the segments before it may
        // have been pruned.
        let base = range.bases.iter().map(Base::mark).rfind(|base| {
            is_before(base)
                && (base.index <= period.after || period.times.contains(&base.time_ms))
                && before.is_none_or(|mark| base.index > mark.index && base.time_ms >= mark.time_ms)
                && after.is_none_or(|next| base.index <= next.mark.index)
        });
        let Some(mark) = base.or(before).filter(|mark| mark.index >= range.bases[0].index) else {
            return Ok(None);
        };
        // A verified base that is kept without its segments is no start for a replay to `mark`.
        if base.is_none()
            && range.floor.is_some_and(|floor| mark.index < floor.index)
            && let Some(oldest) = self.oldest_base(range)?
            && mark.index < oldest.index
            && is_before(&oldest.mark())
        {
            return Err(times_disagree(Moment::Time(time_ms), &oldest));
        }
        let is_continued = after.is_some_and(|next| next.first <= mark.index + 1);
        if !is_continued && mark.index < end.min(period.last) && mark.time_ms != time_ms {
            return Err(Error::Damaged(format!(
                "the entries after {} are missing from {}, damaged, or under another key; the last moment before that is rev:{}, {}",
                mark.index,
                range.timeline.dir("log"),
                mark.revision,
                format_time(mark.time_ms)
            )));
        }
        match after.filter(|next| next.is_untimed) {
            Some(next) if time_ms > mark.time_ms + JUMP_MIN_MS => {
                self.before_backlog(range, end, mark, next).map(Some)
            }
            // The uploader was running shortly before the time, but may have been catching up.
            late => {
                let has_writes = late.is_some_and(|next| next.mark.revision > mark.revision);
                Ok(Some(Found { mark, later: None, doubt: has_writes.then_some(MAY_LACK_WRITES) }))
            }
        }
    }

    /// Judges the state at `mark` by the backlog that follows it, which begins with `next`. `end` is
    /// the last index of the timeline.
    fn before_backlog(
        &self,
        range: &Range,
        end: u64,
        mark: Mark,
        next: Next,
    ) -> Result<Found, Error> {
        let ambiguous = |why: &str| {
            Error::Ambiguous(format!(
                "the time is ambiguous, since the requests after rev:{} were made at an unknown time, while the uploader was away; {why}",
                mark.revision
            ))
        };
        let segments = Segments::new(self, &range.timeline, next.segment);
        let backlog = match Backlog::read(segments, mark, next.first) {
            Err(error) if error.allows_fallback() => {
                return Err(ambiguous(&format!("give a revision, because {error}")));
            }
            backlog => backlog?,
        };
        let later = if backlog.last.revision > mark.revision {
            Some(backlog.last)
        } else if backlog.may_change_keys {
            // If a segment was cut at its size limit, its last mark repeats the previous revision.
            let found = self.search(range, end, |other| other.revision <= mark.revision)?;
            Some(found.after.ok_or_else(|| ambiguous("give a revision, or latest"))?.mark)
        } else {
            None
        };
        Ok(Found { mark, later, doubt: backlog.may_change_auth.then_some(MAY_LACK_AUTH) })
    }

    /// Finds the first mark (a timestamped log position) for which `is_before` is false, and the
    /// mark before it. Uses a binary search over the archived log segments that begin at or before
    /// the raft index `high`. Skips unreadable segments.
    fn search(
        &self,
        Range { timeline, bases, floor, .. }: &Range,
        mut high: u64,
        is_before: impl Fn(&Mark) -> bool,
    ) -> Result<Search, Error> {
        let mut low = self.log_start(timeline, bases, *floor)?.max(1);
        let mut found = Search::default();
        while low <= high {
            let middle = low + (high - low) / 2;
            let Some(header) = self.first_readable(timeline, middle, high)? else {
                high = middle - 1;
                continue;
            };
            let Header { first: segment, marks, untimed, jumps, .. } = header;
            found.seen.extend(marks.iter().map(|mark| (mark.index, mark.time_ms)));
            let (before, after) = marks.split_at(marks.iter().take_while(|m| is_before(m)).count());
            if let Some(&mark) = after.first() {
                let first = before.last().map_or(segment, |mark| mark.index + 1);
                found.after = Some(Next { mark, first, segment, is_untimed: first <= untimed });
                high = middle - 1;
            }
            if let Some(&mark) = before.last() {
                (found.before, found.jumps, low) = (Some(mark), jumps, mark.index + 1);
            }
        }
        Ok(found)
    }

    fn first_readable(
        &self,
        timeline: &Timeline,
        mut low: u64,
        high: u64,
    ) -> Result<Option<Header>, Error> {
        let mut step = 1;
        while let Some(first) = self.segments(timeline, low, 1)?.pop().filter(|at| *at <= high) {
            match self.read_segment(timeline, first) {
                Ok(segment) => return Ok(Some(segment.header)),
                // After a few unreadable segments, skip ahead exponentially. Days of segments may
                // be encrypted with a key that is no longer available.
                Err(error) if error.allows_fallback() => {
                    (low, step) = (first + 1 + step / 256, step * 2);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

/// Fails if `times` go backwards by more than `DELAY_MAX_MS`. This detects clock jumps that an
/// older release did not record.
fn check_order(mut times: impl Iterator<Item = u64>, time_ms: u64) -> Result<(), Error> {
    let mut highest = 0;
    let back = times.find(|shown| {
        highest = highest.max(*shown);
        highest > shown + DELAY_MAX_MS
    });
    back.map_or(Ok(()), |back| {
        let [time, from, to] = [time_ms, highest, back].map(format_time);
        Err(Error::Ambiguous(format!(
            "{time} is ambiguous, since the uploader's clock went back from {from} to {to}; give a revision"
        )))
    })
}

fn jumped(by_ms: i64) -> String {
    let amount = etch_gotext::duration(Duration::from_secs((by_ms.unsigned_abs() + 500) / 1000));
    format!("jumped {} by {amount}", if by_ms < 0 { "back" } else { "forward" })
}

fn clock_doubt(period: &Period) -> Option<String> {
    let what = match *period {
        Period { is_uncertain: true, .. } => "jumped too often to keep track".into(),
        Period { earlier_ms: 0, later_ms: 0, skew_ms: 0, .. } => return None,
        Period { earlier_ms: 0, later_ms: 0, skew_ms, .. } => {
            format!("{} at a restart or a takeover", jumped(-(skew_ms as i64)))
        }
        Period { earlier_ms, later_ms: 0, .. } => format!("{} before it", jumped(earlier_ms)),
        Period { later_ms, .. } => format!("{} after it", jumped(later_ms)),
    };
    Some(format!("this time may be wrong: the uploader's clock {what}"))
}
