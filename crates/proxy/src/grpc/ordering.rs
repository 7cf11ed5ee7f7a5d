//! `--experimental-serializable-ordering`, and the conversion of serializable reads to linearizable
//! ones.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use etch_api::Method;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{RangeRequest, TxnRequest};
use etch_rpc::Status;
use etch_rpc::client::UnaryResponse;
use prost::Message as _;

use super::cache;
use super::upstream::{self, Upstream, front};

/// The maximum number of attempts while members answer with an older revision than a client has seen.
pub(super) const ATTEMPTS: u32 = 20;
const PAUSE: Duration = Duration::from_millis(20);

/// The highest revision that a key request through this proxy has returned.
#[derive(Default)]
pub(super) struct Order(AtomicI64);

impl Order {
    /// Sends a key request. A serializable read whose response is older than an earlier response is
    /// repeated as a linearizable read.
    pub(super) async fn unary(
        &self,
        upstream: &Upstream,
        request: upstream::Request<'_>,
    ) -> Result<UnaryResponse, Status> {
        let seen = self.0.load(Ordering::SeqCst);
        for _ in 0..ATTEMPTS {
            let mut answer = upstream.unary(request).await?;
            if cache::revision(front(&answer)) < seen {
                if let Some(message) = &linearizable(request.method, request.message) {
                    drop(answer);
                    let again = upstream::Request { message, is_repeatable: true, ..request };
                    answer = upstream.unary(again).await?;
                } else if only_compares(request.method, request.message) {
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            }
            self.0.fetch_max(cache::revision(front(&answer)), Ordering::SeqCst);
            return Ok(answer);
        }
        Err(super::status(&etch_client::Error::OutOfOrder))
    }
}

/// Whether a request is a transaction without operations, which a member of etcd serves as a serializable read.
fn only_compares(method: Method, message: &Bytes) -> bool {
    let is_empty = |txn: TxnRequest| txn.success.is_empty() && txn.failure.is_empty();
    method == Method::Txn && TxnRequest::decode(message.clone()).is_ok_and(is_empty)
}

/// Turns a serializable read into a linearizable one. `None` for any other request.
pub(super) fn linearizable(method: Method, message: &Bytes) -> Option<Bytes> {
    if method == Method::Range {
        let range = RangeRequest::decode(message.clone()).ok()?;
        let linearizable = || RangeRequest { serializable: false, ..range.clone() };
        return range.serializable.then(|| linearizable().encode_to_vec().into());
    }
    if method != Method::Txn {
        return None;
    }
    let mut txn = TxnRequest::decode(message.clone()).ok()?;
    let mut ranges = Vec::new();
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) if range.serializable => ranges.push(range),
            _ => return None,
        }
    }
    // One linearizable range makes the whole transaction linearizable.
    ranges.pop()?.serializable = false;
    Some(txn.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use etch_api::pb::etcdserverpb::RequestOp;

    use super::*;

    #[test]
    fn reads_of_what_a_member_has_heard_can_be_asked_again() {
        let range = |serializable| RangeRequest { serializable, revision: 7, ..<_>::default() };
        let op =
            |serializable| RequestOp { request: Some(Request::RequestRange(range(serializable))) };
        let put = || RequestOp { request: Some(Request::RequestPut(<_>::default())) };
        let ask = |method, message: Vec<u8>| linearizable(method, &message.into());
        let again = ask(Method::Range, range(true).encode_to_vec());
        assert_eq!(again, Some(range(false).encode_to_vec().into()));
        assert_eq!(ask(Method::Range, range(false).encode_to_vec()), None);
        let txn = |success: Vec<RequestOp>, failure: Vec<RequestOp>| {
            ask(Method::Txn, TxnRequest { success, failure, ..<_>::default() }.encode_to_vec())
        };
        let again = txn(vec![op(true)], vec![op(true)]).expect("reads alone");
        let again = TxnRequest::decode(again).expect("a transaction");
        assert_eq!((again.success, again.failure), (vec![op(true)], vec![op(false)]));
        for other in [
            txn(vec![op(true), put()], vec![]),
            txn(vec![op(false)], vec![op(true)]),
            txn(vec![], vec![]),
        ] {
            assert_eq!(other, None);
        }
        assert_eq!(ask(Method::Put, Vec::new()), None);
    }
}
