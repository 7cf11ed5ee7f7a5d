//! Counts the items in the lists of a request before the request is decoded.
//!
//! An empty item takes 2 bytes in a request, and up to a hundred times as much once it is decoded.
//! Requests have three kinds of lists: the comparisons and operations of a transaction, the peer
//! URLs of a member, and the filters of a watcher. A filter is decoded to only 4 bytes.

use prost::encoding::decode_varint;

use crate::decode::{Broken, MAX_DEPTH};
use crate::pb::etcdserverpb::{Compare, RequestOp};
use crate::{Error, Method, Status};

/// A request with up to this many items is decoded without a check. Its errors therefore come in
/// etcd's order.
const ITEMS_MAX: usize = 4096;
/// The most memory that one decoded item of a transaction takes, in a vector that has just doubled.
const ITEM_BYTES: usize = 2 * size_of::<RequestOp>();
/// The further memory of a nested transaction. Each of its three vectors begins with four places.
const TXN_BYTES: usize = 4 * (size_of::<Compare>() + 2 * size_of::<RequestOp>());

/// Refuses a request that has too many items. For a transaction that has many items within the
/// limit `max_txn_ops`, returns the bytes that decoding it takes. Nested transactions multiply the
/// items that the limit allows.
#[inline]
pub fn check(method: Method, message: &[u8], max_txn_ops: usize) -> Result<Option<u64>, Status> {
    match method {
        _ if message.len() <= 2 * ITEMS_MAX => Ok(None),
        Method::Txn => check_txn(message, max_txn_ops),
        Method::MemberAdd => check_urls(message, 1),
        Method::MemberUpdate => check_urls(message, 2),
        _ => Ok(None),
    }
}

/// Whether a transaction is cheap to decode.
pub fn has_few_items(txn: &[u8]) -> bool {
    count(txn).is_ok_and(|count| count.items <= ITEMS_MAX)
}

/// Returns the lowest `--max-txn-ops` that allows a transaction.
pub fn ops(txn: &[u8]) -> Result<usize, Broken> {
    Ok(count(txn)?.ops)
}

/// Whether a transaction has a put, a delete or a nested transaction, and so goes through the log.
pub fn may_write(txn: &[u8]) -> bool {
    let mut operations = fields(txn, 2).chain(fields(txn, 3));
    operations.any(|operation| (2..=4).any(|kind| fields(operation, kind).next().is_some()))
}

fn check_urls(message: &[u8], field: u64) -> Result<Option<u64>, Status> {
    let urls = fields(message, field).count();
    if urls > ITEMS_MAX { Err(Error::MemberBadUrls.into()) } else { Ok(None) }
}

fn check_txn(message: &[u8], max_ops: usize) -> Result<Option<u64>, Status> {
    let Count { items, txns, ops, is_malformed } = count(message)?;
    if items <= ITEMS_MAX {
        return Ok(None);
    }
    if ops > max_ops {
        // etcd decodes the request first, and so reports malformed bytes first.
        return Err(if is_malformed { Broken::Format.into() } else { Error::TooManyOps.into() });
    }
    Ok(Some((items * ITEM_BYTES + txns * TXN_BYTES) as u64))
}

/// The size of a transaction.
#[derive(Debug, Default, PartialEq, Eq)]
struct Count {
    /// All comparisons and operations.
    items: usize,
    /// All nested transactions.
    txns: usize,
    /// The number that `--max-txn-ops` limits: the length of the longest list, plus the highest
    /// such number of a nested transaction.
    ops: usize,
    /// Whether the transaction or one of its operations has malformed bytes.
    is_malformed: bool,
}

/// A `TxnRequest` or a `RequestOp` whose fields are being counted.
struct Level<'a> {
    rest: &'a [u8],
    is_txn: bool,
    /// The lengths of a transaction's three lists.
    lists: [usize; 3],
    /// The highest [`Count::ops`] of the messages within.
    nested_ops: usize,
}

