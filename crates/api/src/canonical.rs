//! The canonical protobuf encoding of requests. Only this encoding may be written to the raft log.
//!
//! Protobuf has many encodings for one message, and etcd's releases disagree about the unusual ones. etcd 3.5 and 3.6
//! take a `range_end` that is present and empty for "all later keys", and panic on an entry with a field of the wrong
//! wire type. They rely on the proposing member to encode each request again, so we must do the same. That holds at any
//! cluster version: after a downgrade an older etcd reads the log.
//!
//! The canonical encoding has the fields in the order of their numbers, each once, without default
//! values, and with the shortest varints. Unlike etcd's encoding, it has no unknown fields, which a
//! later release might give a meaning.

use bytes::Bytes;
use prost::{Message, Name};

use crate::schema::{Fields, Kind, Label, SCHEMA, fields_of};
use crate::wire;

/// The recursion limit of `is_canonical`. Messages that are nested more deeply are always encoded
/// again.
const MAX_DEPTH: usize = 100;

/// Wire types.
const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

/// Returns the canonical encoding of `request`, which was decoded from `received`. Most clients
/// already send the canonical encoding, and `received` is then returned without a copy.
#[inline]
pub fn canonical<M: Message + Name>(request: &M, received: Bytes) -> Bytes {
    if is_canonical::<M>(&received) { received } else { request.encode_to_vec().into() }
}

/// Returns true only if decoding `bytes` and encoding the message again would give the same bytes.
/// The check does not allocate, and skips over keys and values. It returns false for some rare
/// canonical encodings, such as a negative enum value.
#[inline]
pub fn is_canonical<M: Name>(bytes: &[u8]) -> bool {
    check(fields_of::<M>(), bytes, 1).is_some()
}

fn check(fields: Fields, mut rest: &[u8], depth: usize) -> Option<()> {
    let mut previous = 0;
    let mut has_oneof = false;
    while !rest.is_empty() {
        let key = take_shortest_varint(&mut rest)?;
        let &(number, kind, label) = fields.iter().find(|field| field.0 == key >> 3)?;
        let is_in_order = match label {
            Label::Single => number > previous,
            Label::Repeated => number >= previous,
            Label::Oneof => number > previous && !std::mem::replace(&mut has_oneof, true),
        };
        previous = number;
        // This varint is the value of an integer field, or the length of a length-delimited field.
        let value = take_shortest_varint(&mut rest)?;
        let is_needed = value != 0 || label != Label::Single || matches!(kind, Kind::Nested(_));
        let is_valid = match (kind, key & 7) {
            (Kind::Varint, VARINT) => true,
            (Kind::Varint32, VARINT) => i32::try_from(value).is_ok(),
            (Kind::Bool, VARINT) => value <= 1,
            (Kind::Blob | Kind::Text, LENGTH_DELIMITED) => take(&mut rest, value).is_some(),
            (Kind::Nested(message), LENGTH_DELIMITED) if depth < MAX_DEPTH => {
                check(SCHEMA[message].1, take(&mut rest, value)?, depth + 1).is_some()
            }
            _ => false,
        };
        if !(is_in_order && is_needed && is_valid) {
            return None;
        }
    }
    Some(())
}

fn take_shortest_varint(rest: &mut &[u8]) -> Option<u64> {
    let before = rest.len();
    let value = prost::encoding::decode_varint(rest).ok()?;
    (before - rest.len() == wire::varint_len(value)).then_some(value)
}

