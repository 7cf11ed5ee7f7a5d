//! The gRPC services, one file for each. Here: dispatching a request to its method, and converting
//! the result to a response.

pub mod auth;
pub mod cluster;
pub mod defragment;
pub mod election;
pub mod lease;
pub mod lock;
pub mod lock_queue;
pub mod maintenance;
pub mod range_stream;
pub mod snapshot;
pub mod usage;
pub mod watch;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use etch_api::decode::{decode, decode_txn};
use etch_api::internal::RequestKind;
use etch_api::lists;
use etch_api::pb::etcdserverpb as pb;
use etch_api::{Code, Error, Method, Status};
use etch_config::Mode;
use etch_member::CALL;
use etch_member::cluster::compare::SAME_TXNS_FROM;
use etch_member::serving::Serving;
use etch_raft_node::requests::{Claim, Step};
use etch_rpc::{Asked, CallInfo, MessageStream, Responder, StreamSender};
use etch_state::auth::AuthInfo;
use etch_state::txn;
use futures_util::FutureExt as _;

use self::lock_queue::Caller;
use crate::calls::metadata::Metadata;
use crate::calls::stream::StreamCall;
use crate::calls::unary::{Call, CallResponse};
use crate::calls::{CallKind, NetThreadState, claim, failures, reads, reserve};

/// The refusal of a snapshot before the member has caught up. The snapshot could replace a newer backup.
const NO_SNAPSHOT: &str = "the member has had no quorum since its start, so its data may be outdated: take the snapshot from \
    another member, or stop this member and run `etchutl salvage DATA-DIR FILE`";

/// The checks before every method: the member's serving state must allow the method, a learner serves only local
/// requests, the client's API version must be UTF-8, and a call that requires a leader fails without one.
fn admit(
    net: &NetThreadState,
    method: Method,
    info: &CallInfo,
    message: &Bytes,
) -> Result<(), Status> {
    if method == Method::Snapshot && !net.member.lifecycle.progress().is_published {
        return Err(Status::new(Code::FailedPrecondition, NO_SNAPSHOT));
    }
    match net.member.serving() {
        Serving::Ready | Serving::Leaderless | Serving::Stopping | Serving::Joining => {}
        Serving::Starting if is_local(method, info, message) => {}
        Serving::Removed if method == Method::Status => {}
        Serving::Starting | Serving::Removed => return Err(Status::NOT_PROCESSED),
        Serving::Outvoted | Serving::Damaged if outlasts_damage(net, method) => {}
        Serving::Outvoted | Serving::Damaged => {
            // While the CORRUPT alarm is active, retrying on another member would not help.
            let has_alarm = net.member.alarms().is_up(pb::AlarmType::Corrupt);
            return Err(if has_alarm { Error::Corrupt.into() } else { Status::NOT_PROCESSED });
        }
    }
    match net.frontend().admit(method, message) {
        // Return a retryable error: clients treat an auto-join member as a voter, and the Go client
        // ends a watch permanently on the error for learners.
        Err(Error::NotSupportedForLearner) if net.member.mode == Mode::AutoJoin => {
            return Err(Status::NOT_PROCESSED);
        }
        admitted => admitted?,
    }
    let metadata = Metadata::of(info);
    if std::str::from_utf8(&metadata.version).is_err() {
        return Err(Error::InvalidClientApiVersion.into());
    }
    if metadata.requires_leader && net.member.view.leader() == 0 {
        return Err(Error::NoLeader.into());
    }
    Ok(())
}

/// Whether a damaged or outvoted member still serves `method`. These methods concern this
/// specific member, so no other member could answer them.
fn outlasts_damage(net: &NetThreadState, method: Method) -> bool {
    match method {
        Method::Status | Method::Top | Method::Survey | Method::MoveLeader => true,
        Method::HealthCheck | Method::HealthList | Method::HealthWatch => true,
        // The operator needs these methods to find and remove a member whose keys differ.
        Method::Alarm
        | Method::Hash
        | Method::HashKv
        | Method::MemberList
        | Method::MemberRemove => net.member.serving() != Serving::Damaged,
        Method::Snapshot if net.member.serving() == Serving::Outvoted => false,
        Method::Snapshot | Method::Authenticate => !net.member.view.is_stalled(),
        _ => false,
    }
}

