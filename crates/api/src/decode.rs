//! Decodes requests exactly as a Go server does, including malformed and unusual ones.
//!
//! prost decodes ordinary requests in one pass. However, prost refuses two things that Go's decoder
//! accepts: a field with the wrong wire type, which Go treats as an unknown field, and messages
//! nested deeper than 100 levels, where Go allows 10,000.
//!
//! A message that prost refuses therefore gets a second, slower pass, guided by the field table in
//! `schema`. If Go would refuse the message too, the result is Go's error message. Otherwise the
//! fields that Go would skip are removed, and the rest is decoded.
//!
//! The second pass does not recurse, so a client cannot overflow the stack with a deeply nested
//! message.

use std::ops::Range;

use bytes::{Buf, Bytes};
use prost::{Message, Name};

use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::{Compare, RequestOp, TxnRequest};
use crate::schema::Kind::{self, Blob, Bool, Nested, Text, Varint, Varint32, Varints};
use crate::schema::{Fields, SCHEMA, fields_of};
use crate::{Status, committed};

/// Go's limit on the nesting depth of messages, including the outermost message.
pub const MAX_DEPTH: usize = 10_000;
/// Go's limit on the nesting depth of protobuf groups in a skipped field.
const MAX_GROUPS: usize = 10_001;
/// The highest valid protobuf field number.
const MAX_FIELD: u64 = (1 << 29) - 1;
/// The highest field number that Go accepts inside a skipped group.
const MAX_GROUP_FIELD: u64 = i32::MAX as u64;
/// prost's limit on the nesting depth of messages.
const PROST_DEPTH: usize = 100;

/// The reason why a protobuf message cannot be decoded. Displays as Go's error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub enum Broken {
    /// The bytes are not valid protobuf wire format.
    Format,
    /// A string field is not valid UTF-8.
    Utf8,
    /// Messages nested deeper than [`MAX_DEPTH`].
    Depth,
}

impl Broken {
    /// Returns the error message of Go's decoder.
    pub const fn message(self) -> &'static str {
        match self {
            Broken::Format => "proto: cannot parse invalid wire-format data",
            Broken::Utf8 => "string field contains invalid UTF-8",
            Broken::Depth => "proto: exceeded maximum recursion depth",
        }
    }
}

impl From<Broken> for Status {
    /// Returns the status with which a Go server answers a unary request that it cannot decode.
    fn from(why: Broken) -> Status {
        Status::internal(format!("grpc: error unmarshalling request: {why}"))
    }
}

/// The rules by which a message is decoded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// The rules of etcd 3.7 for a client's request.
    Request,
    /// The more lenient rules of [`committed`].
    Committed,
}

/// Decodes a message as Go would.
pub fn decode<M: Message + Default + Name>(bytes: &Bytes) -> Result<M, Broken> {
    decode_as(bytes, Dialect::Request)
}

pub(crate) fn decode_as<M: Message + Default + Name>(
    bytes: &Bytes,
    dialect: Dialect,
) -> Result<M, Broken> {
    M::decode(bytes.clone()).or_else(|_| {
        let clean = Clean::new::<M>(bytes, dialect)?;
        // The cleaned bytes are valid, so prost can fail only at its depth limit. Only transactions
        // can be nested that deeply, and `decode_txn` handles them.
        M::decode(clean.bytes).map_err(|_| Broken::Depth)
    })
}

/// Decodes a message of a streaming RPC. On failure, returns the same status as a Go server.
pub fn decode_streamed<M: Message + Default + Name>(message: &Bytes) -> Result<M, Status> {
    decode(message).map_err(|why| {
        Status::internal(format!("grpc: failed to unmarshal the received message: {why}"))
    })
}

/// Decodes a transaction as Go would, up to Go's nesting limit. Dropping the result recurses, and
/// needs a stack of `etch_state::txn::STACK`.
pub fn decode_txn(bytes: &Bytes) -> Result<TxnRequest, Broken> {
    decode_txn_as(bytes, Dialect::Request)
}

pub(crate) fn decode_txn_as(bytes: &Bytes, dialect: Dialect) -> Result<TxnRequest, Broken> {
    TxnRequest::decode(bytes.clone()).or_else(|_| {
        let clean = Clean::new::<TxnRequest>(bytes, dialect)?;
        if clean.depth < PROST_DEPTH {
            return TxnRequest::decode(clean.bytes).map_err(|_| Broken::Format);
        }
        deep_txn(clean.bytes)
    })
}

