//! The running unary calls of a network thread. Each is a [`Call`] from its request to [`Net::end`], which handles the
//! result of every call. Not here: what methods do (`services`), streams.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::LeaseGrantResponse;
use etch_api::{Code, Error, Method, Status};
use etch_host::logging::Level;
use etch_member::inbox::{CallEnded, Caller, Command, Outcome};
use etch_member::metrics::Op;
use etch_node::requests::{Claim, Read, Subject};
use etch_rpc::{Asked, CallInfo, Payload, Responder};
use etch_state::Reply;
use etch_state::auth::AuthInfo;
use prost::Message as _;

use super::lazy::LazyAnswer;
use super::{Net, claim, reads, slow};
use crate::account::budgets::{Counted, Place};
use crate::account::traffic::LARGE;
use crate::account::{Asking, Ended, Noted, Who};
use crate::memory::Promise;

/// A client that has waited for so long may have given up: to look costs a lock.
const LONG_MS: u64 = 100;

/// A unary call that is not answered yet.
pub struct Call {
    /// What is asked for.
    pub method: Method,
    /// When the request came, by the member's clock.
    pub began_ms: u64,
    /// Who asks.
    pub claim: Claim,
    /// What is noted of it, where somebody keeps account of requests.
    pub noted: Option<Box<Noted>>,
    /// For how many requests it stands in the counts of traffic.
    pub stands_for: u32,
    /// What the request is counted as, and whether as one that went well: nothing before it has passed its checks.
    pub counts_as: Option<(Op, bool)>,
    /// Memory for its answer, where that may take much.
    pub room: Option<Rc<Promise>>,
    /// The way back to the client; it also keeps the request as it came.
    pub reply: Responder,
}

impl Call {
    /// A flag that is set when the call ends.
    pub fn watch_end(&mut self) -> Arc<CallEnded> {
        let ended = Arc::new(CallEnded::default());
        let waker = Waker::from(Arc::clone(&ended));
        // Tokio would also use the waker to make a busy task yield.
        let cancelled = tokio::task::unconstrained(self.reply.cancelled());
        if pin!(cancelled).poll(&mut Context::from_waker(&waker)).is_ready() {
            waker.wake();
        }
        ended
    }

    /// The memory that an answer in JSON goes on to take when the call has ended.
    pub fn room_of_copies(&self) -> Option<Rc<Promise>> {
        self.room.clone().filter(|_| self.reply.is_local())
    }
}

/// What waits for an outcome of the node.
pub enum Waiting {
    /// A call whose answer it is.
    Call(Call),
    /// Reads that came together at that time, for the word that nothing acknowledged can be missing here.
    Reads(Instant, Vec<(Call, CallInfo, Read)>),
}

/// What a call is answered with.
pub enum Answer {
    /// A body that goes behind a response header.
    Reply(Reply),
    /// The whole message.
    Whole(Bytes),
    /// Keys, as a whole message, and how many match.
    Range(Payload, i64),
}

impl From<Reply> for Answer {
    fn from(reply: Reply) -> Self {
        Answer::Reply(reply)
    }
}

impl From<Bytes> for Answer {
    fn from(message: Bytes) -> Self {
        Answer::Whole(message)
    }
}

impl Net {
    /// Sends a call's request through the log; the outcome ends the call.
    pub fn propose(&self, mut call: Call, user: Option<AuthInfo>, kind: RequestKind, body: Bytes) {
        call.counts_as = Op::of(kind).map(|op| (op, true));
        let caller = self.wait_for_entry(call);
        self.command(match user {
            None => Command::Propose(kind, body, caller),
            Some(user) => Command::ProposeAs(user, kind, body, caller),
        });
    }

    /// The same for a compaction whose caller waits until the history is gone.
    pub fn propose_physical(&self, mut call: Call, body: Bytes) {
        call.counts_as = Some((Op::Compaction, true));
        let caller = self.wait_for_entry(call);
        self.command(Command::ProposePhysical(body, caller));
    }

    /// Answers a read once it is confirmed.
    pub fn confirm(&self, call: Call, info: CallInfo, read: Read) {
        self.reads.borrow_mut().push((call, info, read));
    }

    /// Asks the node once for all reads that were gathered.
    pub(super) fn ask_for_reads(&self) {
        let reads = self.reads.take();
        if !reads.is_empty() {
            let caller = self.wait(Waiting::Reads(Instant::now(), reads), None);
            self.command(Command::Read(caller));
        }
    }