/// Whether a request is answered from this member's own state, however old that is. Watches are not: their clients
/// would stay with a member that gets no events.
#[cold]
fn is_local(method: Method, info: &CallInfo, message: &Bytes) -> bool {
    let is_local = match method {
        Method::Status | Method::Hash | Method::HashKv => true,
        Method::Usage | Method::Top | Method::Survey => true,
        Method::Range => decode::<pb::RangeRequest>(message).is_ok_and(|r| r.serializable),
        Method::Txn => {
            decode_txn(message).is_ok_and(|t| txn::is_read_only(&t) && txn::is_serializable(&t))
        }
        Method::MemberList => {
            decode::<pb::MemberListRequest>(message).is_ok_and(|r| !r.linearizable)
        }
        _ => false,
    };
    is_local && !Metadata::of(info).requires_leader
}

/// The entry point of a unary call: checks it, then answers it or passes it on. It calls `dismiss` if the client should
/// go to another member.
pub fn unary(
    net: &Rc<NetThreadState>,
    method: Method,
    info: CallInfo,
    message: Bytes,
    mut reply: Responder,
    dismiss: impl FnOnce(),
) {
    let began = Instant::now();
    let began_ms = net.member.clock.ms_at(began);
    reply.remember(Asked { began, peer: Rc::clone(info.peer()), message: message.clone() });
    net.member.metrics.started(method);
    net.count_version(&Metadata::of(&info).version, CallKind::Unary);
    let tracker = &net.shared.usage;
    let sample_weight = tracker.traffic.next(began);
    let usage = (sample_weight > 0 || tracker.records_all()).then(Box::default);
    let claim = Claim::anonymous();
    let counts_as = None;
    let reservation = None;
    let trace = net.shared.tracer.as_ref().and_then(|tracer| tracer.begin(method, &info));
    let mut call = Call {
        method,
        began_ms,
        claim,
        usage,
        sample_weight,
        counts_as,
        reservation,
        place: None,
        trace,
        has_short_timeout: failures::is_short(began, info.deadline()),
        may_hang_up: Metadata::of(&info).may_hang_up,
        reply,
    };
    if !net.write_must_wait(&call, &info, message.len()) {
        return check_and_enter(net, call, info, message, dismiss);
    }
    // The usage of a refused call needs its user too.
    if call.usage.is_some() && !claim::has_pending_token(net, &info) {
        call.claim = claim::of(net, &info);
    }
    let kept_info = info.clone();
    net.park_write(call, &info, message.len(), move |net, call| {
        check_and_enter(net, call, kept_info, message, || {});
    });
}

/// Enters a call unless its request has too many items to be decoded.
#[inline(always)]
fn check_and_enter(
    net: &Rc<NetThreadState>,
    call: Call,
    info: CallInfo,
    message: Bytes,
    dismiss: impl FnOnce(),
) {
    match lists::check(call.method, &message, net.shared.limits.max_txn_ops) {
        Ok(None) => enter(net, call, info, message, dismiss),
        Ok(Some(bytes)) => enter_costly(net, call, info, message, bytes),
        Err(status) => net.end(call, Err(status)),
    }
}

/// Enters a call whose request takes `bytes` of memory to decode, once the caller is known to be logged in and the
/// memory is free.
#[cold]
fn enter_costly(
    net: &Rc<NetThreadState>,
    mut call: Call,
    info: CallInfo,
    message: Bytes,
    bytes: u64,
) {
    let net = Rc::clone(net);
    tokio::task::spawn_local(async move {
        if claim::has_pending_token(&net, &info) {
            claim::catch_up(&net).await;
        }
        if let Err(error) = net.frontend().require_user(&claim::of(&net, &info)) {
            return net.end(call, Err(error.into()));
        }
        match net.shared.memory.reserve(bytes).await {
            Err(status) => net.end(call, Err(status)),
            Ok(_) if call.reply.lost().is_some() => net.abandon(call),
            Ok(_reservation) => enter(&net, call, info, message, || {}),
        }
        net.flush();
    });
}

