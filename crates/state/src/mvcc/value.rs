//! The encoded `mvccpb.KeyValue`: computing its length, writing it once, and reading its numbers
//! without a copy.

use std::io;

use bytes::{Bytes, BytesMut};
use etch_api::wire;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::Revision;
use super::event::{Encoded, EventKind, HEAD};
use super::tree::corrupt;

const KEY: u32 = 1;
const CREATED: u32 = 2;
const MODIFIED: u32 = 3;
const VERSION: u32 = 4;
const VALUE: u32 = 5;
const LEASE: u32 = 6;

/// The fields of a `KeyValue`, borrowed from wherever they lie.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyValue<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The key's create revision.
    pub created: i64,
    /// The key's mod revision.
    pub modified: i64,
    /// The version number, which is 1 when the key is created.
    pub version: i64,
    /// The value.
    pub value: &'a [u8],
    /// The lease that the key is attached to, or 0.
    pub lease: i64,
}

impl<'a> KeyValue<'a> {
    /// Reads an encoded `KeyValue`; fields that are not known are skipped. `None` if it is not one.
    pub fn decode(mut buf: &'a [u8]) -> Option<Self> {
        let mut kv = Self::default();
        while !buf.is_empty() {
            let (tag, wire) = decode_key(&mut buf).ok()?;
            match (tag, wire) {
                (KEY, WireType::LengthDelimited) => kv.key = take(&mut buf)?,
                (VALUE, WireType::LengthDelimited) => kv.value = take(&mut buf)?,
                (CREATED, WireType::Varint) => kv.created = decode_varint(&mut buf).ok()? as i64,
                (MODIFIED, WireType::Varint) => kv.modified = decode_varint(&mut buf).ok()? as i64,
                (VERSION, WireType::Varint) => kv.version = decode_varint(&mut buf).ok()? as i64,
                (LEASE, WireType::Varint) => kv.lease = decode_varint(&mut buf).ok()? as i64,
                (_, wire) => skip(&mut buf, wire)?,
            }
        }
        Some(kv)
    }

    /// Decodes the row that is stored under `revision`. An invalid row is reported as damage.
    pub(crate) fn decode_row(revision: Revision, row: &'a [u8]) -> io::Result<Self> {
        Self::decode(row).ok_or_else(|| corrupt(revision, "is damaged"))
    }

    /// Hashes this version for the state digest. 32 bits fit into the padding of the index's
    /// record.
    pub(super) fn row_hash(&self) -> u32 {
        // The row that a restore writes to bump the revision has no key, and is not hashed.
        if self.key.is_empty() {
            return 0;
        }
        let numbers = [self.created, self.modified, self.version, self.lease].map(|n| n as u64);
        crate::row_hash::hash_row(&[self.key, self.value], &numbers) as u32
    }

    /// Length of the encoding.
    pub fn encoded_len(&self) -> usize {
        bytes_len(KEY, self.key)
            + wire::field_varint_len(CREATED, self.created as u64)
            + wire::field_varint_len(MODIFIED, self.modified as u64)
            + wire::field_varint_len(VERSION, self.version as u64)
            + bytes_len(VALUE, self.value)
            + wire::field_varint_len(LEASE, self.lease as u64)
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut BytesMut) {
        put_bytes(KEY, self.key, out);
        wire::field_varint(CREATED, self.created as u64, out);
        wire::field_varint(MODIFIED, self.modified as u64, out);
        wire::field_varint(VERSION, self.version as u64, out);
        put_bytes(VALUE, self.value, out);
        wire::field_varint(LEASE, self.lease as u64, out);
    }
}

fn bytes_len(tag: u32, value: &[u8]) -> usize {
    if value.is_empty() { 0 } else { wire::field_bytes_len(tag, value.len()) }
}

fn put_bytes(tag: u32, value: &[u8], out: &mut BytesMut) {
    if !value.is_empty() {
        wire::field_bytes(tag, value, out);
    }
}

fn take<'a>(buf: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(decode_varint(buf).ok()?).ok()?;
    let (head, rest) = buf.split_at_checked(len)?;
    *buf = rest;
    Some(head)
}

fn skip(buf: &mut &[u8], wire: WireType) -> Option<()> {
    match wire {
        WireType::Varint => decode_varint(buf).ok().map(drop),
        WireType::LengthDelimited => take(buf).map(drop),
        WireType::ThirtyTwoBit => buf.split_off(..4).map(drop),
        WireType::SixtyFourBit => buf.split_off(..8).map(drop),
        WireType::StartGroup | WireType::EndGroup => None,
    }
}

/// Length of the stored form of a delete.
pub fn tombstone_len(key: &[u8]) -> u32 {
    u32::try_from(bytes_len(KEY, key)).expect("a request is smaller than 4 GiB")
}

