//! The spans of one sampled call: the call itself, its operations, and the phases of a write.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use etch_api::{Code, Method, Status};
use etch_member::proposal_times::ProposalTimes;

use super::operation::{self, Operation};
use super::span::{Span, Value, bounded_text};

/// The running spans of a sampled call. They end when this value is dropped.
pub struct CallTrace {
    // Fields are dropped in this order, so that the children end before the call's span.
    /// The spans of a watch stream's watchers, by watch ID.
    watchers: HashMap<i64, Span>,
    /// The span of a unary call's operation, if etcd has such a span for the method.
    operation: Option<Span>,
    call: Span,
    times: Option<Arc<ProposalTimes>>,
    /// When a write of keys or leases was passed to the node.
    proposed: Option<Instant>,
}

impl CallTrace {
    /// Wraps the span of a call that has arrived at the address `local`.
    pub(super) fn new(mut call: Span, local: Option<SocketAddr>) -> Self {
        let attributes = &mut call.record.attributes;
        attributes.reserve_exact(5);
        attributes.push(("rpc.method", Value::Text(call.record.name.into())));
        attributes.push(("rpc.system.name", Value::Text("grpc".into())));
        if let Some(local) = local {
            let address = local.ip().to_canonical().to_string();
            attributes.push(("server.address", Value::Text(address.into())));
            attributes.push(("server.port", Value::Int(local.port().into())));
        }
        Self { watchers: HashMap::new(), operation: None, call, times: None, proposed: None }
    }

    /// Starts the span of a unary call's operation.
    pub fn begin_unary(&mut self, method: Method, request: &Bytes) {
        self.operation = operation::of_unary(method, request).map(|found| self.begin(found));
    }

    /// Starts the span of an operation. The span ends when it is dropped.
    pub fn begin(&self, operation: Operation) -> Span {
        self.call.child(operation.name, operation.attributes)
    }

    /// Starts the span of a watcher.
    pub fn begin_watcher(&mut self, id: i64, operation: Operation) {
        self.watchers.insert(id, self.begin(operation));
    }

    /// Ends the span of a watcher.
    pub fn end_watcher(&mut self, id: i64) {
        self.watchers.remove(&id);
    }

    /// Returns the place where the member records the progress of the call's proposal.
    pub fn proposal_times(&mut self) -> Arc<ProposalTimes> {
        Arc::clone(self.times.get_or_insert_default())
    }

    /// Records that `request` is passed to the node.
    pub fn proposed(&mut self, method: Method, request: &Bytes) {
        self.proposed = Some(Instant::now());
        // The server has chosen the lease's ID by now, if the client has not.
        if method == Method::LeaseGrant
            && let Some(span) = &mut self.operation
            && let Some(grant) = operation::of_unary(method, request)
        {
            span.record.attributes = grant.attributes;
        }
    }

    /// Ends all spans, with the status that the client gets.
    pub fn end(mut self, status: &Status) {
        self.add_phases();
        let (name, is_server_error) = describe(status.code);
        let record = &mut self.call.record;
        record.attributes.push(("rpc.response.status_code", Value::Text(name.into())));
        record.error = is_server_error.then(|| bounded_text(status.message.as_bytes()));
    }

    /// Adds a span for each phase that a write has begun. An unfinished phase ends now.
    fn add_phases(&mut self) {
        let Some(times) = &self.times else { return };
        let Some(proposed) = self.proposed.or(times.submitted.get().copied()) else { return };
        let span = self.operation.as_mut().unwrap_or(&mut self.call);
        span.add_event("Send raft proposal", proposed);
        let mut began = span.began;
        for (name, ended) in
            [("wait", &times.submitted), ("commit", &times.committed), ("apply", &times.applied)]
        {
            let Some(&ended) = ended.get() else {
                return span.add_past_child(name, began, Instant::now());
            };
            span.add_past_child(name, began, ended);
            began = ended;
        }
        span.add_event("Receive raft result", began);
    }
}

/// Returns OpenTelemetry's name of a status code, and whether the code marks a server's span as failed.
fn describe(code: Code) -> (&'static str, bool) {
    match code {
        Code::Ok => ("OK", false),
        Code::Canceled => ("CANCELLED", false),
        Code::Unknown => ("UNKNOWN", true),
        Code::InvalidArgument => ("INVALID_ARGUMENT", false),
        Code::DeadlineExceeded => ("DEADLINE_EXCEEDED", true),
        Code::NotFound => ("NOT_FOUND", false),
        Code::AlreadyExists => ("ALREADY_EXISTS", false),
        Code::PermissionDenied => ("PERMISSION_DENIED", false),
        Code::ResourceExhausted => ("RESOURCE_EXHAUSTED", false),
        Code::FailedPrecondition => ("FAILED_PRECONDITION", false),
        Code::Aborted => ("ABORTED", false),
        Code::OutOfRange => ("OUT_OF_RANGE", false),
        Code::Unimplemented => ("UNIMPLEMENTED", true),
        Code::Internal => ("INTERNAL", true),
        Code::Unavailable => ("UNAVAILABLE", true),
        Code::DataLoss => ("DATA_LOSS", true),
        Code::Unauthenticated => ("UNAUTHENTICATED", false),
    }
}
