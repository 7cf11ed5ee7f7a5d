//! Reserves memory for requests that need much of it. Permissions are checked first: the estimate,
//! its duration and a refusal all depend on the keys.

use std::rc::Rc;

use bytes::Bytes;
use etch_api::Error;
use etch_api::decode::{decode, decode_txn};
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest,
};
use etch_state::auth::{AuthInfo, View, Who};
use etch_state::mvcc::Store;
use etch_state::txn::{self, Estimate};

use super::NetThreadState;
use super::unary::Call;
use crate::memory::{Memory, Need};

/// A response above this size counts as a large range, whose concurrency the limits file can restrict.
pub const LARGE_RESPONSE_BYTES: u64 = 1 << 20;
/// A request that matches more keys than this counts as a large range, since key lists take memory
/// too.
const LARGE_RANGE_KEYS: u64 = 10_000;
/// No memory is reserved for the changes of a delete of at most this many keys.
const UNRESERVED_DELETE_KEYS_MAX: u64 = 100;

/// Memory for the part of a streamed response that is in flight.
const STREAM_WINDOW_BYTES: u64 = 1 << 20;

/// How a response is produced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// Encoded in pieces while the response is sent.
    Streamed,
    /// Encoded completely before it is sent. Its size counts twice, as a margin.
    Whole,
    /// Encoded completely, and then converted to JSON, which is a third longer.
    Json,
}

impl Form {
    fn of(call: &Call, in_grpc: Self) -> Self {
        if call.reply.is_local() { Self::Json } else { in_grpc }
    }

    fn bytes(self, estimate: &Estimate) -> u64 {
        let response = match self {
            Self::Streamed => STREAM_WINDOW_BYTES,
            Self::Whole => estimate.response * 2,
            Self::Json => estimate.response * 7 / 3,
        };
        response + estimate.sorted + estimate.lists + estimate.changes()
    }

    fn need(self, estimate: &Estimate) -> Need {
        if !is_small(estimate) {
            Need::Bytes(self.bytes(estimate))
        } else if estimate.deleted > UNRESERVED_DELETE_KEYS_MAX {
            Need::Urgent(self.bytes(estimate))
        } else {
            Need::Nothing
        }
    }

    /// Whether a rough estimate is sufficient: it is small, or memory is not short.
    fn is_enough(self, memory: &Memory, estimate: &Estimate) -> bool {
        is_small(estimate)
            || memory.limit() == 0
            || self.bytes(estimate) <= memory.unreserved() / 16
    }
}

fn is_small(estimate: &Estimate) -> bool {
    estimate.keys <= LARGE_RANGE_KEYS
        && estimate.response + estimate.sorted + estimate.copied <= LARGE_RESPONSE_BYTES
}

fn has_large_response(estimate: &Estimate) -> bool {
    estimate.keys > estimate.deleted + LARGE_RANGE_KEYS
        || estimate.response + estimate.sorted > LARGE_RESPONSE_BYTES
}

/// Whether a range's memory must be estimated. Far from the memory limit, one page of a paginated
/// list over gRPC is exempt.
#[inline]
pub fn range_needs_estimate(net: &NetThreadState, call: &Call, request: &RangeRequest) -> bool {
    let memory = &net.shared.memory;
    let is_page = || txn::stops_at_limit(request) && request.limit as u64 <= LARGE_RANGE_KEYS;
    !request.range_end.is_empty()
        && memory.limit() > 0
        && (memory.is_near() || call.reply.is_local() || !is_page())
}

/// The memory that a range needs; none if the caller lacks permission, since it is about to be refused.
pub fn of_range(net: &NetThreadState, call: &Call, request: &RangeRequest) -> Need {
    if net.frontend().require(&call.claim, |view, who| view.check_range(who, request)).is_err() {
        return Need::Nothing;
    }
    let form = Form::of(call, Form::Streamed);
    let is_enough = |rough: &Estimate| form.is_enough(&net.shared.memory, rough);
    form.need(&Estimate::of_range(&net.member.store, request, is_enough))
}

/// The memory that a sorted `RangeStream` needs, whose response is one chunk. Check permissions first.
pub fn of_sorted_stream(net: &NetThreadState, request: &RangeRequest) -> Need {
    let is_enough = |rough: &Estimate| Form::Whole.is_enough(&net.shared.memory, rough);
    Form::Whole.need(&Estimate::of_range(&net.member.store, request, is_enough))
}

/// Whether a range has many keys or a large response. Check permissions first.
pub fn is_large_range(net: &NetThreadState, request: &RangeRequest) -> bool {
    !request.range_end.is_empty()
        && !is_small(&Estimate::of_range(&net.member.store, request, is_small))
}