    /// Keeps a call until its entry is applied. The node can see whether the call has ended.
    fn wait_for_entry(&self, mut call: Call) -> Caller {
        let ended = call.watch_end();
        self.wait(Waiting::Call(call), Some(ended))
    }

    /// Keeps something until its outcome comes back.
    fn wait(&self, waiting: Waiting, ended: Option<Arc<CallEnded>>) -> Caller {
        let mut slots = self.waiting.borrow_mut();
        let slot = match self.free.borrow_mut().pop() {
            Some(slot) => {
                slots[slot] = Some(waiting);
                slot
            }
            None => {
                slots.push(Some(waiting));
                slots.len() - 1
            }
        };
        Caller::Net { thread: self.number, slot, ended }
    }

    /// Gives each outcome to what waits for it.
    pub fn deliver(&self, outcomes: &mut Vec<(usize, Outcome)>) {
        for (slot, outcome) in outcomes.drain(..) {
            let Some(waiting) = self.waiting.borrow_mut()[slot].take() else { continue };
            self.free.borrow_mut().push(slot);
            match waiting {
                Waiting::Call(mut call) => {
                    if let Err(error) = outcome {
                        call.counts_as = call.counts_as.and_then(|(op, _)| op.ended(Some(error)));
                    }
                    match outcome {
                        Err(Error::Canceled) => self.abandon(call),
                        outcome => self.end(call, outcome.map(Answer::Reply).map_err(Status::from)),
                    }
                }
                Waiting::Reads(asked, reads) => {
                    let confirmed = outcome.map(drop);
                    for (mut call, info, read) in reads {
                        claim::update(self, &info, &mut call.claim);
                        reads::answer_confirmed(self, call, &read, asked, confirmed);
                    }
                }
            }
        }
    }

    /// Ends a call: counts it, logs it if it was slow, and sends the answer.
    pub fn end(&self, mut call: Call, answer: Result<Answer, Status>) {
        let (payload, matches) = match answer {
            Ok(Answer::Reply(reply)) => (self.encode(call.method, &reply), None),
            Ok(Answer::Whole(message)) => (message.into(), None),
            Ok(Answer::Range(payload, matches)) => (payload, Some(matches)),
            Err(status) => {
                let now = Instant::now();
                let took_ms = self.count(&mut call, status.code, now);
                self.log_if_slow(&call, took_ms, || slow::Answer::None);
                self.account(&mut call, Err(&status), None, now);
                return call.reply.err(status);
            }
        };
        let now = Instant::now();
        let took_ms = self.count(&mut call, Code::Ok, now);
        self.log_if_slow(&call, took_ms, || match matches {
            Some(matches) => slow::Answer::Range(matches, payload.message_len()),
            None => slow::Answer::Message(&payload),
        });
        self.account(&mut call, Ok(payload.message_len()), matches, now);
        let room = call.room_of_copies().filter(|_| matches.is_none());
        let places = call.noted.map(|noted| noted.places.take()).unwrap_or_default();
        if places.is_empty() && room.is_none() {
            return call.reply.ok(payload);
        }
        match LazyAnswer::whole(self, payload, places, room) {
            Ok(answer) => call.reply.ok(Payload::lazy(Box::new(answer))),
            Err(status) => call.reply.err(status),
        }
    }

    /// Ends a call that its client has canceled, or whose time is over.
    pub fn abandon(&self, mut call: Call) {
        let late = || Status::new(Code::DeadlineExceeded, "context deadline exceeded");
        let (now, status) = (Instant::now(), call.reply.lost().unwrap_or_else(late));
        self.count(&mut call, status.code, now);
        self.account(&mut call, Err(&status), None, now);
        call.reply.err(status);
    }

    /// The places that a large answer takes.
    pub fn large_places(&self, call: &Call) -> Result<Vec<Place>, Status> {
        let (Some(noted), Some(asked)) = (&call.noted, call.reply.asked()) else {
            return Ok(Vec::new());
        };
        let request = asking(call, noted, asked);
        self.shared.accounts.budgets.places(&self.budgets, Counted::LargeRanges, &request)
    }

    /// Has a call hold the places of a large answer until that has been sent.
    pub fn hold_places(&self, call: &Call) -> Result<(), Status> {
        let places = self.large_places(call)?;
        if let Some(noted) = &call.noted {
            noted.places.replace(places);
        }
        Ok(())
    }