/// Admits a call whose request may be decoded, and begins the call when its token can be checked.
#[inline(always)]
fn enter(
    net: &Rc<NetThreadState>,
    mut call: Call,
    info: CallInfo,
    message: Bytes,
    dismiss: impl FnOnce(),
) {
    if let Some(trace) = &mut call.trace {
        trace.begin_unary(call.method, &message);
    }
    if let Err(status) = admit(net, call.method, &info, &message) {
        if status == Status::NOT_PROCESSED {
            dismiss();
        }
        return net.end(call, Err(status));
    }
    if !claim::has_pending_token(net, &info) {
        return begin(net, call, info, message);
    }
    let net = Rc::clone(net);
    tokio::task::spawn_local(async move {
        claim::catch_up(&net).await;
        begin(&net, call, info, message);
        net.flush();
    });
}

/// Runs the first step of a call.
fn begin(net: &Rc<NetThreadState>, mut call: Call, info: CallInfo, message: Bytes) {
    if claim::is_needed(call.method) {
        call.claim = claim::of(net, &info);
    }
    let subject = call.usage.as_deref_mut().map(|usage| &mut usage.subject);
    let step = net.frontend().begin(call.method, &call.claim, message, subject);
    if let Ok(step) = &step {
        match net.admit(&call, &info, step) {
            Ok(None) => {}
            Ok(Some(delay)) => return net.delay(call, info, delay, begin),
            Err(status) => return net.end(call, Err(status)),
        }
    }
    take_step(net, call, info, step);
}

/// Runs a step of an admitted call.
#[inline(always)]
fn take_step(net: &Rc<NetThreadState>, call: Call, info: CallInfo, step: Result<Step, Status>) {
    match step {
        // By reference: copying the request would measurably slow a read.
        Ok(Step::Read(ref read)) => reads::answer(net, call, &info, read, None),
        Ok(Step::Confirm(read)) => net.confirm(call, info, read),
        Ok(Step::Propose(user, RequestKind::Txn, body) | Step::ProposeReads(user, _, body))
            if check_beside_old_etcd(net, &call.claim, &body).is_err() =>
        {
            deny_or_propose(net, call, user, body);
        }
        Ok(Step::Propose(user, kind, body)) if reserve::write_needs_estimate(net, kind) => {
            reserve::propose(net, call, user, kind, body);
        }
        Ok(Step::Propose(user, kind, body)) => net.propose(call, user, kind, body),
        Ok(Step::ProposeReads(user, request, body)) => {
            reserve::propose_txn(net, call, user, &request, body);
        }
        Ok(Step::ProposePhysical(body)) => net.propose_physical(call, body),
        Ok(step @ Step::CheckInputs(..)) => check_and_propose(net, call, info, step),
        Ok(Step::NoSpace) => end_with(net, call, async |net, _| {
            net.member.raise_no_space().await;
            Err(Error::NoSpace.into())
        }),
        Ok(Step::TimeToLive(request)) => {
            match lease::time_to_live_local(net, &call.claim, &request) {
                Some(answer) => net.end(call, answer),
                None => end_with(net, call, async move |net, call| {
                    lease::time_to_live(net, &call.claim, &request).await
                }),
            }
        }
        Ok(Step::Serve(_)) if call.method == Method::Status => {
            net.end(call, Ok(maintenance::member_status(net).into()));
        }
        Ok(Step::Serve(message)) => serve_in_task(net, call, info, message),
        Err(status) => net.end(call, Err(status)),
    }
}

/// Proposes a write once its inputs are checked, unless its client has given up by then.
#[cold]
fn check_and_propose(net: &Rc<NetThreadState>, mut call: Call, info: CallInfo, step: Step) {
    let net = Rc::clone(net);
    tokio::task::spawn_local(async move {
        let step = tokio::select! {
            step = net.check_inputs(step) => step,
            status = reads::lost(&mut call.reply) => Err(status),
        };
        if call.reply.lost().is_some() {
            return net.abandon(call);
        }
        take_step(&net, call, info, step);
        net.flush();
    });
}

/// Fails if this member would deny a transaction that other members may carry out. Some releases of
/// etcd 3.5 and 3.6 check fewer permissions, so such a transaction must not enter the log.
fn check_beside_old_etcd(net: &NetThreadState, claim: &Claim, body: &Bytes) -> Result<(), Error> {
    let member = &net.member;
    if !member.auth.is_enabled() || member.members().version() >= Some(SAME_TXNS_FROM) {
        return Ok(());
    }
    let Ok(txn) = decode_txn(body) else { return Ok(()) };
    net.frontend().require(claim, |view, who| view.check_txn(who, &member.lessor, &txn))
}

