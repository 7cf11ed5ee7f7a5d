//! Ends the watchers of a stream that have lost their permission.

use std::borrow::Cow;

use etch_api::{Error, KeyRange, Status};

use super::stream::NO_WATCHER;
use super::{HistorySource, OutMessage, StreamState};

impl StreamState {
    /// Returns the error of a watcher that has lost its permission, if there is one.
    pub fn denial(&self, mut may: impl FnMut(&KeyRange) -> Result<(), Error>) -> Option<Error> {
        self.ids.values().find_map(|&at| may(&self.watcher(at).range).err())
    }

    /// Cancels the watchers that have lost their permission, and drops their unsent events in `out`, because these
    /// events may be newer than the loss of the permission.
    pub fn recheck(
        &mut self,
        mut may: impl FnMut(&KeyRange) -> Result<(), Error>,
        source: &dyn HistorySource,
        out: &mut Vec<OutMessage>,
    ) {
        let refused: Vec<(i64, u32, Error)> = self
            .ids
            .iter()
            .filter_map(|(&id, &at)| Some((id, at, may(&self.watcher(at).range).err()?)))
            .collect();
        let is_control = |message: &OutMessage| message.created || message.canceled;
        for (id, at, error) in refused {
            self.ids.remove(&id);
            self.remove(at);
            out.retain(|message| message.watch_id != id || is_control(message));
            // Insert the cancellation before any progress notification for the whole stream, which
            // would otherwise imply that the dropped events were sent.
            let progress = out
                .iter()
                .position(|message| message.watch_id == NO_WATCHER && !is_control(message));
            out.insert(
                progress.unwrap_or(out.len()),
                OutMessage {
                    revision: source.revision(),
                    watch_id: id,
                    canceled: true,
                    cancel_reason: Cow::Owned(Status::from(error).to_string()),
                    ..OutMessage::default()
                },
            );
        }
    }
}
