//! Finds where the log of a pruned timeline begins, without listing the log from its first name.
//!
//! In a bucket with versioning, each pruned segment leaves a delete marker, and a listing must pass
//! all markers before its first result. After some weeks, that takes longer than a request may.

use std::ops::RangeInclusive;

use crate::{Archive, Base, Error, Mark, Range, Timeline};

/// A segment has fewer entries than this, even if all its requests have the smallest size.
const SEGMENT_ENTRIES_MAX: u64 = 400_000;

/// Returns the lowest index at which the segment with the first entry after `base` can begin.
pub(crate) fn earliest_segment(base: &Base) -> u64 {
    if is_final(base) { base.index } else { base.index.saturating_sub(SEGMENT_ENTRIES_MAX) }
}

/// Returns the name for the pruning marker of a timeline whose segments up to its `last` entry are
/// all deleted. No member has the ID 0, so the name is not that of a base.
pub(crate) fn final_floor(last: Mark) -> Base {
    Base { index: last.index + 1, time_ms: last.time_ms, revision: last.revision, member: 0 }
}

/// Returns whether a pruning marker comes from [`final_floor`].
pub(crate) fn is_final(floor: &Base) -> bool {
    floor.member == 0
}

impl Archive {
    /// Returns the oldest base whose following segments have not been pruned. An older base may
    /// exist, because pruning can keep a verified base without its segments.
    pub fn oldest_base(&self, range: &Range) -> Result<Option<Base>, Error> {
        self.oldest_of(&range.timeline, &range.bases, range.floor)
    }

    /// Like [`Self::oldest_base`], among `bases`. `floor` is the base that the pruning marker names.
    pub(crate) fn oldest_of(
        &self,
        timeline: &Timeline,
        bases: &[Base],
        floor: Option<Base>,
    ) -> Result<Option<Base>, Error> {
        let first = self.segments(timeline, self.log_start(timeline, bases, floor)?, 1)?.pop();
        let is_continued = |base: &&Base| first.is_none_or(|first| first <= base.index + 1);
        Ok(bases.iter().find(is_continued).or(bases.last()).copied())
    }

    /// Returns an index before which no segment begins that a replay from one of `bases` can use.
    /// `floor` is the base that the pruning marker names.
    pub(crate) fn log_start(
        &self,
        timeline: &Timeline,
        bases: &[Base],
        floor: Option<Base>,
    ) -> Result<u64, Error> {
        let Some(floor) = floor else { return Ok(0) };
        // Before the marker, pruning keeps the last verified base, with or without its segments.
        for base in bases.iter().take_while(|base| **base < floor) {
            let from = self.first_needed(timeline, base)?;
            if self.has_segment(timeline, &(from.max(earliest_segment(base))..=base.index + 1))? {
                return Ok(from);
            }
        }
        self.first_needed(timeline, &floor)
    }

    /// Searches backwards from the index `from` for the segments that an interrupted pruning has
    /// left. Returns the first index of the oldest such segment, or else `from`.
    pub(crate) fn oldest_leftover(&self, timeline: &Timeline, mut from: u64) -> Result<u64, Error> {
        // Pruning deletes the oldest segment first. So if the previous segment is gone, all are.
        if let Some(previous) = self.previous_first(timeline, from)?
            && self.segments(timeline, previous, 1)?.pop().is_none_or(|first| first >= from)
        {
            return Ok(from);
        }
        loop {
            match self.segments(timeline, from.saturating_sub(SEGMENT_ENTRIES_MAX), 1)?.pop() {
                Some(first) if first < from => from = first,
                _ => return Ok(from),
            }
        }
    }

    /// Returns the first index of the segment before the one that begins at `first`, if that is known.
    fn previous_first(&self, timeline: &Timeline, first: u64) -> Result<Option<u64>, Error> {
        match self.read_segment(timeline, first) {
            Err(error) if error.allows_fallback() => Ok(None),
            segment => Ok(segment?.header.previous_first),
        }
    }

    /// Returns an index before which a replay from `base` needs no segment.
    fn first_needed(&self, timeline: &Timeline, base: &Base) -> Result<u64, Error> {
        match self.manifest(timeline, base) {
            Err(error) if error.allows_fallback() => Ok(earliest_segment(base)),
            manifest => Ok(manifest?.segment),
        }
    }

    /// Returns whether a segment begins at one of these indexes. Only their directories are listed,
    /// because any number of delete markers may follow.
    fn has_segment(
        &self,
        timeline: &Timeline,
        firsts: &RangeInclusive<u64>,
    ) -> Result<bool, Error> {
        for dir in timeline.segment_dirs(firsts) {
            if let [(first, _)] = self.list_segments(timeline, &dir, *firsts.start(), 1)?[..] {
                return Ok(firsts.contains(&first));
            }
        }
        Ok(false)
    }
}
