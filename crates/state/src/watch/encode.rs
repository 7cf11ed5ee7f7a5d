//! An event as watchers want it: with or without the previous value, encoded once for all of them. Not here: the wire
//! form (`mvcc::event`), the rest of the response (`message`).

use std::io;

use bytes::Bytes;

use super::HistorySource;
use crate::mvcc::Event;

impl Event {
    /// What the event counts for in the bounds of queues and messages.
    pub(super) fn weight(&self) -> usize {
        self.kv().len() + 16
    }

    /// The event as a field of a response, with the previous value if there was one and it is not compacted.
    ///
    /// # Errors
    ///
    /// If the previous value cannot be read.
    pub(crate) fn field_with_previous(&self, source: &dyn HistorySource) -> io::Result<&Bytes> {
        if self.previous.is_none() {
            return Ok(&self.field);
        }
        if let Some(field) = self.with_previous.get() {
            return Ok(field);
        }
        let field = match source.previous_kv(self)? {
            Some(previous) => self.encode_with(&previous),
            None => self.field.clone(),
        };
        Ok(self.with_previous.get_or_init(|| field))
    }
}