/// A validated, encoded message without the unknown and mistyped fields that Go's decoder skips.
struct Clean {
    /// Never longer than the original message.
    bytes: Bytes,
    /// The greatest nesting depth found, including the outermost message.
    depth: usize,
}

/// The scan state of one message on the stack of nested messages.
struct Level {
    fields: Fields,
    end: usize,
    /// The place of the message's length in the output. It is empty for the outermost message.
    length: Range<usize>,
}

impl Clean {
    fn new<M: Name>(source: &[u8], dialect: Dialect) -> Result<Self, Broken> {
        let mut out = Vec::with_capacity(source.len());
        let mut depth = 1;
        let mut levels = vec![Level { fields: fields_of::<M>(), end: source.len(), length: 0..0 }];
        let mut at = 0;
        while let Some(level) = levels.last() {
            if at == level.end {
                // Dropped fields only shorten a message, so its new length fits into the old place.
                let len = out.len() - level.length.end;
                overwrite_varint(&mut out[level.length.clone()], len);
                levels.pop();
                continue;
            }
            let start = at;
            let (number, wire_type) = match dialect {
                Dialect::Request => take_key(source, &mut at, level.end, MAX_FIELD)?,
                Dialect::Committed => committed::take_key(&source[..level.end], &mut at)?,
            };
            let known = level.fields.iter().find(|(known, ..)| *known == number);
            match (known.map(|(_, kind, _)| *kind), wire_type) {
                (Some(Nested(message)), 2) => {
                    let length_at = out.len() + at - start;
                    let value = take_value(source, &mut at, level.end)?;
                    if levels.len() == MAX_DEPTH && dialect == Dialect::Request {
                        return Err(Broken::Depth);
                    }
                    at = value.start;
                    out.extend_from_slice(&source[start..at]);
                    let length = length_at..out.len();
                    levels.push(Level { fields: SCHEMA[message].1, end: value.end, length });
                    depth = depth.max(levels.len());
                    continue;
                }
                (Some(kind @ (Blob | Text | Varints)), 2) => {
                    let value = take_value(source, &mut at, level.end)?;
                    if dialect == Dialect::Request {
                        check(kind, &source[value])?;
                    }
                }
                (Some(Varint | Varint32 | Bool | Varints), 0) => {
                    skip(source, &mut at, level.end, number, wire_type)?;
                }
                // Drop a field that is unknown or has the wrong wire type.
                _ if dialect == Dialect::Committed => {
                    committed::skip(&source[..level.end], &mut at, wire_type)?;
                    continue;
                }
                _ => {
                    skip(source, &mut at, level.end, number, wire_type)?;
                    continue;
                }
            }
            out.extend_from_slice(&source[start..at]);
        }
        Ok(Self { bytes: out.into(), depth })
    }
}

/// Writes `value` as a varint that fills `place`, which decoders accept even if it is longer than
/// necessary.
fn overwrite_varint(place: &mut [u8], mut value: usize) {
    for byte in place.iter_mut() {
        *byte = value as u8 | 0x80;
        value >>= 7;
    }
    if let Some(last) = place.last_mut() {
        *last &= 0x7f;
    }
}

