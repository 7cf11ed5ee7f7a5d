//! Unary reads: ranges, transactions without writes, the list of leases. They run on the thread of
//! their connection, except for large transactions, cold reads and the list of leases.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use etch_api::pb::etcdserverpb::{RangeRequest, TxnRequest};
use etch_api::{Error, Status};
use etch_member::metrics::Op;
use etch_raft_node::requests::{Claim, Read};
use etch_rpc::{CallInfo, Responder};
use etch_state::mvcc::{RangeReply, Search, Searched};
use etch_state::{Reply, txn};

use super::backlog::lanes;
use super::cold::run_blocking;
use super::lazy::LazyAnswer;
use super::reserve::{self, LARGE_RESPONSE_BYTES};
use super::unary::{Call, CallResponse};
use super::{Encoded, NetThreadState, claim, frontend, internal, slow, text};

/// Responses up to this size are encoded at once; larger ones while they are sent.
const EAGER_BYTES_MAX: usize = 64 << 10;
/// How often a transaction on a blocking thread is checked for a client that has given up.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A range whose index scan is in progress.
pub struct RangeScan {
    call: Call,
    request: RangeRequest,
    times: Times,
    search: Box<Search>,
}

/// The start times of a range.
#[derive(Clone, Copy)]
struct Times {
    /// When the read index was requested, or else `began`. As in etcd, that wait counts towards the slow-read warning.
    asked: Instant,
    began: Instant,
}

/// What logs and metrics record of a range response.
#[derive(Clone, Copy)]
struct Summary {
    /// The number of keys that match the range.
    count: i64,
    /// The number of keys in the response.
    kvs: usize,
    /// The encoded length of the response without its header.
    len: usize,
    revision: i64,
}

impl Summary {
    fn of(found: &RangeReply) -> Self {
        let count = found.count;
        let kvs = found.kvs;
        let revision = found.revision;
        Self { count, kvs, len: found.encoded_len(), revision }
    }
}

/// Answers a read. A large read first waits for its turn. `asked` is when its read index was requested, if it needed
/// one.
#[inline]
pub fn answer(
    net: &NetThreadState,
    call: Call,
    info: &CallInfo,
    read: &Read,
    asked: Option<Instant>,
) {
    let cost = match read {
        Read::Range(request) => lanes::cost(&net.member.store, request),
        Read::Txn(request) => lanes::txn_cost(&net.member.store, request),
        Read::Leases => None,
    };
    match cost {
        None => start(net, call, read, asked),
        Some(cost) => answer_large(net, call, info, read, asked, cost),
    }
}

#[inline(never)]
fn answer_large(
    net: &NetThreadState,
    call: Call,
    info: &CallInfo,
    read: &Read,
    asked: Option<Instant>,
    cost: u64,
) {
    let permitted = match read {
        Read::Range(request) => {
            net.frontend().require(&call.claim, |view, who| view.check_range(who, request))
        }
        Read::Txn(request) => net.frontend().check_txn(&call.claim, request),
        Read::Leases => Ok(()),
    };
    // A denial must not wait, because the wait would reveal the size of the range.
    if permitted.is_err() {
        return start(net, call, read, asked);
    }
    let (kept_info, read) = (info.clone(), read.clone());
    net.start_read(call, info, cost, move |net, mut call| {
        claim::update(net, &kept_info, &mut call.claim);
        start(net, call, &read, asked);
    });
}

/// Starts a read. It is answered at once, except for long ranges, which take several steps.
fn start(net: &NetThreadState, call: Call, read: &Read, asked: Option<Instant>) {
    match read {
        Read::Range(request) if reserve::range_needs_estimate(net, &call, request) => {
            reserve_range(net, call, request, asked);
        }
        Read::Range(request) => range(net, call, request, asked),
        Read::Txn(request) => {
            if txn::reads_several(request)
                && let (need, true) = reserve::of_txn(net, &call, request)
            {
                let request = request.clone();
                return reserve::reserve(net, call, need, |net, call| {
                    read_txn_blocking(net, call, request, false)
                });
            }
            let began = Instant::now();
            let Some(answer) = net.frontend().read_txn(&call.claim, request).transpose() else {
                return read_txn_blocking(net, call, request.clone(), true);
            };
            let answer = txn_answer(net, &call, request, began, answer);
            end_read(net, call, Op::ReadonlyTxn, answer);
        }
        Read::Leases => list_leases(net, call),
    }
}

/// Lists the leases on a blocking thread: that sorts all leases, and may check the permission for all their keys.
#[inline(never)]
fn list_leases(net: &NetThreadState, mut call: Call) {
    let Some(net) = net.upgrade() else { return };
    tokio::task::spawn_local(async move {
        let _turn = net.lease_list.lock().await;
        if call.reply.lost().is_some() {
            return net.abandon(call);
        }
        let shared = Arc::clone(&net.shared);
        let claim = call.claim.clone();
        let listed = run_blocking(move |_| {
            frontend(&shared, &RefCell::default()).leases(&claim, shared.member.clock.now_ms())
        });
        let reply = listed.await.and_then(|reply| reply);
        net.end(call, reply.map(CallResponse::Reply).map_err(Status::from));
    });
}

