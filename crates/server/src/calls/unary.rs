//! The running unary calls of a network thread. Each is a [`Call`] from its request to
//! [`NetThreadState::end`], which handles the result of every call.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::LeaseGrantResponse;
use etch_api::{Code, Error, Method, Status};
use etch_member::inbox::{CallEnded, Caller, Command, HangUp, Outcome};
use etch_member::metrics::Op;
use etch_os::logging::Level;
use etch_raft_node::requests::{Claim, Read, Subject};
use etch_rpc::{Asked, CallInfo, Payload, Responder};
use etch_state::Reply;
use etch_state::auth::AuthInfo;
use prost::Message as _;

use super::backlog::lanes::Place;
use super::backlog::window::Sent;
use super::lazy::LazyAnswer;
use super::{NetThreadState, claim, failures, reads, slow};
use crate::memory::Reservation;
use crate::traces::CallTrace;
use crate::usage::budgets::{Permit, PermitKind};
use crate::usage::traffic::is_large;
use crate::usage::{CallUsage, ClientIdentity, EndedRequest, RequestInfo};

/// Only calls that took at least this long are checked for cancellation, because the check takes a
/// lock.
const CANCEL_CHECK_AFTER_MS: u64 = 100;
/// A body of up to this size is copied behind its response header. A larger body is sent from its own buffer.
const COPY_BYTES_MAX: usize = 64 << 10;

/// A unary call that is not answered yet.
pub struct Call {
    /// The gRPC method.
    pub method: Method,
    /// When the request arrived, by the member's clock.
    pub began_ms: u64,
    /// The caller's identity.
    pub claim: Claim,
    /// Usage data, if the call is sampled or the access log or budgets are enabled.
    pub usage: Option<Box<CallUsage>>,
    /// The number of requests that this call represents in the traffic counts; 0 if it is not
    /// sampled.
    pub sample_weight: u32,
    /// The operation that the metrics count the call as, and whether it succeeded. `None` until the
    /// call has passed its checks.
    pub counts_as: Option<(Op, bool)>,
    /// Memory reserved for a potentially large response.
    pub reservation: Option<Rc<Reservation>>,
    /// The place of a large read that has started.
    pub place: Option<Rc<Place>>,
    /// The spans of the call, if it is traced.
    pub trace: Option<Box<CallTrace>>,
    /// Whether the client's timeout is so short that a failure says nothing about the member.
    pub has_short_timeout: bool,
    /// Whether the client is behind a proxy, and may hang up without this member noticing.
    pub may_hang_up: bool,
    /// Sends the response. It also keeps the original request.
    pub reply: Responder,
}

impl Call {
    /// Returns a flag that is set when the call ends.
    pub fn watch_end(&mut self) -> Arc<CallEnded> {
        let times = self.trace.as_mut().map(|trace| trace.proposal_times());
        let ended = Arc::new(CallEnded::new(times, self.hang_up()));
        let waker = Waker::from(Arc::clone(&ended));
        // Opt out of cooperative scheduling: tokio would use the waker to make a busy task yield,
        // which would mark the call as ended.
        let cancelled = tokio::task::unconstrained(self.reply.cancelled());
        if pin!(cancelled).poll(&mut Context::from_waker(&waker)).is_ready() {
            waker.wake();
        }
        ended
    }

    /// Only a JSON call continues after the end of its client's input.
    fn hang_up(&self) -> Option<HangUp> {
        let began_ms = self.began_ms;
        if self.may_hang_up {
            return Some(HangUp { began_ms, has_happened: Box::new(|| true) });
        }
        let stop = self.reply.asked().filter(|_| self.reply.is_local())?.peer.stop.clone();
        Some(HangUp { began_ms, has_happened: Box::new(move || stop.has_hung_up()) })
    }

    /// Whether the call may write, and its client has hung up. Such a call must not continue after it
    /// has waited for a limit.
    pub fn is_hung_up_write(&self) -> bool {
        !self.method.is_repeatable()
            && self.reply.asked().is_some_and(|asked| asked.peer.stop.has_hung_up())
    }

    /// Records for the access log the revision at which the call has changed keys, if it has changed any.
    pub fn set_changed_at(&mut self, revision: Option<i64>) {
        if let Some(usage) = &mut self.usage {
            usage.changed_at = revision;
        }
    }

    /// The reservation of a JSON call, which must outlive the call while the response is converted.
    pub fn json_reservation(&self) -> Option<Rc<Reservation>> {
        self.reservation.clone().filter(|_| self.reply.is_local())
    }
}

/// A waiter for a result from the node.
#[expect(clippy::large_enum_variant, reason = "a box would cost each write an allocation")]
pub enum Waiter {
    /// A call that waits for the result of its proposal. A large one is in the thread's window for writes.
    Call(Call, Option<Sent>),
    /// A batch of linearizable reads, and when their read index was requested.
    Reads(Instant, Vec<(Call, CallInfo, Read)>),
}

