//! Tracks the revision from which a watch resumes, without I/O or a clock.

use etch_api::Code;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::mvccpb::Event;

use super::{WatchResponse, WatchSpec};
use crate::error::{Error, EtcdError, Refusal};

/// The position of a watch in the event history, used to resume the watch after a reconnect.
#[derive(Debug)]
pub(super) struct Cursor {
    create: pb::WatchCreateRequest,
    /// The revision to resume from. For a watch without a start revision, zero until the server has
    /// created the watch.
    next: i64,
    /// The revision after the last delivered event, or else the start revision. Older events are
    /// duplicates. Unlike `next`, this field ignores progress notifications, because etcd
    /// before 3.4.25 and 3.5.8 may send a notification ahead of events that it covers.
    delivered: i64,
    /// The highest revision that a server has reported to this watch.
    seen: i64,
    /// The events of a fragmented response whose last fragment has not arrived yet.
    partial: Vec<Event>,
}

/// The effect of a response on a watch.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Nothing to deliver.
    Nothing,
    /// Deliver this response if it fits into the watch's buffer, and then call [`Cursor::advance`].
    Deliver(WatchResponse),
    /// The watch is over.
    End(Error),
}

impl Cursor {
    pub fn new(spec: &WatchSpec) -> Cursor {
        let mut create = spec.create.clone();
        // Fragments keep large responses below the message limit. `take` reassembles the fragments.
        create.fragment = true;
        // The server assigns the ids.
        create.watch_id = 0;
        let next = create.start_revision.max(0);
        Cursor { create, next, delivered: next, seen: 0, partial: Vec::new() }
    }

    /// The request that creates or resumes the watch.
    pub fn request(&mut self) -> pb::WatchCreateRequest {
        self.partial.clear();
        if self.next > 0 {
            self.create.start_revision = self.next;
        }
        self.create.clone()
    }

    /// Returns the highest revision that a server has reported to this watch.
    pub fn seen(&self) -> i64 {
        self.seen
    }

    /// Returns a read that reports the current revision, and needs only the watch's permission.
    pub fn revision_request(&self) -> pb::RangeRequest {
        let key = Some(self.create.key.clone()).filter(|key| !key.is_empty());
        let key = key.unwrap_or_else(|| "\0".into());
        pb::RangeRequest { key, count_only: true, ..Default::default() }
    }

    /// Records that the server has created the watch.
    pub fn created(&mut self, header: &pb::ResponseHeader) {
        self.seen = self.seen.max(header.revision);
        if self.next == 0 {
            self.next = header.revision + 1;
        }
    }

    /// Processes a response for this watch.
    pub fn take(&mut self, response: pb::WatchResponse) -> Step {
        if response.canceled {
            return Step::End(why_canceled(&response));
        }
        let header = response.header.unwrap_or_default();
        let mut events = std::mem::take(&mut self.partial);
        events.extend(response.events);
        if response.fragment {
            self.partial = events;
            return Step::Nothing;
        }
        if events.is_empty() {
            return self.progress(header);
        }
        // Drop events that were delivered before the watch resumed.
        events.retain(|event| revision_of(event) >= self.delivered);
        let Some(first) = events.first() else { return Step::Nothing };
        self.next = self.next.min(revision_of(first));
        Step::Deliver(WatchResponse { header, events })
    }

    /// Processes a progress notification of this watch or of the whole stream.
    pub fn progress(&mut self, header: pb::ResponseHeader) -> Step {
        // A watch that starts at a future revision has no progress yet.
        if header.revision + 1 < self.next {
            return Step::Nothing;
        }
        Step::Deliver(WatchResponse { header, events: Vec::new() })
    }

    /// Advances past a delivered response.
    pub fn advance(&mut self, last: Option<i64>, header_revision: i64) {
        // Resume after the last delivered event. Use the header's revision only for a progress
        // notification: in a response with events, it can be ahead of events that are still to
        // come.
        self.next = self.next.max(last.unwrap_or(header_revision) + 1);
        self.delivered = last.map_or(self.delivered, |last| last + 1);
        self.seen = self.seen.max(header_revision);
    }
}

/// The revision at which an event happened.
pub(crate) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// The error of a watch that the server has canceled.
pub(super) fn why_canceled(response: &pb::WatchResponse) -> Error {
    if response.compact_revision != 0 {
        return Error::Compacted { revision: response.compact_revision };
    }
    if response.cancel_reason.is_empty() {
        return EtcdError::WatchCanceled.into();
    }
    reason(&response.cancel_reason)
}

