//! Builders for key-value requests.

use bytes::Bytes;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etch_api::pb::etcdserverpb::request_op::Request as Op;

/// Returns the range end that covers all keys with `prefix`.
pub fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    // The last byte cannot overflow, because all prefixes here are ASCII.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// Builds a read of one key at `revision`, or at the newest revision for 0.
pub fn get(key: &str, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), revision, ..Default::default() }
}

/// Builds a read of all keys with `prefix`.
pub fn list(prefix: &str, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { range_end: prefix_end(prefix), ..get(prefix, revision) }
}

/// A put.
pub fn put(key: &str, value: impl Into<Bytes>, lease: i64) -> pb::PutRequest {
    let key = Bytes::copy_from_slice(key.as_bytes());
    pb::PutRequest { key, value: value.into(), lease, ..Default::default() }
}

/// A delete of one key.
pub fn delete(key: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() }
}

/// A transaction.
pub fn txn(compare: Vec<pb::Compare>, then: Vec<Op>, otherwise: Vec<Op>) -> pb::TxnRequest {
    let ops =
        |ops: Vec<Op>| ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { compare, success: ops(then), failure: ops(otherwise) }
}

/// Builds a comparison that holds if the key's mod revision is `revision`. A missing key has
/// revision 0.
pub fn at_revision(key: &str, revision: i64) -> pb::Compare {
    let union = TargetUnion::ModRevision(revision);
    compare(key, CompareResult::Equal, CompareTarget::Mod, union)
}

/// A comparison of a key.
pub fn compare(
    key: &str,
    result: CompareResult,
    target: CompareTarget,
    with: TargetUnion,
) -> pb::Compare {
    pb::Compare {
        result: result.into(),
        target: target.into(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        target_union: Some(with),
        ..Default::default()
    }
}
