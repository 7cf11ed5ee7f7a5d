//! Events that are encoded only while they are sent. A response has whole revisions, and one
//! revision can delete all keys: with their previous values it is as large as the store.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::stream::Shape;
use crate::mvcc::{Event, History, Paging, PreviousValues, Store};

/// The events of a response that are not encoded yet.
#[derive(Clone, Debug)]
pub struct Deferred {
    pub(super) history: Arc<History>,
    /// The part of the history with the events, before filtering.
    pub(super) span: Range<usize>,
    pub(super) shape: Shape,
    /// The number of events after filtering.
    pub(super) count: usize,
}

impl PartialEq for Deferred {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.history, &other.history)
            && (&self.span, self.shape) == (&other.span, other.shape)
    }
}

impl Eq for Deferred {}

impl Deferred {
    /// The events, each with its position in the history.
    pub(super) fn events(&self) -> impl Iterator<Item = (usize, &Arc<Event>)> {
        let all = self.span.clone().map(|at| (at, &self.history.events[at]));
        all.filter(|(_, event)| self.shape.wants(event))
    }

    /// Creates a reader that encodes the events. This decides which previous values are compacted,
    /// and so the exact length.
    pub fn read(&self, store: &Store) -> EventReader {
        let events = || self.events().map(|(_, event)| event);
        let previous = self.shape.previous.then(|| PreviousValues::new(store, events()));
        let len = |event: &Arc<Event>| {
            event.len_with(previous.as_ref().and_then(|previous| previous.len_of(event)))
        };
        let remaining = events().map(len).sum();
        EventReader { rest: Some(self.clone()), previous, begun: Bytes::new(), remaining }
    }
}

/// Encodes the `events` fields of a response piece by piece. For previous values it holds a root of the B+tree.
pub struct EventReader {
    /// The events not encoded yet; `None` after `detach`.
    rest: Option<Deferred>,
    previous: Option<PreviousValues>,
    /// The bytes that are already encoded, but that `fill` has not appended to the output yet.
    begun: Bytes,
    remaining: usize,
}

impl EventReader {
    /// How many bytes are still to come.
    pub fn remaining(&self) -> usize {
        self.remaining
    }

    /// Appends the next bytes, at most `max`, and returns whether there are more.
    ///
    /// # Errors
    ///
    /// If a previous value cannot be read; the response is lost then.
    pub fn fill(&mut self, out: &mut BytesMut, max: usize) -> io::Result<bool> {
        let len = max.min(self.remaining);
        out.reserve(len);
        let target = out.len() + len;
        while out.len() < target {
            if self.begun.is_empty() {
                self.begun = self.next_field()?;
            }
            let piece = self.begun.split_to(self.begun.len().min(target - out.len()));
            out.extend_from_slice(&piece);
            self.remaining -= piece.len();
        }
        Ok(self.remaining > 0)
    }

    /// Like [`fill`](Self::fill), but it never waits for the disk.
    ///
    /// # Errors
    ///
    /// Also fails with `WouldBlock` at a page that is not cached. The bytes appended so far are
    /// valid, and the next call continues after them.
    pub fn fill_cached(&mut self, out: &mut BytesMut, max: usize) -> io::Result<bool> {
        self.set_paging(Paging::Refuse);
        let more = self.fill(out, max);
        self.set_paging(Paging::Wait);
        more
    }

    fn set_paging(&mut self, paging: Paging) {
        if let Some(previous) = &mut self.previous {
            previous.set_paging(paging);
        }
    }

    fn next_field(&mut self) -> io::Result<Bytes> {
        let rest = self.rest.as_mut().expect("bytes remain, so events do");
        let (at, event) = rest.events().next().expect("bytes remain, so events do");
        let previous = self.previous.as_ref().map(|previous| previous.get(event)).transpose()?;
        let field =
            previous.flatten().map_or_else(|| event.field.clone(), |kv| event.encode_with(kv));
        rest.span.start = at + 1;
        Ok(field)
    }

    /// Continues from the newest root of the B+tree, and releases the old one. False, and nothing has changed, if a
    /// compaction has removed previous values that are still to be sent.
    pub fn renew(&mut self, store: &Store) -> bool {
        let next = self.rest.as_ref().and_then(|rest| rest.events().next());
        let from = next.map_or(i64::MAX, |(_, event)| event.revision.main);
        self.previous.as_mut().is_none_or(|previous| previous.renew(store, from))
    }

    /// Copies what is still to be sent, and releases the B+tree snapshot, for when
    /// [`renew`](Self::renew) fails.
    ///
    /// # Errors
    ///
    /// As [`fill`](Self::fill).
    pub fn detach(&mut self) -> io::Result<()> {
        let mut copy = BytesMut::new();
        let remaining = self.remaining;
        self.fill(&mut copy, remaining)?;
        *self = Self { rest: None, previous: None, begun: copy.freeze(), remaining };
        Ok(())
    }
}

#[cfg(test)]
mod tests;
