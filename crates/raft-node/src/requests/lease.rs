//! Requests that need the remaining time of a lease, which only the leader measures. Not here: leases themselves
//! (`etch_state::lease`); grants and revocations, which go through the log.

use bytes::Bytes;
use etch_api::decode::decode;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb as pb;
use etch_api::{Error, Status};
use etch_mutant::mutant;
use etch_state::Reply;
use etch_state::lease::RenewError;
use prost::Message as _;

use super::{Claim, Frontend, Step, Subject, note_lease};

/// The next step of a request about a lease's TTL. After each step but the answer, the driver calls
/// the method again.
#[derive(Debug)]
pub enum LeaseStep<T> {
    /// The request is complete, with this response.
    Answer(T),
    /// Have the node confirm that this member still leads, since a deposed leader misses the renewals at its successor.
    /// Then call again with `is_confirmed`.
    Confirm,
    /// Like `Confirm`, but with [`Node::confirm_renewal`](crate::Node::confirm_renewal), which does
    /// not wait for other entries.
    ConfirmRenewal,
    /// Forward the request to the leader.
    AskLeader,
    /// Retry soon: the first entry of this member's term is not applied yet.
    WaitForTerm,
    /// The lease has expired: wait until it is revoked (`Lessor::wait_revoked`). An earlier answer would report either
    /// a live lease, or a missing one whose keys still exist.
    WaitForRevocation,
    /// Propose this request, given as its kind and encoded body, and wait until it is applied.
    Propose(RequestKind, Bytes),
}

impl<T> LeaseStep<T> {
    /// Applies `change` to the value of an `Answer`. Other steps are unchanged.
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

/// Builds a keep-alive response. `revision` is the revision at which the permission was checked.
pub fn renewal_reply(revision: i64, id: i64, ttl: i64) -> Reply {
    let response = pb::LeaseKeepAliveResponse { header: None, id, ttl };
    Reply::new(revision, response.encode_to_vec().into())
}

impl Frontend<'_> {
    pub(super) fn is_leader(&self) -> bool {
        self.view.leader() == self.member
    }

    /// Checks the permission for a renewal, which extends the life of all the lease's keys. Returns the revision for
    /// the response: with a later one, a lease that is revoked meanwhile would seem to have outlived its revocation.
    pub fn check_renewal(&self, claim: &Claim, id: i64) -> Result<i64, Error> {
        self.require_user(claim)?;
        // A lease must not end because of a change for another user, or because a member has restarted.
        let claim = self.continued(claim);
        self.require_permission(&claim, |view, who| view.check_lease_writes(who, self.lessor, id))?;
        Ok(self.store.revision())
    }

    /// Renews a lease. The answer is its TTL in seconds, or 0 if it does not exist.
    pub fn renew(&self, id: i64, is_confirmed: bool, now_ms: u64) -> LeaseStep<i64> {
        mutant!(RaceWindowReadAfterLease, {
            if let Ok(ttl) = self.lessor.extend(id, now_ms)
                && now_ms < self.view.renewal_window_end_ms()
            {
                return LeaseStep::Answer(ttl);
            }
        });
        // Read the window before the lease, so that an open window vouches for the lease's state.
        let is_in_window = now_ms < self.view.renewal_window_end_ms();
        let is_current_leader = is_confirmed || self.view.is_sole_leader();
        if !self.is_leader() {
            return LeaseStep::AskLeader;
        }
        if !is_current_leader && !is_in_window {
            // Extending a lease is safe even on a deposed leader, so only the response waits for
            // the confirmation. An error is reported by the call after the confirmation.
            let _ = self.lessor.extend(id, now_ms);
            return LeaseStep::ConfirmRenewal;
        }
        match self.lessor.renew(id, now_ms) {
            Ok(ttl) => LeaseStep::Answer(ttl),
            // A successor may have granted or extended the lease.
            Err(_) if !is_current_leader => LeaseStep::ConfirmRenewal,
            Err(RenewError::NotFound) => LeaseStep::Answer(0),
            Err(RenewError::NotPrimary) => LeaseStep::WaitForTerm,
            Err(RenewError::Expired) => LeaseStep::WaitForRevocation,
            // A renewal restores the whole TTL, so the checkpoint must be cleared first.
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

    /// The remaining time of a lease, and its keys if requested. For an unknown lease it is -1, not an error.
    ///
    /// Followers may apply an entry before the leader does, so the leader first waits for a read index.
    pub fn time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
        is_confirmed: bool,
        now_ms: u64,
    ) -> LeaseStep<pb::LeaseTimeToLiveResponse> {
        if !self.is_leader() {
            return LeaseStep::AskLeader;
        }
        if !is_confirmed && !self.view.is_sole_leader() {
            return LeaseStep::Confirm;
        }
        let lessor = self.lessor;
        let keys = if request.keys { lessor.keys(request.id) } else { None };
        // The lease can be revoked between two lookups, so a miss in either counts.
        let times = lessor.time_to_live(request.id, now_ms).zip(lessor.granted_ttl(request.id));
        let mut is_ending = times.is_none() && lessor.is_ending(request.id);
        mutant!(RaceLeaseEndsBeforeKeys, is_ending = false);
        if is_ending {
            return LeaseStep::WaitForRevocation;
        }
        let (ttl, granted_ttl) = times.unwrap_or((-1, 0));
        LeaseStep::Answer(pb::LeaseTimeToLiveResponse {
            header: None,
            id: request.id,
            ttl,
            granted_ttl,
            keys: times.and(keys).unwrap_or_default(),
        })
    }

    /// Builds the response from the leader's answer.
    pub fn time_to_live_reply(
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

    /// Lists all leases. The caller must be allowed to read all their keys.
    pub fn leases(&self, claim: &Claim, now_ms: u64) -> Result<Reply, Error> {
        let ids = self.lessor.leases(now_ms);
        self.require_user(claim)?;
        self.require(claim, |view, who| {
            ids.iter().try_for_each(|id| view.check_lease_reads(who, self.lessor, *id))
        })?;
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
        Ok(self.here(&pb::LeaseLeasesResponse { header: None, leases }))
    }

    /// A reply at the current revision.
    fn here(&self, response: &impl prost::Message) -> Reply {
        Reply::new(self.store.revision(), response.encode_to_vec().into())
    }
}
