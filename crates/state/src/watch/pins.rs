//! Limits the memory that the waiting events of a stream keep alive.
//!
//! An event is a slice of an arena chunk, and *pins* the whole chunk. A stream that is not read, and
//! that gets a small share of the writes, would pin one chunk for each event. So once a stream pins
//! too many bytes of other events, it gets copies instead. A stream that gets most of the writes
//! never needs copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::mvcc::{ARENA_CHUNK, Event, Revision};

/// A stream pins no further chunk once its chunks have this many bytes that are not its own events.
pub(super) const WASTE_MAX: usize = 1 << 20;

/// The chunks that a stream has pinned since it last had no unsent events.
#[derive(Default)]
pub(super) struct Pins {
    /// The chunk that was pinned last, or 0.
    last: u32,
    /// The bytes of the pinned chunks that are not events of the stream.
    waste: usize,
}

impl Pins {
    /// Counts an event that the stream will hold. Returns `false` if the stream must hold a copy of
    /// the event instead.
    pub(super) fn try_add(&mut self, event: &Event) -> bool {
        // A copy of an event that fills most of its chunk would save little.
        if event.chunk == 0 || event.weight() > ARENA_CHUNK / 2 {
            return true;
        }
        if event.chunk != self.last {
            if self.waste >= WASTE_MAX {
                return false;
            }
            self.last = event.chunk;
            self.waste += ARENA_CHUNK;
        }
        self.waste = self.waste.saturating_sub(event.weight());
        true
    }
}

/// The copies of one batch's events. All streams share them, so that an event is copied at most once.
#[derive(Default)]
pub(super) struct Copies(BTreeMap<Revision, Arc<Event>>);

impl Copies {
    /// Returns a copy of `event` that pins no chunk.
    #[cold]
    pub(super) fn of(&mut self, event: &Event) -> Arc<Event> {
        Arc::clone(self.0.entry(event.revision).or_insert_with(|| Arc::new(event.detached())))
    }
}
