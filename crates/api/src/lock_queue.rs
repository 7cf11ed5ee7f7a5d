//! The wait queue of locks and elections: the keys under a prefix, ordered by create revision. The
//! oldest key holds the lock or leads. This module builds the requests and interprets their
//! responses, for both the client and the server.

use bytes::Bytes;

use crate::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    range_request::{SortOrder, SortTarget},
    request_op::Request,
    response_op::Response,
};
use crate::pb::mvccpb::KeyValue;
use crate::range::prefix_end;

/// Returns the key prefix of the lock or election called `name`.
pub fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Returns a lease's key in a wait queue: the prefix followed by the lease ID in hexadecimal.
pub fn key(prefix: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let number = format!("{sign}{:x}", lease.unsigned_abs());
    [prefix, number.as_bytes()].concat().into()
}

/// Builds a transaction that adds `key` to the wait queue unless the key exists. In either case,
/// the transaction also reads the first key in the queue.
pub fn join(prefix: &Bytes, key: &Bytes, value: Bytes, lease: i64) -> TxnRequest {
    write_if(created_at(key, 0), prefix, value, lease)
}

/// Like [`join`], but writes an existing `key` again if its modification revision is still
/// `modified`.
pub fn take_over(
    prefix: &Bytes,
    key: &Bytes,
    modified: i64,
    value: Bytes,
    lease: i64,
) -> TxnRequest {
    write_if(modified_at(key, modified), prefix, value, lease)
}

fn write_if(compare: Compare, prefix: &Bytes, value: Bytes, lease: i64) -> TxnRequest {
    let put = PutRequest { key: compare.key.clone(), value, lease, ..PutRequest::default() };
    let head = || op(Request::RequestRange(head(prefix)));
    TxnRequest {
        success: vec![op(Request::RequestPut(put)), head()],
        failure: vec![op(Request::RequestRange(whole(&compare.key))), head()],
        compare: vec![compare],
    }
}

/// The result of a [`join`] transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The revision at which our key was created.
    pub created: i64,
    /// The key's value, if the key already existed.
    pub before: Option<Bytes>,
    /// Whether the key is first in the queue, and so holds the lock or leads.
    pub is_first: bool,
}

/// Interprets the response to [`join`]. Returns `None` if the response is malformed.
pub fn joined(answer: &TxnResponse) -> Option<Joined> {
    let (created, before) = if answer.succeeded {
        (answer.header.as_ref()?.revision, None)
    } else {
        let ours = existing(answer)?;
        (ours.create_revision, Some(ours.value.clone()))
    };
    let is_first = read(answer, 1)?.first().is_none_or(|head| head.create_revision == created);
    Some(Joined { created, before, is_first })
}

/// Returns the key that a [`join`] or [`take_over`] has found instead of writing it.
pub fn existing(answer: &TxnResponse) -> Option<&KeyValue> {
    read(answer, 0)?.first()
}

/// Returns the first key in the queue after a [`join`] or [`take_over`].
pub fn first(answer: &TxnResponse) -> Option<&KeyValue> {
    read(answer, 1)?.first()
}

/// The request for the first key in the queue.
pub fn head(prefix: &Bytes) -> RangeRequest {
    RangeRequest { sort_order: SortOrder::Ascend.into(), ..ordered(prefix) }
}

/// Builds a request for the key that is directly ahead, in the wait queue, of the key with create revision
/// `created`.
pub fn before(prefix: &Bytes, created: i64) -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend.into(),
        max_create_revision: created - 1,
        ..ordered(prefix)
    }
}

/// Builds a request that reads one key.
pub fn whole(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// Returns whether the response to [`whole`] shows that the key still exists with create revision
/// `created`.
pub fn still_stands(answer: &RangeResponse, created: i64) -> bool {
    answer.kvs.first().is_some_and(|ours| ours.create_revision == created)
}

/// Builds a transaction that updates the key's value if its create revision is still `created`.
pub fn proclaim(key: &Bytes, created: i64, value: Bytes, lease: i64) -> TxnRequest {
    let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
    when(created_at(key, created), Request::RequestPut(put))
}

/// Builds a transaction that deletes the key from the wait queue if its create revision is still
/// `created`.
pub fn leave(key: &Bytes, created: i64) -> TxnRequest {
    delete_if(created_at(key, created))
}

/// Like [`leave`], but deletes the key only if its modification revision is still `modified`.
pub fn withdraw(key: &Bytes, modified: i64) -> TxnRequest {
    delete_if(modified_at(key, modified))
}

fn delete_if(compare: Compare) -> TxnRequest {
    let gone = DeleteRangeRequest { key: compare.key.clone(), ..DeleteRangeRequest::default() };
    when(compare, Request::RequestDeleteRange(gone))
}

fn when(compare: Compare, then: Request) -> TxnRequest {
    TxnRequest { compare: vec![compare], success: vec![op(then)], failure: Vec::new() }
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn created_at(key: &Bytes, revision: i64) -> Compare {
    equals(key, CompareTarget::Create, TargetUnion::CreateRevision(revision))
}

fn modified_at(key: &Bytes, revision: i64) -> Compare {
    equals(key, CompareTarget::Mod, TargetUnion::ModRevision(revision))
}

fn equals(key: &Bytes, target: CompareTarget, value: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(value),
    }
}

fn ordered(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

fn read(answer: &TxnResponse, at: usize) -> Option<&[KeyValue]> {
    match answer.responses.get(at)?.response.as_ref()? {
        Response::ResponseRange(range) => Some(&range.kvs),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::etcdserverpb::{PutResponse, ResponseHeader, ResponseOp};

    fn found(created: &[(i64, &'static str)]) -> ResponseOp {
        let kv = |(create_revision, value): &(i64, &'static str)| KeyValue {
            create_revision: *create_revision,
            value: Bytes::from_static(value.as_bytes()),
            ..KeyValue::default()
        };
        let kvs = created.iter().map(kv).collect();
        let range = RangeResponse { kvs, ..RangeResponse::default() };
        ResponseOp { response: Some(Response::ResponseRange(range)) }
    }

    fn put() -> ResponseOp {
        ResponseOp { response: Some(Response::ResponsePut(PutResponse::default())) }
    }

    fn answer(succeeded: bool, responses: Vec<ResponseOp>) -> TxnResponse {
        let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
        TxnResponse { header, succeeded, responses }
    }

    #[test]
    fn keys_are_named_as_etcd_names_them() {
        let line = prefix(b"jobs");
        assert_eq!(key(&line, 0x1b4a), "jobs/1b4a");
        assert_eq!(key(&line, -5), "jobs/-5");
        assert_eq!(before(&line, 7).range_end, "jobs0");
        assert_eq!(before(&line, 7).max_create_revision, 6);
    }

    #[test]
    fn the_answer_says_who_is_first() {
        let first = joined(&answer(true, vec![put(), found(&[(9, "")])]));
        assert_eq!(first, Some(Joined { created: 9, before: None, is_first: true }));
        let second = joined(&answer(true, vec![put(), found(&[(4, "")])]));
        assert_eq!(second, Some(Joined { created: 9, before: None, is_first: false }));
        let again = joined(&answer(false, vec![found(&[(4, "v")]), found(&[(4, "v")])]));
        let value = Some(Bytes::from_static(b"v"));
        assert_eq!(again, Some(Joined { created: 4, before: value, is_first: true }));
        assert_eq!(joined(&answer(false, vec![found(&[]), found(&[])])), None);
        assert_eq!(joined(&answer(true, vec![])), None);
    }
}
