//! A streaming call from start to end: it is counted in the metrics, and reported to the access
//! log, the budgets and the traffic counts. Watcher creations and lease renewals are reported as
//! requests of their own.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::methods::Streaming;
use etch_api::{Code, KeyRange, Method, Status};
use etch_raft_node::requests::{Claim, Subject};
use etch_rpc::CallInfo;
use etch_rpc::stop::Stage;
use etch_state::mvcc::Usage;

use super::metadata::Metadata;
use super::{NetThreadState, claim};
use crate::traces::CallTrace;
use crate::usage::budgets::{Admission, Paid, Permit, PermitKind};
use crate::usage::holders::Holding;
use crate::usage::{ClientIdentity, EndedRequest, RequestInfo};

/// A streaming call. Its end is recorded on drop, so also when the client has disconnected.
pub struct StreamCall {
    /// The call's metadata, peer and deadline.
    pub info: CallInfo,
    method: Method,
    net: Rc<NetThreadState>,
    end: Status,
    /// `None` unless the access log, the budgets or the traffic counts are enabled.
    usage: Option<RefCell<StreamUsage>>,
    trace: Option<RefCell<Box<CallTrace>>>,
}

struct StreamUsage {
    began: Instant,
    claim: Claim,
    subject: Subject,
    received: usize,
    sent: usize,
    /// The call's rate limit admission after a delay, kept until the response has been charged to
    /// the budgets.
    paid: Option<Paid>,
    /// How long the call has waited for the rates of its budgets.
    delayed: Duration,
    /// The entry for the stream's watchers, from its first watcher on.
    holding: Option<Holding>,
}

impl StreamCall {
    /// Starts a call, and counts it as started.
    pub fn new(net: &Rc<NetThreadState>, method: Method, info: CallInfo) -> Self {
        net.member.metrics.started(method);
        let tracker = &net.shared.usage;
        let usage = || {
            RefCell::new(StreamUsage {
                began: Instant::now(),
                claim: Claim::anonymous(),
                subject: Subject::default(),
                received: 0,
                sent: 0,
                paid: None,
                delayed: Duration::ZERO,
                holding: None,
            })
        };
        let trace = net.shared.tracer.as_ref().and_then(|tracer| tracer.begin(method, &info));
        Self {
            info,
            method,
            net: Rc::clone(net),
            end: Status::new(Code::Canceled, "context canceled"),
            usage: tracker.records_streams().then(usage),
            trace: trace.map(RefCell::new),
        }
    }