/// Validates the content of a length-delimited field: UTF-8 for strings, and complete varints for
/// packed integers.
fn check(kind: Kind, value: &[u8]) -> Result<(), Broken> {
    match kind {
        Text if std::str::from_utf8(value).is_err() => Err(Broken::Utf8),
        Varints => {
            let mut at = 0;
            while at < value.len() {
                take_varint(value, &mut at, value.len())?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

fn take_varint(source: &[u8], at: &mut usize, end: usize) -> Result<u64, Broken> {
    let mut rest = &source[*at..end];
    let before = rest.len();
    let value = prost::encoding::decode_varint(&mut rest).map_err(|_| Broken::Format)?;
    *at += before - rest.remaining();
    Ok(value)
}

/// Reads a field's number and wire type.
fn take_key(source: &[u8], at: &mut usize, end: usize, max: u64) -> Result<(u64, u8), Broken> {
    let key = take_varint(source, at, end)?;
    let number = key >> 3;
    if number == 0 || number > max {
        return Err(Broken::Format);
    }
    Ok((number, (key & 7) as u8))
}

/// Reads a length-delimited value, and returns the range of its content in `source`.
fn take_value(source: &[u8], at: &mut usize, end: usize) -> Result<Range<usize>, Broken> {
    let len = take_varint(source, at, end)?;
    match usize::try_from(len) {
        Ok(len) if len <= end - *at => {
            let value = *at..*at + len;
            *at = value.end;
            Ok(value)
        }
        _ => Err(Broken::Format),
    }
}

/// Skips a field's value of any wire type, including nested groups.
fn skip(
    source: &[u8],
    at: &mut usize,
    end: usize,
    number: u64,
    wire_type: u8,
) -> Result<(), Broken> {
    let mut groups = Vec::new();
    let mut field = (number, wire_type);
    loop {
        match field.1 {
            0 => {
                take_varint(source, at, end)?;
            }
            1 | 5 => {
                let len = if field.1 == 1 { 8 } else { 4 };
                if end - *at < len {
                    return Err(Broken::Format);
                }
                *at += len;
            }
            2 => {
                take_value(source, at, end)?;
            }
            3 if groups.len() < MAX_GROUPS => groups.push(field.0),
            4 if groups.last() == Some(&field.0) => {
                groups.pop();
            }
            _ => return Err(Broken::Format),
        }
        if groups.is_empty() {
            return Ok(());
        }
        field = take_key(source, at, end, MAX_GROUP_FIELD)?;
    }
}

/// A partly decoded transaction or operation, on the stack of `deep_txn`.
enum Building {
    Txn(TxnRequest),
    Op { op: RequestOp, number: u64 },
}

/// Decodes a deeply nested transaction without recursion. `source` must be the output of `Clean`.
fn deep_txn(source: Bytes) -> Result<TxnRequest, Broken> {
    let mut at = 0;
    let mut ends = vec![source.len()];
    let mut building = vec![Building::Txn(TxnRequest::default())];
    while let Some(&end) = ends.last() {
        if at == end {
            ends.pop();
            if let Some(whole) = put_into_outer(&mut building) {
                return Ok(whole);
            }
            continue;
        }
        let start = at;
        let (number, _) = take_key(&source, &mut at, end, MAX_FIELD)?;
        let value = take_value(&source, &mut at, end)?;
        let next = match building.last_mut() {
            Some(Building::Txn(txn)) if number == 1 => {
                let compare = Compare::decode(source.slice(value));
                txn.compare.push(compare.map_err(|_| Broken::Format)?);
                continue;
            }
            Some(Building::Txn(_)) => Building::Op { op: RequestOp::default(), number },
            Some(Building::Op { op, .. }) if number != 4 => {
                op.merge(source.slice(start..at)).map_err(|_| Broken::Format)?;
                continue;
            }
            // Protobuf merges a message field that occurs twice, so continue the earlier
            // transaction.
            Some(Building::Op { op, .. }) => match op.request.take() {
                Some(Request::RequestTxn(first)) => Building::Txn(first),
                _ => Building::Txn(TxnRequest::default()),
            },
            None => return Err(Broken::Format),
        };
        at = value.start;
        ends.push(value.end);
        building.push(next);
    }
    Err(Broken::Format)
}

/// Pops the finished message and adds it to its parent. Returns the transaction if the finished
/// message was the outermost one.
fn put_into_outer(building: &mut Vec<Building>) -> Option<TxnRequest> {
    let done = building.pop();
    match (done, building.last_mut()) {
        (Some(Building::Txn(txn)), None) => return Some(txn),
        (Some(Building::Txn(txn)), Some(Building::Op { op, .. })) => {
            op.request = Some(Request::RequestTxn(txn));
        }
        (Some(Building::Op { op, number }), Some(Building::Txn(txn))) => {
            if number == 2 { &mut txn.success } else { &mut txn.failure }.push(op);
        }
        _ => {}
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::etcdserverpb::{LeaseGrantRequest, MemberAddRequest, WatchRequest};
    use crate::pb::etcdserverpb::{
        PutRequest, RangeRequest, WatchCreateRequest, compare::TargetUnion, watch_request,
    };
    use crate::pb::raftpb::ConfState;
    use crate::wire;

    fn varint(number: u64, value: u64) -> Vec<u8> {
        let mut out = Vec::new();
        wire::put_varint(number << 3, &mut out);
        wire::put_varint(value, &mut out);
        out
    }

    fn field(number: u32, value: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        wire::field_bytes(number, value, &mut out);
        out
    }

    fn put(bytes: &[&[u8]]) -> Result<PutRequest, Broken> {
        decode(&bytes.concat().into())
    }

    #[test]
    fn a_known_field_of_another_wire_type_is_unknown() {
        let want = PutRequest { key: "k".into(), lease: 7, ..PutRequest::default() };
        let key = field(1, b"k");
        let lease = varint(3, 7);
        let fixed64 = [&[3 << 3 | 1][..], &[0; 8]].concat();
        let fixed32 = [&[1 << 3 | 5][..], &[0; 4]].concat();
        let group = [1 << 3 | 3, 0x12, 1, b'x', 1 << 3 | 4];
        for odd in [&varint(1, 5), &field(3, b"x"), &fixed64, &fixed32, &group.to_vec()] {
            assert_eq!(put(&[odd, &key, &lease]), Ok(want.clone()), "{odd:x?}");
            assert_eq!(put(&[&key, &lease, odd]), Ok(want.clone()), "{odd:x?}");
        }
    }

    #[test]
    fn lengths_around_what_is_left_out_are_mended() {
        let odd = varint(1, 300);
        let mut create = [&odd[..], &field(1, b"key"), &field(5, &[0, 1]), &odd].concat();
        create.extend(varint(5, 1));
        let request: WatchRequest =
            decode(&[field(2, b""), field(1, &create), varint(9, 1)].concat().into()).unwrap();
        let want = WatchCreateRequest {
            key: "key".into(),
            filters: vec![0, 1, 1],
            ..WatchCreateRequest::default()
        };
        assert_eq!(request.request_union, Some(watch_request::RequestUnion::CreateRequest(want)));
    }

    #[test]
    fn a_length_may_need_fewer_bytes_once_fields_are_dropped() {
        let create = [field(3, &[0; 20_000]), field(1, b"key")].concat();
        let request: WatchRequest = decode(&field(1, &create).into()).unwrap();
        let want = WatchCreateRequest { key: "key".into(), ..WatchCreateRequest::default() };
        assert_eq!(request.request_union, Some(watch_request::RequestUnion::CreateRequest(want)));
    }

    #[test]
    fn what_is_broken_for_go_stays_broken() {
        let odd = varint(1, 5);
        let after_odd = |broken: &[u8]| put(&[&odd, broken]);
        for broken in [
            &[0x0a][..],
            &[0x0a, 5, b'a'],
            &[0x02, 1, b'a'],
            &[0x0c],
            &[0x0b],
            &[0x0b, 0x14],
            &[0x0f],
            &[0x0e],
            &[0x09, 1, 2, 3],
            &[0x18, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02],
            &[0x80, 0x80, 0x80, 0x80, 0x10, 0],
        ] {
            assert_eq!(after_odd(broken), Err(Broken::Format), "{broken:x?}");
        }
        // An overlong varint is valid, and so is the highest field number.
        assert!(after_odd(&[0x18, 0x81, 0x80, 0x80, 0x00]).is_ok());
        assert!(after_odd(&[0xf8, 0xff, 0xff, 0xff, 0x0f, 0]).is_ok());
        let text = field(1, b"\xff");
        let add: Result<MemberAddRequest, _> = decode(&text.into());
        assert_eq!(add, Err(Broken::Utf8));
        let packed: Result<WatchCreateRequest, _> = decode(&field(5, &[1, 0x80]).into());
        assert_eq!(packed, Err(Broken::Format));
    }

    #[test]
    fn groups_may_be_as_deep_as_for_go_and_take_no_stack() {
        let nested = |n: usize| {
            let groups = [vec![9 << 3 | 3; n], vec![9 << 3 | 4; n]].concat();
            decode::<LeaseGrantRequest>(&[varint(1, 9), groups].concat().into())
        };
        let grant = LeaseGrantRequest { ttl: 9, id: 0 };
        assert_eq!(nested(10), Ok(grant));
        assert_eq!(nested(10_001), Ok(grant));
        assert_eq!(nested(10_002), Err(Broken::Format));
        assert_eq!(nested(1_000_000), Err(Broken::Format));
    }

    /// Wraps the encoded transaction `within` in `n` transactions, each of which also has a field
    /// with the wrong wire type.
    fn bomb(n: usize, within: &[u8]) -> Bytes {
        // Build the bytes in reverse from the innermost message, so that the time is not quadratic
        // in the depth.
        let mut backwards: Vec<u8> = within.iter().rev().copied().collect();
        for _ in 0..n {
            for key in [4 << 3 | 2, 2 << 3 | 2] {
                let mut head = Vec::new();
                wire::put_varint(backwards.len() as u64, &mut head);
                backwards.extend(head.iter().rev());
                backwards.push(key);
            }
            backwards.extend(varint(1, 5).iter().rev());
        }
        backwards.reverse();
        backwards.into()
    }

    fn levels(mut txn: &TxnRequest) -> (usize, &TxnRequest) {
        let mut levels = 0;
        while let Some(Some(Request::RequestTxn(inner))) = txn.success.first().map(|op| &op.request)
        {
            txn = inner;
            levels += 1;
        }
        (levels, txn)
    }

    #[test]
    fn transactions_may_be_as_deep_as_for_go() {
        let test = || {
            let compare = field(1, &[field(3, b"k"), varint(4, 3), varint(7, 1)].concat());
            let two_ops = [
                field(2, &field(1, &field(1, b"a"))),
                field(3, &[field(2, &field(1, b"b")), field(2, &field(2, b"v"))].concat()),
            ];
            let within = [compare, two_ops.concat()].concat();
            for n in [1, 48, 49, 50, 51, 3000, 4998] {
                let txn = decode_txn(&bomb(n, &within)).unwrap();
                let (levels, inner) = levels(&txn);
                assert_eq!(levels, n);
                assert_eq!(inner.compare[0].target_union, Some(TargetUnion::Version(3)));
                let range = RangeRequest { key: "a".into(), ..RangeRequest::default() };
                assert_eq!(inner.success[0].request, Some(Request::RequestRange(range)));
                let put =
                    PutRequest { key: "b".into(), value: "v".into(), ..PutRequest::default() };
                assert_eq!(inner.failure[0].request, Some(Request::RequestPut(put)));
            }
            assert_eq!(decode_txn(&bomb(4999, &field(2, b""))).map(|t| levels(&t).0), Ok(4999));
            assert_eq!(decode_txn(&bomb(4999, &within)), Err(Broken::Depth));
            assert_eq!(decode_txn(&bomb(5000, b"")), Err(Broken::Depth));
            assert_eq!(decode_txn(&bomb(300_000, b"")), Err(Broken::Depth));
        };
        // Dropping a deeply nested transaction needs a large stack, although decoding it does not.
        let thread = std::thread::Builder::new().stack_size(32 << 20).spawn(test);
        thread.unwrap().join().unwrap();
    }

    #[test]
    fn an_operation_that_comes_twice_is_one_however_deep() {
        let inner = |key: &[u8]| field(4, &field(2, &field(2, &field(1, key))));
        let twice = field(2, &[inner(b"a"), inner(b"b")].concat());
        let shallow = decode_txn(&twice.clone().into()).unwrap();
        let thread = std::thread::Builder::new().stack_size(32 << 20).spawn(move || {
            let txn = decode_txn(&bomb(200, &twice)).unwrap();
            assert_eq!(*levels_to(&txn, 200), shallow);
            let Some(Request::RequestTxn(merged)) = &shallow.success[0].request else {
                panic!("{shallow:?}")
            };
            assert_eq!(merged.success.len(), 2);
        });
        thread.unwrap().join().unwrap();
    }

    fn levels_to(mut txn: &TxnRequest, n: usize) -> &TxnRequest {
        for _ in 0..n {
            let Some(Request::RequestTxn(inner)) = &txn.success[0].request else {
                panic!("too shallow")
            };
            txn = inner;
        }
        txn
    }

    #[test]
    fn what_prost_takes_is_left_as_it_is_by_the_second_look() {
        let state =
            ConfState { voters: vec![1, 1 << 40], auto_leave: Some(false), ..Default::default() };
        let bytes = Bytes::from(state.encode_to_vec());
        let clean = Clean::new::<ConfState>(&bytes, Dialect::Request).unwrap();
        assert_eq!(clean.bytes, bytes);
        let txn = bomb(3, &field(1, &field(3, b"key")));
        let honest = TxnRequest::encode_to_vec(&decode_txn(&txn).unwrap());
        let bytes = Bytes::from(honest);
        assert_eq!(Clean::new::<TxnRequest>(&bytes, Dialect::Request).unwrap().bytes, bytes);
    }
}
