//! Reads the segments of a timeline in order, with prefetching, and checks that each segment
//! continues the previous one.

use std::collections::VecDeque;

use crate::catalog::{Fetched, PAGE};
use crate::format::Fingerprint;
use crate::{Archive, Error, Segment, Timeline};

/// The maximum number of segments that are fetched at once.
const AHEAD_MAX: usize = 32;
/// The maximum total size of segments that are fetched at once. A segment that is larger, or whose
/// size the listing lacks, is fetched alone.
const AHEAD_BYTES: u64 = 16 << 20;

/// A sequential reader of a timeline's segments.
pub(crate) struct Segments<'a> {
    archive: &'a Archive,
    timeline: Timeline,
    /// The first indexes and sizes of the segments that are listed but not yet fetched. `unlisted`
    /// is the index at which the next listing starts.
    listed: VecDeque<(u64, Option<u64>)>,
    unlisted: Option<u64>,
    fetched: VecDeque<(u64, Fetched)>,
    /// The last index and the fingerprint of the previously read segment.
    previous: Option<(u64, Fingerprint)>,
}

impl<'a> Segments<'a> {
    /// Creates a reader that ignores the segments that begin before the index `first`.
    pub fn new(archive: &'a Archive, timeline: &Timeline, first: u64) -> Self {
        let (listed, fetched) = Default::default();
        Self {
            archive,
            timeline: timeline.clone(),
            listed,
            unlisted: Some(first),
            fetched,
            previous: None,
        }
    }

    /// The segment that has the entry `index`; `None` if the timeline ends before it.
    pub fn next(&mut self, index: u64) -> Result<Option<Segment>, Error> {
        loop {
            if self.fetched.is_empty() {
                self.fetch(index)?;
            }
            let Some((first, object)) = self.fetched.pop_front() else { return Ok(None) };
            if first > index {
                return Err(Error::Damaged(format!(
                    "the entries {index} to {} are missing from {}",
                    first - 1,
                    self.timeline.dir("log")
                )));
            }
            let segment = self.archive.segment(&self.timeline, first, object?)?;
            let last = segment.last_mark().index;
            let previous = self.previous.replace((last, segment.header.fingerprint.clone()));
            if previous
                .is_some_and(|(end, known)| end + 1 == first && known != segment.header.previous)
            {
                return Err(Error::damaged(
                    &self.timeline.segment(first),
                    "it does not continue the segment before",
                ));
            }
            if last >= index {
                return Ok(Some(segment));
            }
        }
    }

    fn fetch(&mut self, index: u64) -> Result<(), Error> {
        loop {
            while self.listed.get(1).is_some_and(|(second, _)| *second <= index) {
                self.listed.pop_front();
            }
            let Some(from) = self.unlisted.filter(|_| self.listed.len() < 2) else { break };
            let log = self.timeline.dir("log");
            let page = self.archive.list_segments(&self.timeline, &log, from, PAGE)?;
            self.unlisted = page.last().filter(|_| page.len() == PAGE).map(|(last, _)| last + 1);
            self.listed.extend(page);
        }
        let mut bytes = 0_u64;
        let fitting = self.listed.iter().take(AHEAD_MAX).take_while(|(_, size)| {
            bytes = bytes.saturating_add(size.unwrap_or(u64::MAX));
            bytes <= AHEAD_BYTES
        });
        let count = fitting.count().max(1).min(self.listed.len());
        let firsts: Vec<u64> = self.listed.drain(..count).map(|(first, _)| first).collect();
        let names: Vec<String> = firsts.iter().map(|first| self.timeline.segment(*first)).collect();
        let objects = self.archive.get_each(&names)?;
        self.fetched.extend(firsts.into_iter().zip(objects));
        Ok(())
    }
}