/// Like [`check_beside_old_etcd`], but catches up before it fails, since the permission may be new.
async fn confirm_beside_old_etcd(
    net: &NetThreadState,
    claim: &Claim,
    body: &Bytes,
) -> Result<(), Error> {
    if check_beside_old_etcd(net, claim, body).is_ok() {
        return Ok(());
    }
    net.member.linearize().await?;
    check_beside_old_etcd(net, claim, body)
}

/// Proposes a transaction if [`confirm_beside_old_etcd`] allows it.
#[cold]
fn deny_or_propose(net: &Rc<NetThreadState>, call: Call, user: Option<AuthInfo>, body: Bytes) {
    let net = Rc::clone(net);
    tokio::task::spawn_local(async move {
        if let Err(error) = confirm_beside_old_etcd(&net, &call.claim, &body).await {
            return net.end(call, Err(error.into()));
        }
        net.propose(call, user, RequestKind::Txn, body);
        net.flush();
    });
}

/// Ends a call with the result of an async function, run as a task.
#[inline(never)]
fn end_with<F>(net: &Rc<NetThreadState>, call: Call, answer: F)
where
    F: AsyncFnOnce(&Rc<NetThreadState>, &Call) -> Result<CallResponse, Status> + 'static,
{
    let net = Rc::clone(net);
    tokio::task::spawn_local(async move {
        let answer = answer(&net, &call).await;
        net.end(call, answer);
    });
}

/// Serves a method that is not on a hot path in a task of its own, so that the method can wait.
#[inline(never)]
fn serve_in_task(net: &Rc<NetThreadState>, mut call: Call, info: CallInfo, message: Bytes) {
    let net = Rc::clone(net);
    tokio::task::spawn_local(async move {
        let ended = call.watch_end();
        let changed_at = Rc::default();
        let answer = tokio::select! {
            biased;
            answer = CALL.scope(Arc::clone(&ended), answer(&net, call.method, &call.claim, &info, message, &changed_at)) => Some(answer),
            () = cancellation(call.method, &info, &mut call.reply) => None,
            () = net.refusing(), if matches!(call.method, Method::Lock | Method::Campaign) => Some(Err(Error::Stopped.into())),
        };
        // The task of a lock outlives the call. A JSON call wakes only `cancellation`, which has polled it last.
        ended.set();
        call.set_changed_at(changed_at.get());
        match answer {
            Some(answer) => net.end(call, answer),
            None => net.abandon(call),
        }
    });
}

/// Resolves when the client cancels a call that can block (Lock, Campaign, Authenticate) or scan all keys (Usage,
/// HashKV). Other calls always run to completion.
async fn cancellation(method: Method, info: &CallInfo, reply: &mut Responder) {
    if !matches!(
        method,
        Method::Lock | Method::Campaign | Method::Authenticate | Method::Usage | Method::HashKv
    ) {
        return std::future::pending().await;
    }
    match info.deadline() {
        None => reply.cancelled().await,
        // The connection answers a call that exceeds its deadline.
        Some(at) => drop(tokio::time::timeout_at(at.into(), reply.cancelled()).await),
    }
}