    /// Completes at this stream's turn in a drain, if the gRPC proxy has opened the stream with a
    /// client's token. Another member may not know that token, so the proxy's clients must move one at
    /// a time, like direct clients. Never completes for other streams.
    pub async fn turn_in_drain(&self) {
        let metadata = Metadata::of(&self.info);
        if metadata.by_proxy && metadata.token.is_some() {
            let stream = self.net.shared.clients.add_stream();
            stream.signal.reached(Stage::Dismissed).await;
            // After the drain, the stream ends with its connection.
            if !stream.signal.has_reached(Stage::Closing) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Returns the spans of the call, if it is traced. The caller must not keep the guard.
    pub fn trace(&self) -> Option<RefMut<'_, Box<CallTrace>>> {
        self.trace.as_ref().map(RefCell::borrow_mut)
    }

    /// Counts a message from the client.
    pub fn received(&self, len: usize) {
        self.net.member.metrics.grpc.received(self.method, 1);
        if let Some(usage) = &self.usage {
            usage.borrow_mut().received += len;
        }
    }

    /// Counts messages to the client; `len` is their total length.
    pub fn sent(&self, messages: u64, len: usize) {
        self.net.member.metrics.grpc.sent(self.method, messages);
        if let Some(usage) = &self.usage {
            usage.borrow_mut().sent += len;
        }
    }

    /// Samples a batch of `count` events and `bytes` bytes for the traffic counts. `events` has the key range, event
    /// count and bytes of each message.
    pub fn count_events<'k>(
        &self,
        now: Instant,
        (count, bytes): (usize, usize),
        events: impl Iterator<Item = (Option<&'k KeyRange>, usize, usize)>,
    ) {
        let traffic = &self.net.shared.usage.traffic;
        let Some(usage) = &self.usage else { return };
        let sample_weight = traffic.next_events(now, count, bytes);
        if sample_weight > 0 {
            let usage = usage.borrow();
            let who = ClientIdentity::new(&usage.claim, self.info.peer());
            traffic.count_events(who, sample_weight, events);
        }
    }

    /// Records how many watchers the stream has.
    pub fn set_watchers(&self, count: usize) {
        let Some(usage) = &self.usage else { return };
        let usage = &mut *usage.borrow_mut();
        if let Some(holding) = &usage.holding {
            holding.set_watchers(count);
        } else if count > 0 {
            let who = ClientIdentity::new(&usage.claim, self.info.peer());
            usage.holding = Some(self.net.shared.usage.traffic.holders.add_watchers(who, count));
        }
    }

    /// Identifies the caller, and records it for usage tracking.
    pub fn claim(&self) -> Claim {
        let claim = claim::of(&self.net, &self.info);
        if let Some(usage) = &self.usage {
            usage.borrow_mut().claim = claim.clone();
        }
        claim
    }

    /// Records the key range of the whole call.
    pub fn set_keys(&self, key: &Bytes, range_end: &Bytes) {
        if let Some(usage) = &self.usage {
            usage.borrow_mut().subject.keys = Some(KeyRange::new(key.clone(), range_end.clone()));
        }
    }

    /// The start time of a request within the stream that is counted separately; `None` if usage tracking is off.
    pub fn begin_request(&self) -> Option<Instant> {
        self.net.shared.usage.records_streams().then(Instant::now)
    }

    /// Checks a permitted request within a watch stream against its budgets, and returns the permits that it takes.
    /// Never waits.
    pub fn admit(
        &self,
        claim: &Claim,
        subject: &Subject,
        received: usize,
        takes: Option<PermitKind>,
    ) -> Result<Vec<Permit>, Status> {
        let budgets = &self.net.shared.usage.budgets;
        let cached = &self.net.budgets;
        let request = self.request_info(claim, subject, received);
        // Streams never write keys, so the stored size does not matter.
        budgets.admit(cached, &request, None, |_| Usage::default())?;
        takes.map_or(Ok(Vec::new()), |what| budgets.permits(cached, what, &request))
    }

    /// Like [`Self::admit`] for a call that is a single request, but waits for rate limits. `takes` is called only if
    /// there are budgets.
    pub async fn admit_call(
        &self,
        claim: &Claim,
        received: usize,
        takes: impl FnOnce() -> Option<PermitKind>,
    ) -> Result<Vec<Permit>, Status> {
        let budgets = &self.net.shared.usage.budgets;
        let cached = &self.net.budgets;
        let Some(usage) = self.usage.as_ref().filter(|_| budgets.are_set()) else {
            return Ok(Vec::new());
        };
        let subject = usage.borrow().subject.clone();
        let request = self.request_info(claim, &subject, received);
        let deadline = self.info.deadline();
        while let Admission::Later(delay) =
            budgets.admit(cached, &request, deadline, |_| Usage::default())?
        {
            let waited = delay.wait(budgets).await;
            usage.borrow_mut().delayed = request.at.elapsed();
            if let Some(paid) = waited? {
                usage.borrow_mut().paid = Some(paid);
                break;
            }
        }
        takes().map_or(Ok(Vec::new()), |what| budgets.permits(cached, what, &request))
    }

    fn request_info<'a>(
        &'a self,
        claim: &'a Claim,
        subject: &'a Subject,
        received: usize,
    ) -> RequestInfo<'a> {
        let who = ClientIdentity::new(claim, self.info.peer());
        let at = Instant::now();
        RequestInfo { method: self.method, who, subject, is_permitted: true, received, at }
    }

    /// Reports the end of a request within the stream; `result` has the length of its response.
    pub fn end_request(
        &self,
        began: Option<Instant>,
        claim: &Claim,
        subject: &Subject,
        received: usize,
        result: Result<usize, &Status>,
    ) {
        let Some(began) = began else { return };
        let tracker = &self.net.shared.usage;
        let sample_weight = tracker.traffic.next(began);
        if sample_weight == 0 && !tracker.records_all() {
            return;
        }
        let ended = EndedRequest {
            method: self.method,
            is_whole: false,
            who: ClientIdentity::new(claim, self.info.peer()),
            subject,
            received,
            sent: result.unwrap_or(0),
            matches: None,
            changed_at: None,
            took: began.elapsed(),
            at: Instant::now(),
            code: result.map_or_else(|status| status.code, |_| Code::Ok),
            error: result.map_or_else(|status| &*status.message, |_| ""),
        };
        tracker.traffic.count(&ended, sample_weight);
        tracker.report(&self.net.budgets, &ended);
    }

    /// Records the call's final status.
    pub fn end(mut self, status: Status) -> Status {
        self.end = status.clone();
        status
    }
}

impl Drop for StreamCall {
    fn drop(&mut self) {
        // The client decides how long a stream lives, so its duration is not a latency.
        self.net.member.metrics.handled(self.method, self.end.code, 0);
        if let Some(trace) = self.trace.take() {
            trace.into_inner().end(&self.end);
        }
        let Some(usage) = &self.usage else { return };
        let usage = usage.borrow();
        let tracker = &self.net.shared.usage;
        let ended = EndedRequest {
            method: self.method,
            is_whole: true,
            who: ClientIdentity::new(&usage.claim, self.info.peer()),
            subject: &usage.subject,
            received: usage.received,
            sent: usage.sent,
            matches: None,
            changed_at: None,
            took: usage.began.elapsed(),
            at: Instant::now(),
            code: self.end.code,
            error: &self.end.message,
        };
        // The requests and events of bidirectional streams have already been counted.
        if self.method.streaming() != Streaming::Bidi {
            let took = ended.took.saturating_sub(usage.delayed);
            tracker.traffic.count(&EndedRequest { took, ..ended }, 1);
        }
        tracker.report(&self.net.budgets, &ended);
    }
}