/// The memory that a transaction needs, and whether its response is large; neither if the caller lacks permission.
pub fn of_txn(net: &NetThreadState, call: &Call, request: &TxnRequest) -> (Need, bool) {
    if net.frontend().check_txn(&call.claim, request).is_err() {
        return (Need::Nothing, false);
    }
    // A write takes its permit for a large response by the estimate, and a rough one could get a small write refused.
    let takes_permit = net.shared.usage.budgets.are_set() && !txn::is_read_only(request);
    let form = Form::of(call, Form::Whole);
    let estimate = estimate_txn(&net.member.store, &net.shared.memory, form, takes_permit, request);
    (form.need(&estimate), has_large_response(&estimate))
}

/// Estimates a transaction. A tight estimate searches the ranges of all branches, so it is made only if memory is
/// short or the caller needs it.
fn estimate_txn(
    store: &Store,
    memory: &Memory,
    form: Form,
    must_be_tight: bool,
    request: &TxnRequest,
) -> Estimate {
    Estimate::of_txn(store, request, |rough| {
        if must_be_tight { is_small(rough) } else { form.is_enough(memory, rough) }
    })
}

/// Whether a write of this kind may need more memory than its own size, now or when its lease ends.
#[inline]
pub fn write_needs_estimate(net: &NetThreadState, kind: RequestKind) -> bool {
    net.shared.memory.limit() > 0
        && match kind {
            RequestKind::DeleteRange | RequestKind::LeaseRevoke => true,
            RequestKind::Put | RequestKind::Txn => {
                net.member.lessor.attached_keys() as u64 > LARGE_RANGE_KEYS
            }
            _ => false,
        }
}

/// Reserves memory for a write that [`write_needs_estimate`] selects, then proposes it.
#[inline(never)]
pub fn propose(
    net: &NetThreadState,
    call: Call,
    user: Option<AuthInfo>,
    kind: RequestKind,
    body: Bytes,
) {
    let overfills = match kind {
        RequestKind::Put => decode(&body).is_ok_and(|put| put_overfills(net, &call, &put)),
        RequestKind::Txn => decode_txn(&body).is_ok_and(|txn| txn_overfills(net, &call, &txn)),
        _ => false,
    };
    if overfills {
        return net.end(call, Err(net.shared.memory.refuse()));
    }
    let need = match kind {
        RequestKind::DeleteRange => decode(&body).ok().map(|delete| of_delete(net, &call, &delete)),
        RequestKind::LeaseRevoke => decode(&body).ok().map(|revoke| of_revoke(net, &call, &revoke)),
        _ => None,
    };
    let need = need.unwrap_or(Need::Nothing);
    reserve(net, call, need, move |net, call| net.propose(call, user, kind, body));
}

/// The memory needed to revoke or expire a lease. The bytes of its keys do not count, since the lease's own copies are
/// freed.
fn end_of_lease(net: &NetThreadState, lease: i64) -> Need {
    let keys = net.member.lessor.key_count(lease) as u64;
    Form::Whole.need(&Estimate { keys, deleted: keys, ..Estimate::default() })
}

/// The memory that a revocation needs; none if the caller lacks permission.
fn of_revoke(net: &NetThreadState, call: &Call, request: &LeaseRevokeRequest) -> Need {
    let check =
        |view: &View, who: Who<'_>| view.check_lease_writes(who, &net.member.lessor, request.id);
    let frontend = net.frontend();
    match end_of_lease(net, request.id) {
        need if need != Need::Nothing && frontend.require(&call.claim, check).is_ok() => need,
        _ => Need::Nothing,
    }
}

/// Whether deleting a lease's keys would need more than the free memory. An expiry cannot be refused, so such a lease
/// must not grow.
fn is_full(net: &NetThreadState, lease: i64) -> bool {
    lease != 0
        && matches!(end_of_lease(net, lease), Need::Bytes(bytes) if bytes > net.shared.memory.free())
}

/// Whether a put is permitted and attaches a key to a lease that is too large to revoke with the
/// free memory.
fn put_overfills(net: &NetThreadState, call: &Call, put: &PutRequest) -> bool {
    let check = |view: &View, who: Who<'_>| view.check_put(who, &net.member.lessor, put);
    is_full(net, put.lease) && net.frontend().require(&call.claim, check).is_ok()
}

