//! The previous values (`prev_kv`) of many events, which are read one by one while the events are
//! sent.

use std::io;
use std::sync::Arc;

use super::store::Store;
use super::tree::{Tree, corrupt};
use super::{Event, Paging};

/// Keeps the previous values of some events readable, whatever is compacted meanwhile.
pub(crate) struct PreviousValues {
    /// The store's compacted revision when this struct was created.
    compacted: i64,
    /// The previous versions that may not be committed to `tree` yet, in revision order.
    recent: Vec<Arc<Event>>,
    tree: Tree,
}

impl PreviousValues {
    pub fn new<'e>(store: &Store, events: impl Iterator<Item = &'e Arc<Event>>) -> Self {
        let newest = store.recent();
        let boundary = newest.first().unwrap_or(i64::MAX);
        let wanted = events.filter_map(|event| event.previous).filter(|at| at.main >= boundary);
        let mut recent: Vec<_> = wanted.filter_map(|at| newest.get(at).cloned()).collect();
        let tree = Tree::new(store.backend.snapshot());
        drop(newest);
        recent.sort_unstable_by_key(|event| event.revision);
        // Read the compacted revision after taking the B+tree snapshot, so that any version missing
        // from the snapshot is known to be compacted.
        Self { compacted: store.compact_revision(), recent, tree }
    }

    /// Sets whether [`get`](Self::get) waits for the disk.
    pub fn set_paging(&mut self, paging: Paging) {
        self.tree.set_paging(paging);
    }

    /// The length of an event's previous value; `None` if there was none, or if it is compacted.
    pub fn len_of(&self, event: &Event) -> Option<usize> {
        let is_there = event.previous.is_some() && event.revision.main > self.compacted;
        is_there.then_some(event.previous_len as usize)
    }

    /// Returns an event's previous value as an encoded `KeyValue`; `None` if there was none, or if
    /// it is compacted.
    pub fn get(&self, event: &Event) -> io::Result<Option<&[u8]>> {
        let (Some(at), Some(len)) = (event.previous, self.len_of(event)) else { return Ok(None) };
        let value = match self.recent.binary_search_by_key(&at, |recent| recent.revision) {
            Ok(place) => self.recent[place].kv(),
            Err(_) => self.tree.get(at).inspect_err(|error| self.tree.report(error))?,
        };
        if value.len() == len {
            Ok(Some(value))
        } else {
            Err(corrupt(at, "is not as long as it was"))
        }
    }

    /// Moves to the newest root of the B+tree, so that the pages of the old one can be reused.
    /// Returns `false` and changes nothing if the new root may lack previous values of events from
    /// the main revision `from` on.
    pub fn renew(&mut self, store: &Store, from: i64) -> bool {
        let newest = store.recent();
        let boundary = newest.first().unwrap_or(i64::MAX);
        let tree = Tree::new(store.backend.snapshot());
        drop(newest);
        if store.compact_revision() > self.compacted.max(from - 1) {
            return false;
        }
        self.tree = tree;
        self.recent.retain(|event| event.revision.main >= boundary);
        true
    }
}