    /// Tells those who keep account of requests; `answer` is its length.
    #[inline]
    fn account(
        &self,
        call: &mut Call,
        answer: Result<usize, &Status>,
        matches: Option<i64>,
        now: Instant,
    ) {
        // What the client sees counts: it may have gone, or its deadline may be over.
        let is_kept = call.noted.is_some() && self.shared.accounts.are_kept();
        let lost = if is_kept { call.reply.lost() } else { None };
        let answer = lost.as_ref().map_or(answer, Err);
        match (&call.noted, call.reply.asked()) {
            (Some(noted), Some(asked)) => {
                self.tell_accounts(call, &noted.subject, asked, answer, matches, now);
            }
            (None, Some(asked)) if answer.is_ok_and(|len| len >= LARGE.1) => {
                self.count_large(call, asked, answer, now);
            }
            _ => {}
        }
    }

    #[inline(never)]
    fn tell_accounts(
        &self,
        call: &Call,
        subject: &Subject,
        asked: &Asked,
        answer: Result<usize, &Status>,
        matches: Option<i64>,
        now: Instant,
    ) {
        let sent = answer.unwrap_or(0);
        let ended = Ended {
            method: call.method,
            is_whole: true,
            who: Who::new(&call.claim, &asked.peer),
            subject,
            received: asked.message.len(),
            sent,
            matches,
            took: now.saturating_duration_since(asked.began),
            at: now,
            code: answer.map_or_else(|status| status.code, |_| Code::Ok),
            error: answer.map_or_else(|status| &*status.message, |_| ""),
        };
        let accounts = &self.shared.accounts;
        accounts.traffic.count(&ended, if sent >= LARGE.1 { 1 } else { call.stands_for });
        accounts.tell(&self.budgets, &ended);
    }

    /// Counts a request that was not chosen for its large answer: few make up most of the load, so each is counted, and
    /// none stands for others.
    #[inline(never)]
    fn count_large(
        &self,
        call: &Call,
        asked: &Asked,
        answer: Result<usize, &Status>,
        now: Instant,
    ) {
        if !self.shared.accounts.traffic.is_on() {
            return;
        }
        let subject = Subject::of(call.method, &asked.message);
        self.tell_accounts(call, &subject, asked, answer, None, now);
    }

    /// Header and body, one behind the other.
    fn encode(&self, method: Method, reply: &Reply) -> Payload {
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

    /// Counts a call that has ended; says how long it took. As in etcd, a request has failed whose client has given up,
    /// even if it was carried out after that.
    fn count(&self, call: &mut Call, code: Code, now: Instant) -> u64 {
        let (metrics, clock) = (&self.member.metrics, &self.member.clock);
        let took_ms = clock.ms_at(now).saturating_sub(call.began_ms);
        // A compaction may go on for long after its entry was applied.
        let may_fail = matches!(call.counts_as, Some((op, _)) if op != Op::Compaction);
        let may_be_lost = may_fail && code == Code::Ok && took_ms >= LONG_MS;
        let lost = if may_be_lost { call.reply.lost() } else { None };
        metrics.handled(call.method, lost.as_ref().map_or(code, |status| status.code), took_ms);
        if let Some((op, success)) = call.counts_as {
            let success = success && lost.is_none();
            metrics.ops.requested(op, success, Duration::from_millis(took_ms));
            if lost.is_some() && !matches!(op, Op::Range | Op::ReadonlyTxn) {
                metrics.late_proposals.inc();
            }
        }
        took_ms
    }

    /// Logs a call that took long, and every one at debug level.
    fn log_if_slow<'a>(
        &self,
        call: &Call,
        took_ms: u64,
        answer: impl FnOnce() -> slow::Answer<'a>,
    ) {
        let (limit, logs_all) =
            (self.shared.limits.slow_call, self.member.log.enabled(Level::Debug));
        if u128::from(took_ms) < limit.as_millis() && !logs_all {
            return;
        }
        let Some(asked) = call.reply.asked() else { return };
        let took = asked.began.elapsed();
        if took > limit || logs_all {
            slow::request(&self.member, call.method, asked, took, answer());
        }
    }
}

/// A call's request as the budgets see it.
pub fn asking<'a>(call: &'a Call, noted: &'a Noted, asked: &'a Asked) -> Asking<'a> {
    Asking {
        method: call.method,
        who: Who::new(&call.claim, &asked.peer),
        subject: &noted.subject,
        is_permitted: noted.is_permitted.get(),
        received: asked.message.len(),
        at: asked.began,
    }
}
