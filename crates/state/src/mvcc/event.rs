//! One change of one key, as apply passes it to watchers, and its wire form.

use std::sync::OnceLock;

use bytes::{Bytes, BytesMut};
use etch_api::wire;

use super::Revision;
use super::index::Version;

/// The protobuf field number of `WatchResponse.events`.
const EVENTS: u32 = 11;
/// Protobuf field numbers in `mvccpb.Event`: `TYPE` is `type`, `KV` is `kv`, and `PREV_KV` is `prev_kv`.
const TYPE: u32 = 1;
const KV: u32 = 2;
const PREV_KV: u32 = 3;
/// Bytes before the `KeyValue` in an event's field, at most: three tags, the type, and two lengths below 32 GiB.
pub(super) const HEAD: usize = 14;

/// What happened to the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
}

impl EventKind {
    /// The kind of a stored change.
    pub(super) fn of(is_tombstone: bool) -> Self {
        if is_tombstone { Self::Delete } else { Self::Put }
    }

    /// The value of `mvccpb.Event.type` for this kind.
    fn number(self) -> u64 {
        match self {
            Self::Put => 0,
            Self::Delete => 1,
        }
    }

    /// Appends the bytes before the `KeyValue` in an event's field: at most [`HEAD`] bytes. `kv` is the length of that
    /// `KeyValue`, and `rest` that of the fields behind it.
    pub(super) fn head(self, kv: usize, rest: usize, out: &mut BytesMut) {
        let body = wire::field_varint_len(TYPE, self.number()) + wire::field_bytes_len(KV, kv);
        wire::field_head(EVENTS, body + rest, out);
        wire::field_varint(TYPE, self.number(), out);
        wire::field_head(KV, kv, out);
    }
}

/// The kinds of events that a reader discards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventFilter {
    /// Whether puts are discarded.
    pub no_put: bool,
    /// Whether deletes are discarded.
    pub no_delete: bool,
}

impl EventFilter {
    /// The filter that lets all events through.
    pub const ALL: Self = Self { no_put: false, no_delete: false };

    /// Whether the filter lets events of this kind through.
    pub fn passes(self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }
}

/// One change of one key, created once and shared by all its watchers.
#[derive(Debug)]
pub struct Event {
    /// The revision of the change.
    pub revision: Revision,
    /// Whether the change is a put or a delete.
    pub kind: EventKind,
    /// The key.
    pub key: Bytes,
    /// The version that this change replaced or deleted, if the key was alive: what `prev_kv` shows.
    pub previous: Option<Revision>,
    /// The length of the previous version's encoded `KeyValue`.
    pub(crate) previous_len: u32,
    /// The `events` field of a watch response (tag, length, `mvccpb.Event`) without `prev_kv`. It ends with the
    /// `KeyValue`, so that the store and the watchers use the same bytes.
    pub(crate) field: Bytes,
    /// The offset of the `KeyValue` in `field`.
    kv_at: u8,
    /// The arena chunk that this event keeps alive; see [`Encoded::chunk`].
    pub(crate) chunk: u32,
    /// The `events` field including `prev_kv`, cached by the first thread that needs it. It is not
    /// cached if the previous value is much larger than the new one.
    pub(crate) with_previous: OnceLock<Bytes>,
}

impl Event {
    /// A change, with a copy of its encoded `KeyValue`.
    pub fn new(
        revision: Revision,
        kind: EventKind,
        key: Bytes,
        kv: &[u8],
        previous: Option<Revision>,
    ) -> Self {
        let mut field = BytesMut::with_capacity(HEAD + kv.len());
        kind.head(kv.len(), 0, &mut field);
        field.extend_from_slice(kv);
        let encoded = Encoded { kind, field: field.freeze(), kv_len: kv.len(), key, chunk: 0 };
        Self { previous, ..Self::of(revision, encoded) }
    }

    /// Creates an event from a change that is already encoded. The event has no previous version until `replacing` sets
    /// one.
    pub(super) fn of(revision: Revision, encoded: Encoded) -> Self {
        let Encoded { kind, field, kv_len, key, chunk } = encoded;
        let kv_at = u8::try_from(field.len() - kv_len).expect("a head is a few bytes");
        let previous = None;
        let previous_len = 0;
        let with_previous = OnceLock::new();
        Self { revision, kind, key, previous, previous_len, field, kv_at, chunk, with_previous }
    }

    /// Returns a copy of the event that keeps no arena chunk alive.
    pub(crate) fn detached(&self) -> Self {
        Self {
            key: Bytes::copy_from_slice(&self.key),
            field: Bytes::copy_from_slice(&self.field),
            chunk: 0,
            with_previous: OnceLock::new(),
            ..*self
        }
    }

    /// Records the version of the key that this change replaces.
    pub(super) fn replacing(self, previous: Option<Version>) -> Self {
        let previous_len = previous.map_or(0, |version| version.size);
        Self { previous: previous.map(|version| version.modified), previous_len, ..self }
    }

    /// Returns the encoded length of this event in a watch response. `previous` is the length of its `prev_kv`, if any.
    pub(crate) fn len_with(&self, previous: Option<usize>) -> usize {
        let Some(previous) = previous else { return self.field.len() };
        let kind = wire::field_varint_len(TYPE, self.kind.number());
        let values =
            wire::field_bytes_len(KV, self.kv().len()) + wire::field_bytes_len(PREV_KV, previous);
        wire::field_bytes_len(EVENTS, kind + values)
    }

    /// The encoded `mvccpb.KeyValue` of the event: as stored for a put; key and mod revision alone for a delete.
    pub fn kv(&self) -> &[u8] {
        &self.field[usize::from(self.kv_at)..]
    }

    /// Returns the encoded `KeyValue` as `Bytes` that share the event's memory.
    pub(super) fn shared_kv(&self) -> Bytes {
        self.field.slice(usize::from(self.kv_at)..)
    }

    /// Encodes this event as an `events` field of a watch response, with the `KeyValue` in `previous` as its `prev_kv`.
    pub(crate) fn encode_with(&self, previous: &[u8]) -> Bytes {
        let kv = self.kv();
        let rest = wire::field_bytes_len(PREV_KV, previous.len());
        let mut out = BytesMut::with_capacity(HEAD + kv.len() + rest);
        self.kind.head(kv.len(), rest, &mut out);
        out.extend_from_slice(kv);
        wire::field_bytes(PREV_KV, previous, &mut out);
        out.freeze()
    }
}

/// The bytes of a change.
pub(super) struct Encoded {
    pub kind: EventKind,
    /// The change, encoded as an `events` field of a watch response.
    pub field: Bytes,
    /// The length of the `KeyValue` at the end of `field`.
    pub kv_len: usize,
    pub key: Bytes,
    /// The number of the arena chunk that `field` keeps alive, or 0 if `field` has its own
    /// allocation.
    pub chunk: u32,
}

impl Encoded {
    /// The encoded `KeyValue`.
    pub fn kv(&self) -> Bytes {
        self.field.slice(self.field.len() - self.kv_len..)
    }
}