/// The stored form of a delete, which is the first part of its event's `KeyValue`.
pub fn stored_tombstone(event: &[u8], modified: i64) -> &[u8] {
    &event[..event.len() - wire::field_varint_len(MODIFIED, modified as u64)]
}

/// An allocator for the encoded form of new versions. It hands out slices of large chunks, so that the store's recent
/// changes, the watchers and the B+tree's batch share the same bytes.
#[derive(Debug, Default)]
pub(super) struct Arena {
    chunk: BytesMut,
    /// The sequence number of the current chunk.
    number: u32,
}

/// The size of a chunk. It is small compared with the tail, since any slice keeps its chunk alive.
pub(crate) const CHUNK: usize = 256 << 10;

impl Arena {
    /// Encodes a change whose `KeyValue` takes `kv_len` bytes.
    pub fn encode(&mut self, kind: EventKind, kv: &KeyValue<'_>, kv_len: usize) -> Encoded {
        if self.chunk.capacity() < HEAD + kv_len {
            self.chunk = BytesMut::with_capacity(CHUNK.max(HEAD + kv_len));
            self.number = self.number.wrapping_add(1);
        }
        kind.head(kv_len, 0, &mut self.chunk);
        let key_at = self.chunk.len() + bytes_len(KEY, kv.key) - kv.key.len();
        kv.encode(&mut self.chunk);
        let field = self.chunk.split().freeze();
        let key = field.slice(key_at..key_at + kv.key.len());
        Encoded { kind, field, kv_len, key, chunk: self.number }
    }

    /// Encodes a delete, whose `KeyValue` has the key and the mod revision. Also gives its stored form.
    pub fn encode_tombstone(&mut self, key: &[u8], modified: i64) -> (Encoded, Bytes) {
        let kv = KeyValue { key, modified, ..KeyValue::default() };
        let encoded = self.encode(EventKind::Delete, &kv, kv.encoded_len());
        let kv = encoded.kv();
        (encoded, kv.slice_ref(stored_tombstone(&kv, modified)))
    }
}

#[cfg(test)]
mod tests {
    use etch_api::pb::mvccpb;
    use prost::Message;

    use super::*;

    fn samples() -> Vec<KeyValue<'static>> {
        let big = KeyValue {
            key: &[b'k'; 200],
            created: i64::MAX,
            modified: -1,
            version: 300,
            value: &[7; 5000],
            lease: -5,
        };
        let small =
            KeyValue { key: b"a", created: 2, modified: 3, version: 1, value: b"", lease: 0 };
        vec![big, small, KeyValue::default(), KeyValue { key: b"only", ..KeyValue::default() }]
    }

    #[test]
    fn changes_have_the_number_of_their_chunk() {
        let mut arena = Arena::default();
        let kv = KeyValue { key: b"a", value: &[0; CHUNK / 3], ..KeyValue::default() };
        let chunks = [(); 5].map(|()| arena.encode(EventKind::Put, &kv, kv.encoded_len()).chunk);
        assert_eq!(chunks, [1, 1, 2, 2, 3]);
    }

    #[test]
    fn encodes_as_prost_does_and_reads_it_back() {
        for kv in samples() {
            let message = mvccpb::KeyValue {
                key: Bytes::copy_from_slice(kv.key),
                create_revision: kv.created,
                mod_revision: kv.modified,
                version: kv.version,
                value: Bytes::copy_from_slice(kv.value),
                lease: kv.lease,
            };
            let mut out = BytesMut::new();
            kv.encode(&mut out);
            assert_eq!(out, message.encode_to_vec()[..]);
            assert_eq!(out.len(), kv.encoded_len());
            assert_eq!(KeyValue::decode(&out), Some(kv));
        }
    }

    #[test]
    fn passes_over_unknown_fields_and_refuses_what_is_cut() {
        let mut out = BytesMut::new();
        let kv = samples()[0];
        kv.encode(&mut out);
        let whole = out.len();
        wire::field_varint(99, 1, &mut out);
        wire::field_bytes(98, b"x", &mut out);
        assert_eq!(KeyValue::decode(&out), Some(kv));
        assert_eq!(KeyValue::decode(&out[..whole - 1]), None);
    }

    #[test]
    fn the_arena_shares_its_bytes() {
        let mut arena = Arena::default();
        for _ in 0..100 {
            for kv in samples() {
                let put = arena.encode(EventKind::Put, &kv, kv.encoded_len());
                assert_eq!(KeyValue::decode(&put.kv()), Some(kv));
                assert_eq!(put.key, kv.key);
                let (delete, stored) = arena.encode_tombstone(kv.key, 9);
                assert_eq!(delete.key, kv.key);
                assert_eq!(KeyValue::decode(&delete.kv()).map(|kv| kv.modified), Some(9));
                let plain = KeyValue { key: kv.key, ..KeyValue::default() };
                assert_eq!(KeyValue::decode(&stored), Some(plain));
            }
        }
    }
}
