//! The guard of a transaction: a last operation that makes etcd 3.5 and 3.6 check its ranges.
//!
//! A transaction fails as a whole if one of its ranges names a compacted or future revision, or keys that the user may
//! not read. But those releases remove the ranges of a transaction that another member has proposed before they check it
//! (upstream 18667), so they apply the writes that we refuse. They keep the ranges of a nested transaction, and the guard
//! is one with copies of those that can fail. It writes nothing, and we skip it.
//!
//! Not here: the checks themselves (`etch_state::txn`, `etch_state::auth`).

use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest};

/// Ends the branch that a guard never takes. It marks the guard: a client's transaction with an empty operation is refused.
const MARK: RequestOp = RequestOp { request: None };

/// A transaction that writes, with a guard in each branch that needs one. None if no branch does, as is usual.
pub fn with_guards(request: &TxnRequest, has_user: bool) -> Option<TxnRequest> {
    let guard = |ops| guard(ops, &request.compare, has_user);
    let (success, failure) = (guard(&request.success), guard(&request.failure));
    if success.is_none() && failure.is_none() {
        return None;
    }
    let mut guarded = request.clone();
    guarded.success.extend(success);
    guarded.failure.extend(failure);
    Some(guarded)
}

/// The operations of a branch that its client has sent.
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

/// Revisions are checked only in the branch that is taken, permissions in both.
fn guard(ops: &[RequestOp], compares: &[Compare], has_user: bool) -> Option<RequestOp> {
    let writes = ops.iter().any(|op| !matches!(op.request, Some(Request::RequestRange(_))));
    let (mut success, mut failure) = (Vec::new(), Vec::new());
    for op in ops {
        let Some(Request::RequestRange(range)) = &op.request else { continue };
        // A comparison of the same keys needs the same permission.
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

/// The cheapest range with the same keys and revision.
fn count(range: &RangeRequest) -> RequestOp {
    let (key, range_end, revision) = (range.key.clone(), range.range_end.clone(), range.revision);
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

    /// Which branches get a guard, in a transaction that compares `a`.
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