/// Whether a transaction is permitted and may attach a key to a lease that is too large to revoke
/// with the free memory.
fn txn_overfills(net: &NetThreadState, call: &Call, request: &TxnRequest) -> bool {
    fn attaches(net: &NetThreadState, request: &TxnRequest) -> bool {
        request.success.iter().chain(&request.failure).any(|op| match &op.request {
            Some(Request::RequestPut(put)) => is_full(net, put.lease),
            Some(Request::RequestTxn(txn)) => attaches(net, txn),
            _ => false,
        })
    }
    attaches(net, request) && net.frontend().check_txn(&call.claim, request).is_ok()
}

/// The memory that a delete needs; none if the caller lacks permission, since apply will refuse it.
fn of_delete(net: &NetThreadState, call: &Call, request: &DeleteRangeRequest) -> Need {
    let check = |view: &View, who: Who<'_>| view.check_delete(who, request);
    if request.range_end.is_empty() || net.frontend().require(&call.claim, check).is_err() {
        return Need::Nothing;
    }
    let form = Form::of(call, Form::Whole);
    let is_enough = |rough: &Estimate| form.is_enough(&net.shared.memory, rough);
    form.need(&Estimate::of_delete(&net.member.store, request, is_enough))
}

/// Proposes a transaction that reads several keys, when its client's limits and the memory allow it.
#[inline(never)]
pub fn propose_txn(
    net: &NetThreadState,
    call: Call,
    user: Option<AuthInfo>,
    request: &TxnRequest,
    body: Bytes,
) {
    if write_needs_estimate(net, RequestKind::Txn) && txn_overfills(net, &call, request) {
        return net.end(call, Err(net.shared.memory.refuse()));
    }
    let is_limited = net.shared.memory.limit() > 0 || net.shared.usage.budgets.are_set();
    let (need, is_large) =
        if is_limited { of_txn(net, &call, request) } else { (Need::Nothing, false) };
    if is_large && let Err(full) = net.hold_permits(&call) {
        return net.end(call, Err(full));
    }
    reserve(net, call, need, |net, call| net.propose(call, user, RequestKind::Txn, body));
}

/// Continues a call once its memory is reserved, or refuses it.
pub fn reserve(
    net: &NetThreadState,
    mut call: Call,
    need: Need,
    resume: impl FnOnce(&NetThreadState, Call) + 'static,
) {
    if need == Need::Nothing || net.shared.memory.limit() == 0 {
        return resume(net, call);
    }
    if let Some(reservation) = net.shared.memory.try_reserve(need) {
        call.reservation = Some(Rc::new(reservation));
        return resume(net, call);
    }
    let Some(net) = net.upgrade() else { return };
    tokio::task::spawn_local(async move {
        match net.shared.memory.reserve(need).await {
            // A request whose client has already seen it fail must not run later.
            Ok(_) if call.reply.lost().is_some() => net.abandon(call),
            Ok(_) if call.is_hung_up_write() => net.end(call, Err(Error::TooManyRequests.into())),
            Ok(reservation) => {
                call.reservation = Some(Rc::new(reservation));
                resume(&net, call);
            }
            Err(full) => net.end(call, Err(full)),
        }
        net.flush();
    });
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use etch_api::internal::encode_entry;
    use etch_api::pb::etcdserverpb::RequestOp;
    use etch_disk::backend::{Bolt, Options};
    use etch_disk::fs::MemDisk;
    use etch_state::{State, StateConfig};
    use prost::Message as _;

    use super::*;

    #[test]
    fn the_branches_of_a_transaction_are_searched_only_if_memory_is_short() {
        let file = Bolt::open(Arc::new(MemDisk::new()), Path::new("/db"), Options::default());
        let mut state = State::open(file.unwrap(), &StateConfig::default()).unwrap();
        let value = vec![0; 2 << 20].into();
        let put = PutRequest { key: "a".into(), value, ..PutRequest::default() };
        let entry = encode_entry(1, RequestKind::Put, &put.encode_to_vec());
        state.apply([(1, 1, &entry)].into_iter(), &mut Vec::new());
        // Only a search finds that this filter leaves no key.
        let range = RangeRequest { key: "a".into(), max_mod_revision: 1, ..Default::default() };
        let failure = vec![RequestOp { request: Some(Request::RequestRange(range)) }];
        let request = TxnRequest { failure, ..TxnRequest::default() };
        let searches = |memory: &Memory, must_be_tight| {
            estimate_txn(state.store(), memory, Form::Whole, must_be_tight, &request).response == 0
        };
        let memory = Memory::new(1 << 40);
        assert!(!searches(&memory, false));
        assert!(searches(&memory, true));
        let _others = memory.try_reserve(memory.free() - (1 << 20)).unwrap();
        assert!(searches(&memory, false));
    }
}
