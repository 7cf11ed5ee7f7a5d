//! Requests that need the remaining time of a lease, which only the leader measures. Not here: leases themselves
//! (`etch_state::lease`); grants and revocations, which go through the log.

use bytes::Bytes;
use etch_api::decode::decode;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb as pb;
use etch_api::{Error, Status};
use etch_disk::mutant;
use etch_state::Reply;
use etch_state::lease::RenewError;
use prost::Message as _;

use super::{Claim, Frontend, Step, Subject, note_lease};

/// What is left to do for a question about a lease's time. After all but the answer it is asked again.
#[derive(Debug)]
pub enum LeaseStep<T> {
    /// It is answered.
    Answer(T),
    /// Have the node confirm that this member leads: one that does not know yet that another leads knows nothing of what
    /// that one does. The next question says `is_confirmed`.
    Confirm,
    /// The same with [`Node::confirm_renewal`](crate::Node::confirm_renewal), which does not wait for other entries.
    ConfirmRenewal,
    /// Another member leads: ask that one, and it has the answer.
    AskLeader,
    /// Ask again soon: the first entry of this member's term is not applied yet.
    WaitForTerm,
    /// Wait until the lease is revoked (`Lessor::wait_revoked`), which has run out. To answer before that would tell the
    /// client of a lease that it does not have, or of none while its keys are still there.
    WaitForRevocation,
    /// Propose this, and wait until it is applied.
    Propose(RequestKind, Bytes),
}

impl<T> LeaseStep<T> {
    /// The same step with another answer.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> LeaseStep<U> {
        match self {
            LeaseStep::Answer(answer) => LeaseStep::Answer(change(answer)),
            LeaseStep::Confirm => LeaseStep::Confirm,
            LeaseStep::ConfirmRenewal => LeaseStep::ConfirmRenewal,
            LeaseStep::AskLeader => LeaseStep::AskLeader,
            LeaseStep::WaitForTerm => LeaseStep::WaitForTerm,
            LeaseStep::WaitForRevocation => LeaseStep::WaitForRevocation,
            LeaseStep::Propose(kind, body) => LeaseStep::Propose(kind, body),
        }
    }
}

/// The answer to a renewal, at the revision of its check.
pub fn tell_renewal(revision: i64, id: i64, ttl: i64) -> Reply {
    let response = pb::LeaseKeepAliveResponse { header: None, id, ttl };
    Reply { revision, body: response.encode_to_vec().into() }
}

impl Frontend<'_> {
    fn is_leader(&self) -> bool {
        self.view.leader() == self.member
    }

    /// Whether the caller may renew a lease: all its keys live on with it. The answer gets the revision of this moment:
    /// with a later one, a lease that is revoked meanwhile would seem to have outlived its revocation.
    pub fn check_renewal(&self, claim: &Claim, id: i64) -> Result<i64, Error> {
        self.require_user(claim)?;
        self.require(claim, |view, who| view.check_lease_writes(who, self.lessor, id))?;
        Ok(self.store.revision())
    }

    /// Renews a lease: the seconds that it has now, 0 if it is not there.
    pub fn renew(&self, id: i64, is_confirmed: bool, now_ms: u64) -> LeaseStep<i64> {
        let mut is_current_leader = is_confirmed || self.view.is_lone_leader();
        mutant!(DeposedLeaderRenews, is_current_leader = true);
        if !self.is_leader() {
            return LeaseStep::AskLeader;
        }
        if !is_current_leader {
            return LeaseStep::ConfirmRenewal;
        }
        match self.lessor.renew(id, now_ms) {
            Ok(ttl) => LeaseStep::Answer(ttl),
            Err(RenewError::NotFound) => LeaseStep::Answer(0),
            Err(RenewError::NotPrimary) => LeaseStep::WaitForTerm,
            Err(RenewError::Expired) => LeaseStep::WaitForRevocation,
            // A lease that is renewed has its whole time again: the note of what was left goes first.
            Err(RenewError::Checkpointed) => {
                let checkpoints = vec![pb::LeaseCheckpoint { id, remaining_ttl: 0 }];
                let body = pb::LeaseCheckpointRequest { checkpoints }.encode_to_vec().into();
                LeaseStep::Propose(RequestKind::LeaseCheckpoint, body)
            }
        }
    }

    pub(super) fn begin_time_to_live(
        &self,
        claim: &Claim,
        message: &Bytes,
        subject: Option<&mut Subject>,
    ) -> Result<Step, Status> {
        let request: pb::LeaseTimeToLiveRequest = decode(message)?;
        note_lease(subject, request.id);
        self.require_user(claim)?;
        if request.keys {
            let lessor = self.lessor;
            self.require(claim, |view, who| view.check_lease_reads(who, lessor, request.id))?;
        }
        Ok(Step::TimeToLive(request))
    }

    /// How long a lease lives, with its keys if they are asked for. An unknown one has -1 seconds, and that is no error.
    ///
    /// Where the leader's disk is the slowest, the others apply an entry before it does: it looks only once it has caught
    /// up with whatever they have answered.
    pub fn time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
        is_confirmed: bool,
        now_ms: u64,
    ) -> LeaseStep<pb::LeaseTimeToLiveResponse> {
        if !self.is_leader() {
            return LeaseStep::AskLeader;
        }
        if !is_confirmed && !self.view.is_lone_leader() {
            return LeaseStep::Confirm;
        }
        let lessor = self.lessor;
        let keys = if request.keys { lessor.keys(request.id) } else { None };
        LeaseStep::Answer(pb::LeaseTimeToLiveResponse {
            header: None,
            id: request.id,
            ttl: lessor.time_to_live(request.id, now_ms).unwrap_or(-1),
            granted_ttl: lessor.granted_ttl(request.id).unwrap_or(0),
            keys: keys.unwrap_or_default(),
        })
    }

    /// The answer to a question for a lease's time to live, from what the leader has said.
    pub fn tell_life(
        &self,
        claim: &Claim,
        request: &pb::LeaseTimeToLiveRequest,
        life: pb::LeaseTimeToLiveResponse,
    ) -> Result<Reply, Error> {
        if request.keys {
            self.check_no_change(claim)?;
        }
        Ok(self.here(&pb::LeaseTimeToLiveResponse { header: None, ..life }))
    }

    /// All leases, for those who may see every key of every lease.
    pub fn leases(&self, claim: &Claim, now_ms: u64) -> Result<Reply, Error> {
        let ids = self.lessor.leases(now_ms);
        self.require_user(claim)?;
        self.require(claim, |view, who| {
            ids.iter().try_for_each(|id| view.check_lease_reads(who, self.lessor, *id))
        })?;
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
        Ok(self.here(&pb::LeaseLeasesResponse { header: None, leases }))
    }

    /// An answer with the revision of now.
    fn here(&self, response: &impl prost::Message) -> Reply {
        Reply { revision: self.store.revision(), body: response.encode_to_vec().into() }
    }
}