/// Counts without recursion. In a malformed transaction, it counts at least the items that the
/// decoder would build before it fails.
fn count(txn: &[u8]) -> Result<Count, Broken> {
    let enter = |rest, is_txn| Level { rest, is_txn, lists: [0; 3], nested_ops: 0 };
    let mut count = Count::default();
    let mut levels = vec![enter(txn, true)];
    while let Some(level) = levels.last_mut() {
        let field = next_field(&mut level.rest);
        count.is_malformed |= field.is_err();
        let Ok(Some((number, value))) = field else {
            let ops = level.lists.into_iter().max().unwrap_or(0) + level.nested_ops;
            levels.pop();
            let outer = levels.last_mut().map_or(&mut count.ops, |outer| &mut outer.nested_ops);
            *outer = ops.max(*outer);
            continue;
        };
        let inner = match (level.is_txn, number) {
            // `compare`, `success` and `failure`.
            (true, 1..=3) => {
                level.lists[number as usize - 1] += 1;
                count.items += 1;
                (number != 1).then(|| enter(value, false))
            }
            // A range, a put or a delete.
            (false, 1..=3) => None,
            (false, 4) => {
                count.txns += 1;
                Some(enter(value, true))
            }
            _ => continue,
        };
        if levels.len() == MAX_DEPTH {
            return Err(Broken::Depth);
        }
        levels.extend(inner);
    }
    Ok(count)
}

/// Returns the contents of the length-delimited fields of `message` that have this number.
pub fn fields(mut message: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    let all = std::iter::from_fn(move || next_field(&mut message).ok().flatten());
    all.filter_map(move |(found, content)| (found == number).then_some(content))
}

/// Takes the next length-delimited field, and returns its number and content. Returns `None` at the
/// end. The fields of a protobuf group count as those of its message.
fn next_field<'a>(rest: &mut &'a [u8]) -> Result<Option<(u64, &'a [u8])>, Broken> {
    let varint = |rest: &mut &[u8]| decode_varint(rest).map_err(|_| Broken::Format);
    while !rest.is_empty() {
        let key = varint(rest)?;
        let len = match key & 7 {
            0 => varint(rest).map(|_| 0)?,
            1 => 8,
            2 => varint(rest)?,
            3 | 4 => 0,
            5 => 4,
            _ => return Err(Broken::Format),
        };
        let value = usize::try_from(len).ok().and_then(|len| rest.split_off(..len));
        let value = value.ok_or(Broken::Format)?;
        if key & 7 == 2 {
            return Ok(Some((key >> 3, value)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::pb::etcdserverpb::request_op::Request;
    use crate::pb::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};

    fn txn(compares: usize, success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
        let ops = |all: Vec<Request>| all.into_iter().map(|r| RequestOp { request: Some(r) });
        TxnRequest {
            compare: vec![Compare { key: "k".into(), ..Compare::default() }; compares],
            success: ops(success).collect(),
            failure: ops(failure).collect(),
        }
    }

    fn gets(count: usize) -> Vec<Request> {
        vec![Request::RequestRange(RangeRequest { key: "k".into(), ..<_>::default() }); count]
    }

    #[test]
    fn nested_transactions_are_counted() {
        let nested = |txn| vec![Request::RequestTxn(txn)];
        let deep = nested(txn(0, gets(2), nested(txn(7, gets(1), gets(3)))));
        let wide = nested(txn(1, gets(5), gets(6)));
        for (request, want) in [
            (txn(0, gets(0), gets(0)), Count::default()),
            (txn(3, gets(2), gets(4)), Count { items: 9, ops: 4, ..Count::default() }),
            (
                txn(1, [deep, wide.clone()].concat(), wide),
                Count { items: 42, txns: 4, ops: 11, is_malformed: false },
            ),
        ] {
            assert_eq!(count(&request.encode_to_vec()), Ok(want));
        }
    }

    #[test]
    fn a_write_is_found_in_either_branch() {
        let writes = |success, failure| may_write(&txn(1, success, failure).encode_to_vec());
        let put = vec![Request::RequestPut(PutRequest::default())];
        assert!(!writes(gets(2), gets(1)));
        assert!(writes([gets(2), put.clone()].concat(), gets(0)) && writes(gets(1), put));
    }

    #[test]
    fn other_fields_hide_no_operations() {
        let operations = b"\x12\0".repeat(5_000);
        let groups = [vec![9 << 3 | 3; 200], vec![9 << 3 | 4; 200]].concat();
        let malformed_in_group = b"\x4b\x12\x01\xff\x4c";
        let numbers = b"\x10\x81\x01\x4dabcd\x49abcdefgh";
        for before in [&groups[..], malformed_in_group, numbers] {
            let message = [before, &operations, b"\xff"].concat();
            assert_eq!(check(Method::Txn, &message, 128), Err(Broken::Format.into()));
            assert_eq!(count(&message).map(|count| count.ops >= 5_000), Ok(true));
        }
    }
}