/// The response to a call.
pub enum CallResponse {
    /// A body that still needs its response header.
    Reply(Reply),
    /// The whole message.
    Whole(Bytes),
    /// A whole range response, and the number of matching keys.
    Range(Payload, i64),
    /// A range response that is read while it is sent, and so can still fail, and the number of
    /// matching keys.
    LargeRange(LazyAnswer, i64),
}

impl From<Reply> for CallResponse {
    fn from(reply: Reply) -> Self {
        CallResponse::Reply(reply)
    }
}

impl From<Bytes> for CallResponse {
    fn from(message: Bytes) -> Self {
        CallResponse::Whole(message)
    }
}

impl NetThreadState {
    /// Proposes a call's request. The result ends the call.
    pub fn propose(&self, mut call: Call, user: Option<AuthInfo>, kind: RequestKind, body: Bytes) {
        call.counts_as = Op::of(kind).map(|op| (op, true));
        let caller = self.wait_for_entry(call, &body);
        self.command(match user {
            None => Command::Propose(kind, body, caller),
            Some(user) => Command::ProposeAs(user, kind, body, caller),
        });
    }

    /// Proposes a physical compaction, whose caller waits until the history is removed.
    pub fn propose_physical(&self, mut call: Call, body: Bytes) {
        call.counts_as = Some((Op::Compaction, true));
        let caller = self.wait_for_entry(call, &body);
        self.command(Command::ProposePhysical(body, caller));
    }

    /// Queues a linearizable read, to be answered once its read index is confirmed.
    pub fn confirm(&self, call: Call, info: CallInfo, read: Read) {
        self.reads.borrow_mut().push((call, info, read));
    }

    /// Requests one read index for all queued reads.
    pub(super) fn request_read_index(&self) {
        let reads = self.reads.take();
        if !reads.is_empty() {
            let caller = self.wait(Waiter::Reads(Instant::now(), reads), None);
            self.command(Command::Read(caller));
        }
    }

    /// Parks a call until its entry is applied. The node can see whether the call has ended.
    fn wait_for_entry(&self, mut call: Call, body: &Bytes) -> Caller {
        if let Some(trace) = &mut call.trace {
            trace.proposed(call.method, body);
        }

        let ended = call.watch_end();
        self.wait(Waiter::Call(call, self.backlog.write_began(body.len())), Some(ended))
    }

    /// Parks a waiter in a slot until its result arrives.
    fn wait(&self, waiting: Waiter, ended: Option<Arc<CallEnded>>) -> Caller {
        let slot = self.waiting.borrow_mut().insert(waiting);
        Caller::Net { thread: self.number, slot, ended }
    }

    /// Delivers the node's results to their waiters.
    pub fn deliver(&self, outcomes: &mut Vec<(usize, Outcome)>) {
        for (slot, outcome) in outcomes.drain(..) {
            let Some(waiting) = self.waiting.borrow_mut().try_remove(slot) else { continue };
            match waiting {
                Waiter::Call(mut call, sent) => {
                    if let Some(sent) = sent {
                        self.backlog.write_ended(sent, outcome.is_ok());
                    }
                    if let Err(error) = outcome {
                        call.counts_as = call.counts_as.and_then(|(op, _)| op.ended(Some(error)));
                    }
                    match outcome {
                        Err(Error::Canceled) => self.abandon(call),
                        outcome => {
                            self.end(call, outcome.map(CallResponse::Reply).map_err(Status::from))
                        }
                    }
                }
                Waiter::Reads(asked, reads) => {
                    let confirmed = outcome.map(drop);
                    for (mut call, info, read) in reads {
                        claim::update(self, &info, &mut call.claim);
                        reads::answer_confirmed(self, call, &info, &read, asked, confirmed);
                    }
                }
            }
        }
    }