/// Ends a read, and counts it as `op` in the metrics.
fn end_read(net: &NetThreadState, mut call: Call, op: Op, answer: Result<CallResponse, Status>) {
    call.counts_as = Some((op, answer.is_ok()));
    net.end(call, answer);
}

/// Answers a linearizable read whose read index, requested at `asked`, is confirmed or has failed.
pub fn answer_confirmed(
    net: &NetThreadState,
    call: Call,
    info: &CallInfo,
    read: &Read,
    asked: Instant,
    confirmed: Result<(), Error>,
) {
    let Err(error) = confirmed else { return answer(net, call, info, read, Some(asked)) };
    let status = Status::from(error);
    if let Read::Range(request) = read {
        log_slow_range(net, asked, request, Err(&status));
        return end_read(net, call, Op::Range, Err(status));
    }
    // As in etcd, a transaction is counted only if it runs.
    net.end(call, Err(status));
}

#[inline(never)]
fn reserve_range(net: &NetThreadState, call: Call, request: &RangeRequest, asked: Option<Instant>) {
    let need = reserve::of_range(net, &call, request);
    let request = request.clone();
    reserve::reserve(net, call, need, move |net, call| range(net, call, &request, asked));
}

fn range(net: &NetThreadState, call: Call, request: &RangeRequest, asked: Option<Instant>) {
    let began = Instant::now();
    let times = Times { asked: asked.unwrap_or(began), began };
    let found = match net.frontend().search(&call.claim, request) {
        Ok(Searched::More(search)) => {
            if let Some(place) = &call.place {
                place.hold();
            }
            let request = request.clone();
            return net.searches.add(RangeScan { call, request, times, search });
        }
        Ok(Searched::Found(found)) => Ok(found),
        Err(status) => Err(status),
    };
    answer_range(net, call, request, times, found);
}

/// Runs the next step of a range's scan. Returns the range if more steps remain.
pub fn resume_range(net: &NetThreadState, searching: RangeScan) -> Option<RangeScan> {
    if searching.search.is_cold() {
        tokio::task::spawn_local(resume_cold(net.upgrade()?, searching));
        return None;
    }
    let RangeScan { call, request, times, search } = searching;
    let call = unless_lost(net, call)?;
    let searched = net.frontend().resume(&call.claim, search);
    after_step(net, call, request, times, searched)
}

/// Runs a step of a range scan on a blocking thread, because the step reads from the disk.
async fn resume_cold(
    net: Rc<NetThreadState>,
    RangeScan { call, request, times, search }: RangeScan,
) {
    let cold = net.cold_read().await;
    let Some(call) = unless_lost(&net, call) else { return };
    let store = Arc::clone(&net.member.store);
    let searched = cold.run(move || search.resume(&store)).await.and_then(|searched| {
        net.frontend().check_unchanged(&call.claim)?;
        Ok(searched?)
    });
    if let Some(searching) = after_step(&net, call, request, times, searched) {
        net.searches.add(searching);
    }
}

/// Returns the call of a range request. If its client has given up, ends the call and returns `None`.
fn unless_lost(net: &NetThreadState, mut call: Call) -> Option<Call> {
    if call.reply.lost().is_none() {
        return Some(call);
    }
    call.counts_as = Some((Op::Range, false));
    net.abandon(call);
    None
}

/// Answers a range, or returns it if more steps remain.
fn after_step(
    net: &NetThreadState,
    call: Call,
    request: RangeRequest,
    times: Times,
    searched: Result<Searched, Status>,
) -> Option<RangeScan> {
    let found = match searched {
        Ok(Searched::More(search)) => return Some(RangeScan { call, request, times, search }),
        Ok(Searched::Found(found)) => Ok(found),
        Err(status) => Err(status),
    };
    answer_range(net, call, &request, times, found);
    None
}

fn answer_range(
    net: &NetThreadState,
    call: Call,
    request: &RangeRequest,
    times: Times,
    found: Result<RangeReply, Status>,
) {
    let mut found = match found {
        Ok(found) => found,
        Err(status) => return end_range(net, call, request, times, Err(status)),
    };
    let summary = Summary::of(&found);
    let answer = if summary.len > EAGER_BYTES_MAX {
        lazy_answer(net, &call, found)
    } else {
        match net.encode_range(&mut found) {
            Ok(Encoded::Whole(payload)) => Ok(CallResponse::Range(payload, summary.count)),
            Ok(Encoded::Part(begun)) => {
                return finish_cold(net, call, request.clone(), times, found, begun);
            }
            Err(error) => Err(internal(&error)),
        }
    };
    end_range(net, call, request, times, answer.map(|answer| (answer, summary)));
}