/// Parses a cancel reason: a printed gRPC status, or a plain message.
fn reason(text: &str) -> Error {
    let status = text.strip_prefix("rpc error: code = ").and_then(|t| t.split_once(" desc = "));
    let (code, message) = status.unwrap_or(("", text));
    if let Some(error) = EtcdError::from_message(message) {
        return error.into();
    }
    let named = Code::ALL.iter().find(|c| format!("{c:?}") == code);
    Error::Refused(Refusal::new(named.copied().unwrap_or(Code::FailedPrecondition), message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use etch_api::pb::mvccpb::KeyValue;

    fn cursor(start_revision: i64) -> Cursor {
        let create = pb::WatchCreateRequest { start_revision, ..Default::default() };
        Cursor::new(&WatchSpec::new(create))
    }

    fn response(revision: i64, events: &[i64]) -> pb::WatchResponse {
        let event = |&mod_revision: &i64| Event {
            kv: Some(KeyValue { mod_revision, ..Default::default() }),
            ..Default::default()
        };
        pb::WatchResponse {
            header: Some(pb::ResponseHeader { revision, ..Default::default() }),
            events: events.iter().map(event).collect(),
            ..Default::default()
        }
    }

    fn delivered(cursor: &mut Cursor, response: pb::WatchResponse) -> Vec<i64> {
        match cursor.take(response) {
            Step::Deliver(r) => {
                let last = r.events.last().map(revision_of);
                cursor.advance(last, r.header.revision);
                r.events.iter().map(revision_of).collect()
            }
            Step::Nothing => Vec::new(),
            Step::End(error) => panic!("{error}"),
        }
    }

    #[test]
    fn from_now_on_is_fixed_by_the_first_answer() {
        let mut cursor = cursor(0);
        assert_eq!(cursor.request().start_revision, 0);
        cursor.created(&pb::ResponseHeader { revision: 7, ..Default::default() });
        assert_eq!(cursor.request().start_revision, 8);
        // A resumed watch keeps its position.
        cursor.created(&pb::ResponseHeader { revision: 20, ..Default::default() });
        assert_eq!(cursor.request().start_revision, 8);
    }

    #[test]
    fn resumes_after_what_was_given_and_gives_nothing_twice() {
        let mut cursor = cursor(5);
        assert_eq!(delivered(&mut cursor, response(9, &[5, 7, 7])), [5, 7, 7]);
        // The header was ahead: revisions 8 and 9 are still to come.
        assert_eq!(cursor.request().start_revision, 8);
        assert_eq!(delivered(&mut cursor, response(9, &[7, 8])), [8]);
        assert_eq!(delivered(&mut cursor, response(9, &[7, 8])), [0i64; 0]);
        assert_eq!(cursor.request().start_revision, 9);
        // A progress notification promises that all events up to its revision have been sent.
        delivered(&mut cursor, response(30, &[]));
        assert_eq!(cursor.request().start_revision, 31);
    }

    #[test]
    fn i15220_events_that_come_after_a_sign_of_progress_are_given() {
        let mut cursor = cursor(5);
        delivered(&mut cursor, response(30, &[]));
        assert_eq!(delivered(&mut cursor, response(30, &[7, 8])), [7, 8]);
        assert_eq!(cursor.request().start_revision, 9);
        assert_eq!(delivered(&mut cursor, response(30, &[8, 9])), [9]);
    }

    #[test]
    fn what_did_not_fit_is_asked_for_again() {
        let mut cursor = cursor(5);
        assert!(matches!(cursor.take(response(9, &[5])), Step::Deliver(_)));
        assert_eq!(cursor.request().start_revision, 5);
    }

    #[test]
    fn fragments_are_joined_and_forgotten_with_their_stream() {
        let mut cursor = cursor(5);
        let mut first = response(9, &[5, 6]);
        first.fragment = true;
        assert_eq!(cursor.take(first.clone()), Step::Nothing);
        assert_eq!(delivered(&mut cursor, response(9, &[6, 7])), [5, 6, 6, 7]);
        assert_eq!(cursor.take(first), Step::Nothing);
        assert_eq!(cursor.request().start_revision, 8);
        assert_eq!(delivered(&mut cursor, response(9, &[8])), [8]);
    }

    #[test]
    fn the_future_has_no_progress() {
        let mut cursor = cursor(50);
        assert_eq!(cursor.take(response(9, &[])), Step::Nothing);
        assert_eq!(cursor.request().start_revision, 50);
    }

    #[test]
    fn cancellations_say_why() {
        let canceled = |compact_revision, cancel_reason: &str| {
            why_canceled(&pb::WatchResponse {
                canceled: true,
                compact_revision,
                cancel_reason: cancel_reason.into(),
                ..Default::default()
            })
        };
        assert_eq!(canceled(9, "x"), Error::Compacted { revision: 9 });
        let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert!(canceled(0, denied).is(EtcdError::PermissionDenied));
        let other = canceled(0, "mvcc: watcher range is empty");
        assert_eq!(other.code(), Code::FailedPrecondition);
        assert!(canceled(0, "").is(EtcdError::WatchCanceled));
    }
}