    /// Ends a call: counts it, logs it if it was slow, and sends the answer.
    pub fn end(&self, mut call: Call, answer: Result<CallResponse, Status>) {
        let now = Instant::now();
        let mut counted = None;
        let mut body = Bytes::new();
        let (payload, matches) = match answer {
            Ok(CallResponse::Reply(reply)) => {
                call.set_changed_at(reply.has_changed_keys.then_some(reply.revision));
                let payload = self.encode(call.method, &reply);
                body = reply.body;
                (payload, None)
            }
            Ok(CallResponse::Whole(message)) => (message.into(), None),
            Ok(CallResponse::Range(payload, matches)) => (payload, Some(matches)),
            Ok(CallResponse::LargeRange(answer, matches)) => {
                counted = Some(self.count_when_sent(&mut call, &answer, now));
                (Payload::lazy(Box::new(answer)), Some(matches))
            }
            Err(status) => {
                let status = self.settle(status);
                let took_ms = self.count(&mut call, &status, now);
                self.log_if_slow(&call, took_ms, || slow::ResponseSummary::None);
                self.usage(&mut call, Err(&status), None, now);
                return call.reply.err(status);
            }
        };
        let took_ms = counted.unwrap_or_else(|| self.count(&mut call, &Status::OK, now));
        self.log_if_slow(&call, took_ms, || match matches {
            Some(matches) => slow::ResponseSummary::Range(matches, payload.message_len()),
            None => slow::ResponseSummary::Message(&body, payload.message_len()),
        });
        self.usage(&mut call, Ok(payload.message_len()), matches, now);
        let reservation = call.json_reservation().filter(|_| matches.is_none());
        let permits = call.usage.map(|usage| usage.permits.take()).unwrap_or_default();
        if permits.is_empty() && reservation.is_none() {
            return call.reply.ok(payload);
        }
        match LazyAnswer::whole(self, payload, permits, reservation) {
            Ok(answer) => call.reply.ok(Payload::lazy(Box::new(answer))),
            Err(status) => call.reply.err(status),
        }
    }

    /// Ends a call that was canceled or has exceeded its deadline.
    pub fn abandon(&self, call: Call) {
        self.refuse(call, Status::new(Code::DeadlineExceeded, "context deadline exceeded"));
    }

    /// Ends a call that has not run with `status`, or with the error that its client has already seen. The call is
    /// not logged as slow: during an overload, that would cost more than the calls that are served.
    pub fn refuse(&self, mut call: Call, status: Status) {
        let now = Instant::now();
        let status = call.reply.lost().unwrap_or(status);
        self.count(&mut call, &status, now);
        self.usage(&mut call, Err(&status), None, now);
        call.reply.err(status);
    }

    /// Takes the permits for a large response.
    pub fn large_range_permits(&self, call: &Call) -> Result<Vec<Permit>, Status> {
        let (Some(usage), Some(asked)) = (&call.usage, call.reply.asked()) else {
            return Ok(Vec::new());
        };
        let request = request_info(call, usage, asked);
        self.shared.usage.budgets.permits(&self.budgets, PermitKind::LargeRanges, &request)
    }

    /// Takes the permits for a large response, and keeps them with the call until the response is
    /// sent.
    pub fn hold_permits(&self, call: &Call) -> Result<(), Status> {
        let permits = self.large_range_permits(call)?;
        if let Some(usage) = &call.usage {
            usage.permits.replace(permits);
        }
        Ok(())
    }

    /// Reports an ended call to its trace, the access log, the budgets and the traffic counts.
    /// `answer` has the response's length.
    #[inline]
    fn usage(
        &self,
        call: &mut Call,
        answer: Result<usize, &Status>,
        matches: Option<i64>,
        now: Instant,
    ) {
        // Report the result that the client sees: it may have disconnected, or its deadline may have passed.
        let is_kept = call.usage.is_some() || answer.is_ok_and(|len| is_large(len, matches));
        let lost = if is_kept || call.trace.is_some() { call.reply.lost() } else { None };
        let answer = lost.as_ref().map_or(answer, Err);
        if let Some(trace) = call.trace.take() {
            trace.end(answer.err().unwrap_or(&Status::OK));
        }
        match (&call.usage, call.reply.asked()) {
            (Some(usage), Some(asked)) => {
                self.report(call, &usage.subject, asked, answer, matches, now);
            }
            (None, Some(asked)) if answer.is_ok_and(|len| is_large(len, matches)) => {
                self.count_large(call, asked, answer, matches, now);
            }
            _ => {}
        }
    }

    #[inline(never)]
    fn report(
        &self,
        call: &Call,
        subject: &Subject,
        asked: &Asked,
        answer: Result<usize, &Status>,
        matches: Option<i64>,
        now: Instant,
    ) {
        let sent = answer.unwrap_or(0);
        let ended = EndedRequest {
            method: call.method,
            is_whole: true,
            who: ClientIdentity::new(&call.claim, &asked.peer),
            subject,
            received: asked.message.len(),
            sent,
            matches,
            changed_at: call.usage.as_ref().and_then(|usage| usage.changed_at),
            took: now.saturating_duration_since(asked.began),
            at: now,
            code: answer.map_or_else(|status| status.code, |_| Code::Ok),
            error: answer.map_or_else(|status| &*status.message, |_| ""),
        };
        let tracker = &self.shared.usage;
        // The wait for a rate limit costs the member nothing.
        let delayed = call.usage.as_ref().map_or(Duration::ZERO, |usage| usage.delayed);
        let counted = EndedRequest { took: ended.took.saturating_sub(delayed), ..ended };
        tracker.traffic.count(
            &counted,
            if answer.is_ok() && is_large(sent, matches) { 1 } else { call.sample_weight },
        );
        tracker.report(&self.budgets, &ended);
    }

