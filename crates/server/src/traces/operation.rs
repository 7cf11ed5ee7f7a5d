//! The names and attributes of etcd's spans for operations. No other code copies a part of a request
//! into a span, and this code must never copy a value, a password or a token.

use bytes::Bytes;
use etch_api::Method;
use etch_api::decode::{decode, decode_txn};
use etch_api::pb::etcdserverpb::{self as pb, request_op::Request};
use etch_state::txn::is_read_only;

use super::span::Value::{self, Bool, Int, Text};
use super::span::{Attribute, bounded_text};

/// The name and attributes of an operation's span.
pub struct Operation {
    pub(super) name: &'static str,
    pub(super) attributes: Vec<Attribute>,
}

/// Describes a unary request. Returns `None` if the request is malformed, or if etcd has no span for the method.
pub(super) fn of_unary(method: Method, request: &Bytes) -> Option<Operation> {
    let (name, attributes) = match method {
        Method::Range => {
            let range: pb::RangeRequest = decode(request).ok()?;
            let keys_only = ("keys_only", Bool(range.keys_only));
            ("range", range_attributes(&range).into_iter().chain([keys_only]).collect())
        }
        Method::Put => ("put", vec![("key", key(&decode::<pb::PutRequest>(request).ok()?.key))]),
        Method::DeleteRange => {
            let range: pb::DeleteRangeRequest = decode(request).ok()?;
            (
                "delete_range",
                vec![("range_begin", key(&range.key)), ("range_end", key(&range.range_end))],
            )
        }
        Method::Txn => ("txn", txn_attributes(&decode_txn(request).ok()?)),
        Method::Compact => {
            let pb::CompactionRequest { physical, revision } = decode(request).ok()?;
            ("compact", vec![("is_physical", Bool(physical)), ("rev", Int(revision))])
        }
        Method::LeaseGrant => {
            let pb::LeaseGrantRequest { id, ttl } = decode(request).ok()?;
            ("lease_grant", vec![("id", Int(id)), ("ttl", Int(ttl))])
        }
        Method::LeaseRevoke => {
            let pb::LeaseRevokeRequest { id } = decode(request).ok()?;
            ("lease_revoke", vec![("id", Int(id))])
        }
        _ => return None,
    };
    Some(Operation { name, attributes })
}

/// Describes the request of a `RangeStream` call.
pub fn range_stream(range: &pb::RangeRequest) -> Operation {
    Operation { name: "range_streaming", attributes: range_attributes(range).into() }
}

/// Describes one renewal of a lease.
pub fn lease_renew(id: i64) -> Operation {
    Operation { name: "lease_renew", attributes: vec![("id", Int(id))] }
}

/// Describes a watcher.
pub fn watch(create: &pb::WatchCreateRequest) -> Operation {
    // etcd shows the range in the form that its store uses.
    let begin: &[u8] = if create.key.is_empty() { b"\0" } else { &create.key };
    let end: &[u8] = if create.range_end == "\0" { b"" } else { &create.range_end };
    let attributes = vec![
        ("key", key(begin)),
        ("range_end", key(end)),
        ("start_rev", Int(create.start_revision)),
        ("progress_notify", Bool(create.progress_notify)),
        ("prev_kv", Bool(create.prev_kv)),
        ("fragment", Bool(create.fragment)),
    ];
    Operation { name: "watch", attributes }
}

fn range_attributes(range: &pb::RangeRequest) -> [Attribute; 5] {
    [
        ("range_begin", key(&range.key)),
        ("range_end", key(&range.range_end)),
        ("rev", Int(range.revision)),
        ("limit", Int(range.limit)),
        ("count_only", Bool(range.count_only)),
    ]
}

fn txn_attributes(txn: &pb::TxnRequest) -> Vec<Attribute> {
    let success = || txn.success.iter().filter_map(|op| op.request.as_ref());
    let first_type = success().next().map_or("", |request| type_and_key(request).0);
    let first_lease = success().find_map(|request| match request {
        Request::RequestPut(put) => Some(put.lease),
        _ => None,
    });
    vec![
        ("compare_first_key", first_key(txn.compare.iter().map(|compare| &compare.key[..]))),
        ("success_first_key", first_key(success().map(|request| type_and_key(request).1))),
        ("success_first_type", Text(first_type.into())),
        ("success_first_lease", Int(first_lease.unwrap_or(-1))),
        ("compare_len", Int(txn.compare.len() as i64)),
        ("success_len", Int(txn.success.len() as i64)),
        ("failure_len", Int(txn.failure.len() as i64)),
        ("read_only", Bool(is_read_only(txn))),
    ]
}

fn type_and_key(request: &Request) -> (&'static str, &[u8]) {
    match request {
        Request::RequestPut(put) => ("put", &put.key),
        Request::RequestRange(range) => ("range", &range.key),
        Request::RequestDeleteRange(range) => ("delete_range", &range.key),
        Request::RequestTxn(_) => ("txn", &[]),
    }
}

fn first_key<'k>(mut keys: impl Iterator<Item = &'k [u8]>) -> Value {
    key(keys.find(|key| !key.is_empty()).unwrap_or_default())
}

fn key(key: &[u8]) -> Value {
    Text(bounded_text(key).into())
}
