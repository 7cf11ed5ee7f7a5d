//! One outgoing response of a watch stream, and how it is split if the client wants fragments. Not here: the
//! response header, which only the server knows.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use etch_api::wire;

use super::Deferred;

/// The events of a response: encoded, in order, shared by all watchers that see the same ones.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct EventBatch {
    /// Complete `events` fields with tag and length, which can be concatenated.
    pub pieces: Vec<Bytes>,
    /// The events in place of `pieces`, if they are to be encoded while they are sent.
    pub deferred: Option<Deferred>,
    /// The total encoded length of the events. Deferred events are shorter if previous values turn
    /// out to be compacted.
    pub len: usize,
    /// The revision of the last event.
    pub last: i64,
}

impl EventBatch {
    /// The number of events in the batch.
    pub(super) fn count(&self) -> usize {
        self.deferred.as_ref().map_or(self.pieces.len(), |deferred| deferred.count)
    }

    /// The position and the length of each event.
    fn lengths(&self) -> impl Iterator<Item = (usize, usize)> {
        let deferred = self.deferred.iter().flat_map(|deferred| {
            deferred.events().map(|(at, event)| (at, event.field_len(deferred.shape.previous)))
        });
        self.pieces.iter().map(Bytes::len).enumerate().chain(deferred)
    }

    fn part(&self, Part { span, count, len }: Part) -> Self {
        let (pieces, deferred) = match &self.deferred {
            Some(whole) => (Vec::new(), Some(Deferred { span, count, ..whole.clone() })),
            None => (self.pieces[span].to_vec(), None),
        };
        Self { pieces, deferred, len, last: self.last }
    }
}

/// The events of one fragment: their positions, their number and their length.
struct Part {
    span: Range<usize>,
    count: usize,
    len: usize,
}

/// A `WatchResponse` without its header.
///
/// The reply on the wire is the header with [`revision`](Self::revision), then
/// [`encode_fields`](Self::encode_fields), then the pieces of [`events`](Self::events).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutMessage {
    /// The revision in the response's header.
    pub revision: i64,
    /// The watcher; -1 for the whole stream.
    pub watch_id: i64,
    /// Whether this response confirms a create request. If `canceled` is also set, the request was refused.
    pub created: bool,
    /// Whether the watcher was canceled.
    pub canceled: bool,
    /// The compacted revision, if that caused the cancellation.
    pub compact_revision: i64,
    /// The reason for the cancellation.
    pub cancel_reason: Cow<'static, str>,
    /// Another fragment follows.
    pub fragment: bool,
    /// The events, if there are any.
    pub events: Option<Arc<EventBatch>>,
}

impl OutMessage {
    /// The encoded events.
    pub fn pieces(&self) -> &[Bytes] {
        self.events.as_deref().map_or(&[], |batch| &batch.pieces)
    }

    /// The events that are not encoded yet: see [`StreamState::defer_beyond`](super::StreamState::defer_beyond).
    pub fn deferred(&self) -> Option<&Deferred> {
        self.events.as_ref()?.deferred.as_ref()
    }

    /// The number of events in the response.
    pub fn event_count(&self) -> usize {
        self.events.as_ref().map_or(0, |batch| batch.count())
    }

    /// The length of the whole message but for the header field.
    pub fn encoded_len(&self) -> usize {
        let mut len = wire::field_varint_len(2, self.watch_id as u64)
            + wire::field_varint_len(3, u64::from(self.created))
            + wire::field_varint_len(4, u64::from(self.canceled))
            + wire::field_varint_len(5, self.compact_revision as u64)
            + wire::field_varint_len(7, u64::from(self.fragment));
        if !self.cancel_reason.is_empty() {
            len += wire::field_bytes_len(6, self.cancel_reason.len());
        }
        len + self.events.as_ref().map_or(0, |batch| batch.len)
    }

    /// Appends all fields between the header and the events.
    pub fn encode_fields(&self, out: &mut impl BufMut) {
        wire::field_varint(2, self.watch_id as u64, out);
        wire::field_varint(3, u64::from(self.created), out);
        wire::field_varint(4, u64::from(self.canceled), out);
        wire::field_varint(5, self.compact_revision as u64, out);
        if !self.cancel_reason.is_empty() {
            wire::field_bytes(6, self.cancel_reason.as_bytes(), out);
        }
        wire::field_varint(7, u64::from(self.fragment), out);
    }
}

/// Cuts a message with events into fragments below `limit` bytes, `header` of them for the header field.
///
/// An event that is too large by itself travels alone. All parts but the last say that more follows.
pub(super) fn fragments(
    message: OutMessage,
    header: usize,
    limit: usize,
    out: &mut Vec<OutMessage>,
) {
    if message.event_count() < 2 || header + message.encoded_len() < limit {
        out.push(message);
        return;
    }
    let whole = message.events.clone().expect("a message with pieces has a batch");
    let bare = OutMessage { events: None, fragment: true, ..message };
    let fixed = header + bare.encoded_len();
    let mut parts: Vec<Part> = Vec::new();
    for (at, len) in whole.lengths() {
        match parts.last_mut() {
            Some(part) if fixed + part.len + len < limit => {
                (part.span.end, part.count, part.len) = (at + 1, part.count + 1, part.len + len);
            }
            _ => parts.push(Part { span: at..at + 1, count: 1, len }),
        }
    }
    let count = parts.len();
    out.extend(parts.into_iter().zip(1..).map(|(part, number)| OutMessage {
        fragment: number < count,
        events: Some(Arc::new(whole.part(part))),
        ..bare.clone()
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(sizes: &[usize]) -> OutMessage {
        let pieces: Vec<_> = sizes.iter().map(|&n| Bytes::from(vec![0x5a; n])).collect();
        let len = sizes.iter().sum();
        let events = Some(Arc::new(EventBatch { pieces, deferred: None, len, last: 9 }));
        OutMessage { revision: 9, watch_id: 3, events, ..OutMessage::default() }
    }

    fn cut(sizes: &[usize], limit: usize) -> Vec<Vec<usize>> {
        let mut out = Vec::new();
        fragments(message(sizes), 10, limit, &mut out);
        let last = out.len() - 1;
        for (at, part) in out.iter().enumerate() {
            assert_eq!(part.fragment, at != last);
            assert_eq!((part.revision, part.watch_id), (9, 3));
        }
        out.iter().map(|part| part.pieces().iter().map(Bytes::len).collect()).collect()
    }

    #[test]
    fn cuts_below_the_limit_and_keeps_order() {
        // Header 10, watch id 2, fragment flag 2: fourteen bytes beside the events.
        assert_eq!(cut(&[50, 20, 10], 93), [[50, 20, 10]]);
        assert_eq!(cut(&[50, 20, 10], 92), [&[50, 20][..], &[10]]);
        assert_eq!(cut(&[50, 20, 10], 84), [&[50][..], &[20, 10]]);
        assert_eq!(cut(&[500, 1, 500], 100), [[500], [1], [500]]);
        assert_eq!(cut(&[500], 100), [[500]]);
    }

    #[test]
    fn the_length_is_what_is_written() {
        let mut all = message(&[5, 6]);
        all.created = true;
        all.canceled = true;
        all.compact_revision = 300;
        all.cancel_reason = "because".into();
        all.fragment = true;
        all.watch_id = -1;
        let mut out = Vec::new();
        all.encode_fields(&mut out);
        assert_eq!(out.len() + 11, all.encoded_len());
    }
}
