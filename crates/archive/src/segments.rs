//! Reads the segments of a timeline in order, with prefetching, and checks that each segment
//! continues the previous one.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::catalog::{Fetched, PAGE};
use crate::format::Fingerprint;
use crate::{Archive, Error, Segment, Timeline};

/// The maximum number, and the approximate maximum total size, of segments fetched at once.
const AHEAD_MAX: usize = 32;
const AHEAD_BYTES: usize = 16 << 20;

/// A sequential reader of a timeline's segments.
pub(crate) struct Segments<'a> {
    archive: &'a Archive,
    timeline: Timeline,
    /// The first indexes of the segments that are listed but not yet fetched. `unlisted` is the
    /// index at which the next listing starts.
    listed: VecDeque<u64>,
    unlisted: Option<u64>,
    fetched: VecDeque<(u64, Fetched)>,
    ahead: usize,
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
            ahead: 2,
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
            while self.listed.get(1).is_some_and(|second| *second <= index) {
                self.listed.pop_front();
            }
            let Some(from) = self.unlisted.filter(|_| self.listed.len() < 2) else { break };
            let page = self.archive.segments(&self.timeline, from, PAGE)?;
            self.unlisted = page.last().filter(|_| page.len() == PAGE).map(|last| last + 1);
            self.listed.extend(page);
        }
        let firsts: Vec<u64> = self.listed.drain(..self.ahead.min(self.listed.len())).collect();
        let names: Vec<String> = firsts.iter().map(|first| self.timeline.segment(*first)).collect();
        let objects = self.archive.get_each(&names)?;
        let largest = objects.iter().flatten().flatten().map(Bytes::len).max().unwrap_or(0);
        self.ahead = (AHEAD_BYTES / largest.max(1)).clamp(1, AHEAD_MAX);
        self.fetched.extend(firsts.into_iter().zip(objects));
        Ok(())
    }
}
