//! An event as watchers want it: with or without the previous value, encoded once for all of them.

use std::io;

use bytes::Bytes;

use super::HistorySource;
use crate::mvcc::Event;

/// An event caches its encoding with the previous value only if that exceeds the new value by at most this many bytes.
const SHARED_EXCESS: usize = 512;

impl Event {
    /// The event's size, for the bounds of queues and messages.
    pub(super) fn weight(&self) -> usize {
        self.kv().len() + 16
    }

    /// The event as a field of a response, with the previous value if there was one and it is not compacted.
    ///
    /// # Errors
    ///
    /// If the previous value cannot be read.
    pub(crate) fn field_with_previous(&self, source: &dyn HistorySource) -> io::Result<Bytes> {
        if self.previous.is_none() {
            return Ok(self.field.clone());
        }
        if let Some(field) = self.with_previous.get() {
            return Ok(field.clone());
        }
        let field = match source.previous_kv(self)? {
            Some(previous) => self.encode_with(&previous),
            None => self.field.clone(),
        };
        // Do not cache a large previous value, because the memory bounds of the store's tail and of
        // the queues do not count it.
        if self.previous_len as usize > self.kv().len() + SHARED_EXCESS {
            return Ok(field);
        }
        Ok(self.with_previous.get_or_init(|| field).clone())
    }

    /// The event's encoded length in a response. With `with_previous`, this assumes that the
    /// previous value is not compacted.
    pub(super) fn field_len(&self, with_previous: bool) -> usize {
        let previous = self.previous.filter(|_| with_previous);
        self.len_with(previous.map(|_| self.previous_len as usize))
    }
}
