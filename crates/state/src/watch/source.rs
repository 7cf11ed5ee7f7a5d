//! The store as a source of history for watchers.

use std::io;

use bytes::Bytes;
use etch_api::KeyRange;

use super::{HistoryError, HistorySource};
use crate::mvcc::{Budget, Event, EventFilter, History, Paging, ReadError, Store};

impl HistorySource for Store {
    fn revision(&self) -> i64 {
        Store::revision(self)
    }

    fn compact_revision(&self) -> i64 {
        Store::compact_revision(self)
    }

    fn history(
        &self,
        range: &KeyRange,
        filter: EventFilter,
        from: i64,
        to: i64,
        budget: Budget,
    ) -> Result<History, HistoryError> {
        Store::history(self, range, filter, from, to, budget, Paging::Wait)
            .map_err(|error| history_error(self, error))
    }

    fn previous_kv(&self, event: &Event) -> io::Result<Option<Bytes>> {
        Store::previous_kv(self, event, Paging::Wait)
    }
}

/// The store for a thread that must not wait for the disk: a read of a page that is not in the page cache fails with an
/// error of the kind `WouldBlock`.
pub struct CachedOnly<'s>(pub &'s Store);

impl HistorySource for CachedOnly<'_> {
    fn revision(&self) -> i64 {
        self.0.revision()
    }

    fn compact_revision(&self) -> i64 {
        self.0.compact_revision()
    }

    fn history(
        &self,
        range: &KeyRange,
        filter: EventFilter,
        from: i64,
        to: i64,
        budget: Budget,
    ) -> Result<History, HistoryError> {
        let history = self.0.history(range, filter, from, to, budget, Paging::Refuse);
        history.map_err(|error| history_error(self.0, error))
    }

    fn previous_kv(&self, event: &Event) -> io::Result<Option<Bytes>> {
        self.0.previous_kv(event, Paging::Refuse)
    }
}

fn history_error(store: &Store, error: ReadError) -> HistoryError {
    match error {
        // Reading history is refused only if the revision is compacted.
        ReadError::Request(_) => HistoryError::Compacted(store.compact_revision()),
        ReadError::Io(error) => HistoryError::Io(error),
    }
}
