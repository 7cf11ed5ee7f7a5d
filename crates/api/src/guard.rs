//! Transaction guards. A guard is an extra operation at the end of a transaction's branch, which
//! makes etcd 3.5 and 3.6 members validate the branch's range reads.
//!
//! A transaction fails as a whole if one of its ranges names a compacted or future revision, or
//! keys that the user may not read. However, etcd 3.5 and 3.6 remove the ranges from a transaction
//! that another member has proposed before they validate it (upstream 18667). They would therefore
//! apply writes that etch refuses.
//!
//! Those releases do keep the ranges of a nested transaction. The guard is a nested transaction
//! with copies of the ranges that can fail. The guard writes nothing, and etch skips it.

use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest};

/// The empty operation that identifies a nested transaction as a guard. It ends the guard's failure
/// branch, which never runs. Clients cannot forge a guard, because their transactions are refused
/// if they have an empty operation.
const MARK: RequestOp = RequestOp { request: None };

/// Returns a copy of a write transaction with a guard appended to each branch that needs one. A
/// guard is a nested transaction that makes etcd 3.5 and 3.6 validate the branch's ranges. Returns
/// `None` in the usual case that no branch needs a guard.
pub fn with_guards(request: &TxnRequest, has_user: bool) -> Option<TxnRequest> {
    let guard = |ops| guard(ops, &request.compare, has_user);
    let success = guard(&request.success);
    let failure = guard(&request.failure);
    if success.is_none() && failure.is_none() {
        return None;
    }
    let mut guarded = request.clone();
    guarded.success.extend(success);
    guarded.failure.extend(failure);
    Some(guarded)
}

/// Returns a branch's operations as the client sent them, without the guard that [`with_guards`]
/// may have appended.
pub fn without_guard(ops: &[RequestOp]) -> &[RequestOp] {
    match ops {
        [sent @ .., RequestOp { request: Some(Request::RequestTxn(last)) }]
            if last.failure.last() == Some(&MARK) =>
        {
            sent
        }
        _ => ops,
    }
}

/// Builds the guard for one branch, or returns `None` if the branch needs none. etcd checks
/// revisions only in the branch that runs, but permissions in both branches. A range that needs
/// only a permission check therefore goes into the guard's failure branch, which never runs.
fn guard(ops: &[RequestOp], compares: &[Compare], has_user: bool) -> Option<RequestOp> {
    let writes = ops.iter().any(|op| !matches!(op.request, Some(Request::RequestRange(_))));
    let mut success = Vec::new();
    let mut failure = Vec::new();
    for op in ops {
        let Some(Request::RequestRange(range)) = &op.request else { continue };
        // If the transaction compares the same keys, etcd already checks the read permission for
        // them.
        let is_same = |it: &Compare| it.key == range.key && it.range_end == range.range_end;
        if writes && range.revision != 0 {
            success.push(count(range));
        } else if has_user && !compares.iter().any(is_same) {
            failure.push(count(range));
        }
    }
    if success.is_empty() && failure.is_empty() {
        return None;
    }
    failure.push(MARK);
    let nested = TxnRequest { compare: Vec::new(), success, failure };
    Some(RequestOp { request: Some(Request::RequestTxn(nested)) })
}

/// Returns a count-only copy of a range request: the cheapest read of the same keys and revision.
fn count(range: &RangeRequest) -> RequestOp {
    let key = range.key.clone();
    let range_end = range.range_end.clone();
    let revision = range.revision;
    let count = RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
    RequestOp { request: Some(Request::RequestRange(count)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    fn read(key: &'static str, revision: i64) -> RequestOp {
        op(Request::RequestRange(RangeRequest { key: key.into(), revision, ..Default::default() }))
    }

    /// Returns whether the success and the failure branch get a guard, in a transaction that
    /// compares the key `a`.
    fn guarded(success: Vec<RequestOp>, failure: Vec<RequestOp>, has_user: bool) -> [bool; 2] {
        let compare = vec![Compare { key: "a".into(), ..Default::default() }];
        let sent = TxnRequest { compare, success, failure };
        let Some(guarded) = with_guards(&sent, has_user) else { return [false; 2] };
        assert_eq!(without_guard(&guarded.success), sent.success);
        assert_eq!(without_guard(&guarded.failure), sent.failure);
        [guarded.success != sent.success, guarded.failure != sent.failure]
    }

    #[test]
    fn i18667_only_ranges_that_can_refuse_a_write_are_guarded() {
        let put = || op(Request::RequestPut(Default::default()));
        let nested = || op(Request::RequestTxn(Default::default()));
        assert_eq!(guarded(vec![put(), read("b", 0)], vec![read("b", 3)], false), [false, false]);
        assert_eq!(guarded(vec![put()], vec![read("a", 0)], true), [false, false]);
        assert_eq!(guarded(vec![nested()], vec![read("b", 0)], true), [false, true]);
        assert_eq!(guarded(vec![read("a", 3), nested()], Vec::new(), false), [true, false]);
    }
}