fn take<'a>(rest: &mut &'a [u8], len: u64) -> Option<&'a [u8]> {
    rest.split_off(..usize::try_from(len).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::{decode, decode_txn};
    use crate::pb::authpb::Permission;
    use crate::pb::etcdserverpb::compare::TargetUnion;
    use crate::pb::etcdserverpb::request_op::Request;
    use crate::pb::etcdserverpb::{
        AlarmRequest, AuthRoleGrantPermissionRequest, Compare, DeleteRangeRequest, PutRequest,
        RangeRequest, RequestOp, TxnRequest,
    };

    fn rewritten<M: Message + Default + Name>(received: &'static [u8]) -> Bytes {
        let received = Bytes::from_static(received);
        canonical(&decode::<M>(&received).expect("a valid encoding"), received)
    }

    #[test]
    fn each_kind_of_unusual_encoding_is_rewritten() {
        for (kind, received, wanted) in [
            ("empty bytes", &b"\x0a\x01k\x12\x00"[..], &b"\x0a\x01k"[..]),
            ("zero", b"\x0a\x01k\x18\x00", b"\x0a\x01k"),
            ("order", b"\x12\x01v\x0a\x01k", b"\x0a\x01k\x12\x01v"),
            ("twice", b"\x0a\x01j\x0a\x01k", b"\x0a\x01k"),
            ("unknown", b"\x0a\x01k\x78\x01", b"\x0a\x01k"),
            ("wire type", b"\x0a\x01k\x1a\x01x", b"\x0a\x01k"),
            ("long key", b"\x8a\x00\x01k", b"\x0a\x01k"),
            ("long length", b"\x0a\x81\x00k", b"\x0a\x01k"),
            ("long integer", b"\x18\x87\x00", b"\x18\x07"),
            ("bool", b"\x20\x02", b"\x20\x01"),
        ] {
            assert_eq!(rewritten::<PutRequest>(received), wanted, "{kind}");
        }
        assert_eq!(rewritten::<AlarmRequest>(b"\x08\x81\x80\x80\x80\x10"), b"\x08\x01"[..]);
        let negative = b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
        assert_eq!(rewritten::<AlarmRequest>(b"\x08\xff\xff\xff\xff\x0f"), negative[..]);
        assert_eq!(rewritten::<Compare>(b"\x20\x01\x28\x00"), b"\x28\x00"[..], "oneof");
        let merged = rewritten::<RequestOp>(b"\x12\x03\x0a\x01k\x12\x03\x12\x01v");
        assert_eq!(merged, b"\x12\x06\x0a\x01k\x12\x01v"[..]);
        let inner = rewritten::<TxnRequest>(b"\x12\x07\x1a\x05\x0a\x01k\x12\x00");
        assert_eq!(inner, b"\x12\x05\x1a\x03\x0a\x01k"[..]);
    }

    fn put() -> PutRequest {
        let key = "k".into();
        let value = "v".into();
        PutRequest { key, value, lease: -1, prev_kv: true, ..Default::default() }
    }

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    fn txn() -> TxnRequest {
        let compare = |union| Compare {
            target: 2,
            key: "k".into(),
            target_union: Some(union),
            ..Default::default()
        };
        let ranged = Compare { range_end: "l".into(), ..compare(TargetUnion::Value("".into())) };
        let range = RangeRequest { key: "a".into(), sort_order: 2, ..Default::default() };
        let delete = DeleteRangeRequest { key: "d".into(), range_end: "e".into(), prev_kv: true };
        let failure =
            vec![op(Request::RequestDeleteRange(delete)), op(Request::RequestTxn(<_>::default()))];
        let inner = TxnRequest { failure, ..Default::default() };
        TxnRequest {
            compare: vec![compare(TargetUnion::ModRevision(0)), ranged],
            success: vec![op(Request::RequestPut(put())), op(Request::RequestTxn(inner))],
            failure: vec![op(Request::RequestRange(range))],
        }
    }

    /// Tests `is_canonical` on the encoding of `request`, and on every variant with one byte
    /// changed or one field inserted.
    fn check_neighbours<M: Message + Default + Name>(request: &M) {
        let sent = Bytes::from(request.encode_to_vec());
        assert_eq!(canonical(request, sent.clone()).as_ptr(), sent.as_ptr(), "it is not copied");
        let mut kept = 0;
        let mut rewritten = 0;
        for at in 0..sent.len() {
            for byte in 0..=u8::MAX {
                let replaced = [&sent[..at], &[byte], &sent[at + 1..]].concat();
                let inserted = |value| [&sent[..at], &[byte, value], &sent[at..]].concat();
                for bytes in [replaced, inserted(0), inserted(1)].map(Bytes::from) {
                    let is_kept = is_canonical::<M>(&bytes);
                    let Ok(decoded) = decode::<M>(&bytes) else { continue };
                    assert!(!is_kept || decoded.encode_to_vec() == bytes, "{bytes:x}");
                    *(if is_kept { &mut kept } else { &mut rewritten }) += 1;
                }
            }
        }
        assert!(kept > 100 && rewritten > 100, "{kept} kept, {rewritten} rewritten");
    }

    #[test]
    fn bytes_are_kept_only_if_encoding_again_gives_the_same() {
        check_neighbours(&put());
        check_neighbours(&txn());
        check_neighbours(&AlarmRequest { action: 1, member_id: 1 << 40, alarm: 300 });
        let perm = Some(Permission { perm_type: 2, key: "a".into(), range_end: "b".into() });
        check_neighbours(&AuthRoleGrantPermissionRequest { name: "r".into(), perm });
    }

    #[test]
    fn a_transaction_beyond_the_depth_of_the_check_is_encoded_again() {
        let mut received = b"\x0a\x02\x08\x00".to_vec();
        let mut wanted = b"\x0a\x00".to_vec();
        for tag in [4, 2].repeat(MAX_DEPTH / 2 + 5) {
            for bytes in [&mut received, &mut wanted] {
                let inner = std::mem::take(bytes);
                wire::field_bytes(tag, &inner, bytes);
            }
        }
        let received = Bytes::from(received);
        assert_eq!(canonical(&decode_txn(&received).expect("it is valid"), received), wanted);
    }
}
