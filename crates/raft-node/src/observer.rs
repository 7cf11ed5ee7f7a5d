//! The rules for an observer: a learner that serves reads and must not be able to harm its cluster.

use bytes::Bytes;
use etch_api::Method;
use etch_api::decode::{decode, decode_txn};
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::AlarmRequest;
use etch_api::pb::etcdserverpb::alarm_request::AlarmAction;
use etch_state::txn;

use crate::Caller;
use crate::node::Node;
use crate::output::{Note, Output};

impl<T: Caller> Node<T> {
    /// Whether the restrictions of an observer apply. They also apply before the member has applied
    /// its own addition and after its removal. Only a promotion ends them.
    pub(crate) fn is_observer(&self) -> bool {
        self.config.is_observer && !self.membership.voters().contains(&self.config.id)
    }

    /// Makes an observer forget a leader that has been silent for an election timeout. A voter
    /// notices the loss of its leader by campaigning. A learner never campaigns, so its watches
    /// would wait for ever. The leader's next heartbeat makes the observer follow it again.
    pub(crate) fn forget_silent_leader(&mut self) {
        if self.is_observer() && self.raft.leader() != 0 && self.raft.is_leader_silent() {
            self.raft.forget_leader();
        }
    }
}

/// Whether an observer may put such an entry into the log. This is checked for every proposal, whatever its origin.
pub(crate) fn may_propose(kind: RequestKind) -> bool {
    matches!(kind, RequestKind::ClusterMemberAttrSet | RequestKind::Authenticate)
}

/// Tells the driver to stop an observer that has exceeded its quota. A NOSPACE alarm would stop the
/// writes of the whole cluster.
pub(crate) fn report_no_space<T>(out: &mut Output<T>) {
    if !out.notes.iter().any(|note| matches!(note, Note::ObserverOutOfSpace)) {
        out.notes.push(Note::ObserverOutOfSpace);
    }
}

/// Whether an observer serves a request, in addition to those that every learner serves. A
/// malformed request passes, so that it gets the decoding error.
pub(crate) fn serves(method: Method, message: &Bytes) -> bool {
    match method {
        Method::Txn => decode_txn(message).ok().is_none_or(|request| txn::is_read_only(&request)),
        Method::Alarm => decode::<AlarmRequest>(message)
            .ok()
            .is_none_or(|request| request.action == i32::from(AlarmAction::Get)),
        Method::Range
        | Method::RangeStream
        | Method::Watch
        | Method::Authenticate
        | Method::MemberList
        | Method::LeaseTimeToLive
        | Method::LeaseLeases
        | Method::Hash
        | Method::HashKv
        | Method::Defragment
        | Method::Leader
        | Method::Observe
        | Method::HealthCheck
        | Method::HealthList
        | Method::HealthWatch => true,
        _ => false,
    }
}
