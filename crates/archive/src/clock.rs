//! Detects jumps of the uploaders' wall clocks, and splits a timeline into the periods between the
//! jumps.

use crate::Mark;
use crate::format::Jump;

/// A change of the wall clock must exceed this to count as a jump.
pub(crate) const JUMP_MIN_MS: u64 = 1000;
/// The largest difference between two uploaders' timestamps that is attributed to one member
/// lagging, and not to a clock jump.
pub(crate) const DELAY_MAX_MS: u64 = 60_000;
/// The maximum number of clock jumps in a segment header.
const JUMPS_MAX: usize = 32;

/// A mark (a timestamped log position) that this process recorded, with its monotonic time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub mark: Mark,
    /// The monotonic time at which the mark was recorded.
    pub at_ms: u64,
}

impl Reading {
    /// Returns the wall-clock time minus the monotonic time. The offset changes only when the wall
    /// clock jumps.
    pub fn offset_ms(&self) -> i64 {
        self.mark.time_ms.wrapping_sub(self.at_ms) as i64
    }
}

/// Returns the `known` clock jumps followed by the jumps detected in `readings`. `before` is the
/// mark that precedes `readings`, and `offset_ms` is this process's clock offset at that mark.
pub(crate) fn jumps_after(
    known: &[Jump],
    (mut before, mut offset_ms): (Mark, i64),
    readings: &[Reading],
) -> Vec<Jump> {
    let mut jumps = known.to_vec();
    for reading in readings {
        let after_ms = reading.mark.time_ms;
        let measured = reading.offset_ms() - offset_ms;
        // Across a restart or a change of uploader, only a backward jump can be detected.
        let by_ms = match before.time_ms.saturating_sub(after_ms) {
            _ if measured.unsigned_abs() > JUMP_MIN_MS => Some(measured),
            back if back > DELAY_MAX_MS => Some(-(back as i64)),
            back => (back > JUMP_MIN_MS).then_some(0),
        };
        jumps.extend(by_ms.map(|by_ms| Jump { before, after_ms, by_ms }));
        (before, offset_ms) = (reading.mark, reading.offset_ms());
    }
    jumps.split_off(jumps.len().saturating_sub(JUMPS_MAX))
}

/// A part of a timeline during which the wall clock did not jump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Period {
    /// The period covers the log indexes after `after`, up to and including `last`.
    pub after: u64,
    pub last: u64,
    /// The times that the wall clock may have shown during the period.
    pub times: std::ops::RangeInclusive<u64>,
    /// The sum of the wall-clock jumps before the period, or 0 if those jumps cancel out.
    pub earlier_ms: i64,
    /// The sum of the wall-clock jumps after the period, or 0 if those jumps cancel out.
    pub later_ms: i64,
    /// The largest backward step of the timestamps, at either end of the period, that `earlier_ms`
    /// and `later_ms` do not include.
    pub skew_ms: u64,
    /// Whether the period may contain clock jumps that were dropped from a full segment header.
    pub is_uncertain: bool,
}

/// Returns the periods between `jumps`, starting with the period that contains the log index
/// `first`. The last period ends at the time `end_ms`.
pub(crate) fn periods(jumps: &[Jump], first: u64, end_ms: u64) -> Vec<Period> {
    let pruned = jumps.partition_point(|jump| jump.before.index < first);
    let sum = |jumps: &[Jump]| {
        let sum = jumps.iter().fold(0i64, |sum, jump| sum.saturating_add(jump.by_ms));
        if sum.unsigned_abs() > JUMP_MIN_MS { sum } else { 0 }
    };
    let period = |at| {
        // A jump happened at an unknown time between its two marks. The state did not change in
        // that interval, so both adjacent periods include the interval.
        let (earlier, later) = jumps.split_at(at);
        let (after, from_ms) =
            earlier.last().map_or((0, 0), |&Jump { before, after_ms, by_ms }| {
                (before.index, after_ms.min(before.time_ms.saturating_add_signed(by_ms)))
            });
        let (last, to_ms) =
            later.first().map_or((u64::MAX, end_ms), |&Jump { before, after_ms, by_ms }| {
                let end_ms = after_ms.saturating_add_signed(by_ms.saturating_neg());
                (before.index, before.time_ms.max(end_ms))
            });
        let ends = earlier[pruned..].last().into_iter().chain(later.first());
        let skews =
            ends.filter(|j| j.by_ms == 0).map(|j| j.before.time_ms.saturating_sub(j.after_ms));
        Period {
            skew_ms: skews.max().unwrap_or(0),
            after,
            last,
            times: from_ms..=to_ms,
            earlier_ms: if sum(earlier) == 0 { 0 } else { sum(&earlier[pruned..]) },
            later_ms: sum(later),
            is_uncertain: at == 0 && jumps.len() >= JUMPS_MAX,
        }
    };
    (pruned..=jumps.len()).map(period).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(index: u64, at: u64, time: u64) -> Reading {
        Reading { mark: Mark { index, revision: 1, time_ms: time * 1000 }, at_ms: at * 1000 }
    }

    #[test]
    fn a_clock_that_returns_leaves_the_other_periods_right() {
        let first = reading(1, 0, 100);
        let later = [reading(2, 5, 3705), reading(3, 6, 3706), reading(4, 8, 108)];
        let jumps = jumps_after(&[], (first.mark, first.offset_ms()), &later);
        let periods = periods(&jumps, 0, 200_000).into_iter();
        assert_eq!(
            periods.map(|period| (period.after, period.times, period.later_ms)).collect::<Vec<_>>(),
            [
                (0, 0..=105_000, 0),
                (1, 3_700_000..=3_708_000, -3_600_000),
                (3, 106_000..=200_000, 0)
            ]
        );
    }

    #[test]
    fn the_late_mark_of_another_member_shifts_no_time() {
        let ours = reading(2, 0, 100);
        for (theirs, by_ms) in [(90, None), (105, Some(0)), (3700, Some(-3_600_000))] {
            let jumps = jumps_after(&[], (reading(1, 0, theirs).mark, ours.offset_ms()), &[ours]);
            assert_eq!(jumps.first().map(|jump| jump.by_ms), by_ms);
            assert!(
                periods(&jumps, 0, 0).iter().all(|p| (p.skew_ms == 5000) == (by_ms == Some(0)))
            );
        }
    }
}