    /// Counts a large request that was not sampled, with weight 1.
    #[inline(never)]
    fn count_large(
        &self,
        call: &Call,
        asked: &Asked,
        answer: Result<usize, &Status>,
        matches: Option<i64>,
        now: Instant,
    ) {
        if !self.shared.usage.traffic.is_on() {
            return;
        }
        let subject = Subject::of(call.method, &asked.message);
        self.report(call, &subject, asked, answer, matches, now);
    }

    /// Encodes the header, then the body.
    fn encode(&self, method: Method, reply: &Reply) -> Payload {
        if reply.body.len() > COPY_BYTES_MAX {
            let mut header = BytesMut::new();
            self.shared.header.encode(reply.revision, self.member.view.term(), &mut header, 1);
            return Payload::pieces(vec![header.freeze(), reply.body.clone()]);
        }
        let mut buffer = self.buffer.borrow_mut();
        self.shared.encode(reply, buffer.begin());
        let payload = buffer.end();
        if method == Method::LeaseGrant
            && let Ok(granted) = LeaseGrantResponse::decode(reply.body.clone())
        {
            let ttl = u64::try_from(granted.ttl).unwrap_or(0);
            self.member.metrics.lease.ttl.record(ttl);
        }
        payload
    }

    /// Counts an ended call in the metrics, and returns its duration in milliseconds. As in etcd, a request whose
    /// client has given up counts as failed, even if it was executed afterwards.
    fn count(&self, call: &mut Call, status: &Status, now: Instant) -> u64 {
        let code = status.code;
        let metrics = &self.member.metrics;
        let clock = &self.member.clock;
        let took_ms = clock.ms_at(now).saturating_sub(call.began_ms);
        // A compaction may go on for long after its entry was applied.
        let may_fail = matches!(call.counts_as, Some((op, _)) if op != Op::Compaction);
        let may_be_lost = may_fail && code == Code::Ok && took_ms >= CANCEL_CHECK_AFTER_MS;
        let lost = if may_be_lost { call.reply.lost() } else { None };
        let seen = lost.as_ref().unwrap_or(status);
        metrics.handled(call.method, seen.code, took_ms);
        if seen.code != Code::Ok {
            failures::count(metrics, call, seen, Duration::from_millis(took_ms));
        }
        if let Some((op, success)) = call.counts_as {
            let is_abandoned = matches!(code, Code::Canceled | Code::DeadlineExceeded);
            let success = success && !is_abandoned && lost.is_none();
            metrics.ops.requested(op, success, Duration::from_millis(took_ms));
            if lost.is_some() && !matches!(op, Op::Range | Op::ReadonlyTxn) {
                metrics.late_proposals.inc();
            }
        }
        took_ms
    }

    /// Counts a large range in the metrics once the response has been sent, since only then is the
    /// result known. As in etcd, the duration does not include the sending.
    fn count_when_sent(&self, call: &mut Call, answer: &LazyAnswer, now: Instant) -> u64 {
        if let Some(lost) = call.reply.lost() {
            call.counts_as = Some((Op::Range, false));
            return self.count(call, &lost, now);
        }
        let member = Arc::clone(&self.member);
        let method = call.method;
        let took_ms = member.clock.ms_at(now).saturating_sub(call.began_ms);
        answer.on_end(move |code| {
            member.metrics.handled(method, code, took_ms);
            member.metrics.ops.requested(
                Op::Range,
                code == Code::Ok,
                Duration::from_millis(took_ms),
            );
        });
        took_ms
    }

    /// Logs a call if it was slow. At debug level, logs every call.
    fn log_if_slow<'a>(
        &self,
        call: &Call,
        took_ms: u64,
        answer: impl FnOnce() -> slow::ResponseSummary<'a>,
    ) {
        let limit = self.shared.limits.slow_call;
        let logs_all = self.member.log.enabled(Level::Debug);
        if u128::from(took_ms) < limit.as_millis() && !logs_all {
            return;
        }
        let Some(asked) = call.reply.asked() else { return };
        let took = asked.began.elapsed();
        if logs_all || took > limit && self.backlog.may_log_slow_call() {
            slow::request(&self.shared, call.method, asked, took, answer());
        }
    }
}

/// Returns the request details that the budgets are checked against.
pub fn request_info<'a>(call: &'a Call, usage: &'a CallUsage, asked: &'a Asked) -> RequestInfo<'a> {
    RequestInfo {
        method: call.method,
        who: ClientIdentity::new(&call.claim, &asked.peer),
        subject: &usage.subject,
        is_permitted: usage.is_permitted.get(),
        received: asked.message.len(),
        at: asked.began,
    }
}