fn lazy_answer(
    net: &NetThreadState,
    call: &Call,
    found: RangeReply,
) -> Result<CallResponse, Status> {
    let is_large = found.encoded_len() as u64 > LARGE_RESPONSE_BYTES;
    let permits = if is_large { net.large_range_permits(call)? } else { Vec::new() };
    let matches = found.count;
    match &call.place {
        // The conversion to JSON runs on a blocking thread.
        Some(place) if call.reply.is_local() => place.hold(),
        Some(place) => {
            place.release();
            place.step();
        }
        None => {}
    }
    let answer = LazyAnswer::new(net, found, permits, call.json_reservation());
    Ok(CallResponse::LargeRange(answer.with_place(call.place.clone()), matches))
}

/// Reads the rest of a small response from the disk.
#[inline(never)]
fn finish_cold(
    net: &NetThreadState,
    call: Call,
    request: RangeRequest,
    times: Times,
    mut found: RangeReply,
    mut message: BytesMut,
) {
    let Some(net) = net.upgrade() else { return };
    tokio::task::spawn_local(async move {
        let cold = net.cold_read().await;
        let Some(call) = unless_lost(&net, call) else { return };
        let summary = Summary::of(&found);
        let read = cold.run(move || found.fill(&mut message, usize::MAX).map(|_| message)).await;
        let message = read.and_then(|read| read.map_err(|error| internal(&error)));
        let answer = message
            .map(|message| (CallResponse::Range(message.freeze().into(), summary.count), summary));
        end_range(&net, call, &request, times, answer);
    });
}

fn end_range(
    net: &NetThreadState,
    call: Call,
    request: &RangeRequest,
    times: Times,
    answer: Result<(CallResponse, Summary), Status>,
) {
    net.member.metrics.ops.ranged(answer.is_ok(), times.began.elapsed());
    log_slow_range(net, times.asked, request, answer.as_ref().map(|(_, summary)| *summary));
    end_read(net, call, Op::Range, answer.map(|(answer, _)| answer));
}

/// Logs a range that exceeded `--warning-apply-duration`.
fn log_slow_range(
    net: &NetThreadState,
    began: Instant,
    request: &RangeRequest,
    answer: Result<Summary, &Status>,
) {
    let took = began.elapsed();
    if took > net.shared.limits.slow_apply {
        let answer = answer.map(|Summary { kvs, len, revision, .. }| {
            let size = slow::with_revision(len, revision);
            format!("range_response_count:{kvs} size:{size}")
        });
        slow::read(net, "read-only range ", took, &text::range(request), answer);
    }
}

/// Runs a large or cold read-only transaction on a blocking thread, so that it delays no other call.
#[inline(never)]
fn read_txn_blocking(net: &NetThreadState, mut call: Call, request: TxnRequest, is_cold: bool) {
    let Some(net) = net.upgrade() else { return };
    if let Some(place) = call.place.as_ref().filter(|_| !is_cold) {
        place.hold();
    }
    let request = Arc::new(request);
    tokio::task::spawn_local(async move {
        let began = Instant::now();
        let answer = tokio::select! {
            answer = read_blocking(&net, &call.claim, &request, is_cold) => answer,
            status = lost(&mut call.reply) => Err(status),
        };
        let answer = txn_answer(&net, &call, &request, began, answer);
        end_read(&net, call, Op::ReadonlyTxn, answer);
    });
}

/// Resolves when a call is canceled or has exceeded its deadline.
pub async fn lost(reply: &mut Responder) -> Status {
    loop {
        tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
        if let Some(status) = reply.lost() {
            return status;
        }
    }
}

async fn read_blocking(
    net: &NetThreadState,
    claim: &Claim,
    request: &Arc<TxnRequest>,
    is_cold: bool,
) -> Result<Reply, Status> {
    let _permit = if is_cold { Some(net.cold_read().await) } else { None };
    net.frontend().check_txn(claim, request)?;
    let store = Arc::clone(&net.member.store);
    let request = Arc::clone(request);
    let read = run_blocking(move |is_canceled| store.read_txn_until(&request, is_canceled)).await;
    net.frontend().check_unchanged(claim)?;
    Ok(read??)
}

fn txn_answer(
    net: &NetThreadState,
    call: &Call,
    request: &TxnRequest,
    began: Instant,
    answer: Result<Reply, Status>,
) -> Result<CallResponse, Status> {
    let took = began.elapsed();
    if took > net.shared.limits.slow_apply {
        let answer = answer.as_ref().map(slow::ranges);
        slow::read(net, "read-only txn ", took, &text::txn(request), answer);
    }
    let answer = answer?;
    if answer.body.len() as u64 > LARGE_RESPONSE_BYTES {
        net.hold_permits(call)?;
    }
    Ok(CallResponse::Reply(answer))
}