/// Serves a method that can wait. The methods of locks and elections record their changes in `changed_at`.
async fn answer(
    net: &Rc<NetThreadState>,
    method: Method,
    claim: &Claim,
    info: &CallInfo,
    message: Bytes,
    changed_at: &Rc<Cell<Option<i64>>>,
) -> Result<CallResponse, Status> {
    let message = &message;
    let caller = || Caller::new(net, claim, info, Rc::clone(changed_at));
    Ok(match method {
        Method::Alarm => maintenance::alarm(net, claim, message).await?.into(),
        Method::Hash => maintenance::hash(net).await?.into(),
        Method::HashKv => maintenance::hash_kv(net, message).await?.into(),
        Method::Downgrade => maintenance::downgrade(net, message).await?.into(),
        Method::Defragment => defragment::defragment(net, info).await?.into(),
        Method::MoveLeader => maintenance::move_leader(net, message).await?.into(),
        Method::MemberList => cluster::list(net, claim, info, message).await?.into(),
        Method::MemberAdd => cluster::add(net, claim, info, message).await?.into(),
        Method::MemberRemove => {
            let _running = net.shared.removal_calls.read().await;
            cluster::remove(net, claim, info, message).await?.into()
        }
        Method::MemberUpdate => cluster::update(net, claim, info, message).await?.into(),
        Method::MemberPromote => cluster::promote(net, claim, info, message).await?.into(),
        Method::Authenticate => auth::authenticate(net, info, message).await?.into(),
        Method::AuthEnable
        | Method::AuthDisable
        | Method::AuthStatus
        | Method::UserAdd
        | Method::UserGet
        | Method::UserList
        | Method::UserDelete
        | Method::UserChangePassword
        | Method::UserGrantRole
        | Method::UserRevokeRole
        | Method::RoleAdd
        | Method::RoleGet
        | Method::RoleList
        | Method::RoleDelete
        | Method::RoleGrantPermission
        | Method::RoleRevokePermission => {
            auth::call(net, method, claim, info, message).await?.into()
        }
        Method::Lock => lock::lock(caller(), message).await?.into(),
        Method::Unlock => lock::unlock(caller(), message).await?.into(),
        Method::Campaign => election::campaign(caller(), message).await?.into(),
        Method::Proclaim => election::proclaim(caller(), message).await?.into(),
        Method::Leader => election::leader(caller(), message).await?.into(),
        Method::Resign => election::resign(caller(), message).await?.into(),
        Method::HealthCheck => {
            net.shared.health.check(net.member.serving(), &decode(message)?)?.into()
        }
        Method::HealthList => net.shared.health.list(net.member.serving()).into(),
        Method::Usage => usage::usage(net, claim, message).await?.into(),
        Method::Top => usage::top(net).into(),
        Method::Survey => cluster::survey(net).await?.into(),
        other => unreachable!("{other:?} is answered elsewhere"),
    })
}

/// Serves a streaming call, and returns its final status.
pub async fn stream(
    net: Rc<NetThreadState>,
    method: Method,
    info: CallInfo,
    messages: MessageStream,
    sender: StreamSender,
) -> Status {
    let call = StreamCall::new(&net, method, info);
    net.count_version(&Metadata::of(&call.info).version, CallKind::Stream);
    call.info.peer().stop.note_user_agent(call.info.metadata_str("user-agent"));
    if Metadata::of(&call.info).by_proxy {
        // The streams of the proxy get their own turns.
        call.info.peer().stop.skip_drain();
    }
    if Metadata::of(&call.info).requires_leader {
        net.next_leader().await;
    }
    let status = match admit(&net, method, &call.info, &Bytes::new()) {
        Err(status) => status,
        Ok(()) => {
            tokio::select! {
                status = serve(&net, method, &call, messages, sender) => status,
                () = net.leader_lost(), if Metadata::of(&call.info).requires_leader => Error::NoLeader.into(),
                () = net.refusing(), if !outlasts_damage(&net, method) => Status::NOT_PROCESSED,
            }
        }
    };
    call.end(net.settle(status))
}

async fn serve(
    net: &Rc<NetThreadState>,
    method: Method,
    call: &StreamCall,
    messages: MessageStream,
    sender: StreamSender,
) -> Status {
    let net = Rc::clone(net);
    if claim::has_pending_token(&net, &call.info) {
        claim::catch_up(&net).await;
    }
    // Boxed, so that a stream takes only the memory of its own method.
    let serving = match method {
        Method::Watch => watch::watch(net, call, messages, sender).boxed_local(),
        Method::LeaseKeepAlive => lease::keep_alive(net, call, messages, sender).boxed_local(),
        Method::RangeStream => {
            range_stream::range_stream(net, call, messages, sender).boxed_local()
        }
        Method::Snapshot => snapshot::snapshot(net, call, messages, sender).boxed_local(),
        Method::Observe => election::observe(net, call, messages, sender).boxed_local(),
        Method::HealthWatch => net.shared.health.watch(&net.member, messages, sender).boxed_local(),
        other => unreachable!("{other:?} is not a stream"),
    };
    serving.await
}
