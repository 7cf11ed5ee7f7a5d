//! The path of a request until it is proposed or answered: decoding, checks, permissions, the space
//! quota, and reads. [`Frontend::begin`] takes every unary request and returns the next step; the
//! driver executes it, the server with futures and the simulator with events.
//!
//! Permissions are checked before a read, and again after it in case they have changed. If the
//! users have changed while a read waited for its read index, the read's token is checked again
//! too.

mod claim;
mod lease;
mod subject;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use etch_api::canonical::canonical;
use etch_api::decode::{decode, decode_txn};
use etch_api::guard::with_guards;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb as pb;
use etch_api::{Error, KeyRange, Method, Status};
use etch_state::auth::{Auth, AuthInfo, CachedView};
use etch_state::lease::Lessor;
use etch_state::mvcc::{IsCanceled, Paging, RangeReply, ReadError, Search, Searched, Store};
use etch_state::{Quota, Reply, quota, txn};
use prost::Message;

use crate::{View, observer};

pub use claim::Claim;
pub use lease::{LeaseStep, renewal_reply};
pub use subject::{Adds, Names, Subject};

/// The next step of a request. A body to propose is in its canonical encoding, whatever the client sent.
#[derive(Debug)]
pub enum Step {
    /// Read at once: the read is serializable, or the state has every acknowledged write.
    Read(Read),
    /// Wait for a read index ([`Node::read`](crate::Node::read)), then read.
    Confirm(Read),
    /// Propose this, as the user if there is one. Its result is the response.
    Propose(Option<AuthInfo>, RequestKind, Bytes),
    /// Propose this transaction, whose response may have several values. The decoded request is for drivers that limit
    /// large responses; others treat it like [`Step::Propose`].
    ProposeReads(Option<AuthInfo>, Box<pb::TxnRequest>, Bytes),
    /// Propose this compaction; the caller waits until the history is deleted from the file.
    ProposePhysical(Bytes),
    /// Run [`txn::Inputs::check_until`] on a thread that may block. If it passes, take the step, which proposes a write.
    CheckInputs(Box<txn::Inputs>, Box<Step>),
    /// Raise the NOSPACE alarm, then refuse with [`Error::NoSpace`].
    NoSpace,
    /// Ask the leader, which measures the time of leases: [`Frontend::time_to_live`], then [`Frontend::time_to_live_reply`].
    TimeToLive(pb::LeaseTimeToLiveRequest),
    /// The driver handles the request, which is not about keys. Permissions are checked, except those that depend on
    /// its content.
    Serve(Bytes),
}

impl Step {
    #[inline]
    fn after(self, unchecked: Option<Box<txn::Inputs>>) -> Self {
        match unchecked {
            None => self,
            Some(inputs) => Self::CheckInputs(inputs, Box::new(self)),
        }
    }
}

/// A read that needs no entry in the log.
#[derive(Clone, Debug)]
pub enum Read {
    /// Keys: [`Frontend::range`].
    Range(pb::RangeRequest),
    /// A transaction of ranges: [`Frontend::read_txn`].
    Txn(pb::TxnRequest),
    /// All leases: [`Frontend::leases`].
    Leases,
}

/// A thread's access to the member: the shared parts, and its own cache of permissions.
#[derive(Clone, Copy)]
pub struct Frontend<'a> {
    /// The member's id.
    pub member: u64,
    /// The node's published term, leader and indexes.
    pub view: &'a View,
    /// Keys.
    pub store: &'a Store,
    /// Leases.
    pub lessor: &'a Lessor,
    /// The space quota.
    pub quota: &'a Quota,
    /// Users and permissions.
    pub auth: &'a Auth,
    /// The thread's cached permissions.
    pub permissions: &'a RefCell<CachedView>,
    /// The next lease id to give out.
    pub lease_ids: &'a AtomicU64,
    /// The limit of operations in a transaction.
    pub max_txn_ops: usize,
}

impl Frontend<'_> {
    /// Refuses the requests that a learner does not serve: all but local ones, such as status and serializable reads.
    /// An observer serves more.
    #[inline]
    pub fn admit(&self, method: Method, message: &Bytes) -> Result<(), Error> {
        if self.view.is_learner() { admit_to_learner(self.view, method, message) } else { Ok(()) }
    }

    /// Checks a unary request like etcd, in the same order, and returns its first step. If `subject` is given, it
    /// receives the keys and names of the request, for the access log and the limits.
    #[inline]
    pub fn begin(
        &self,
        method: Method,
        claim: &Claim,
        message: Bytes,
        subject: Option<&mut Subject>,
    ) -> Result<Step, Status> {
        // Only `Range` and `Put` are inlined: they are fast enough for copies of requests and steps
        // to be measurable.
        match method {
            Method::Range => self.begin_range(&message, subject),
            Method::Put => self.begin_put(claim, message, subject),
            _ => self.begin_other(method, claim, message, subject),
        }
    }

    #[inline(never)]
    fn begin_other(
        &self,
        method: Method,
        claim: &Claim,
        message: Bytes,
        subject: Option<&mut Subject>,
    ) -> Result<Step, Status> {
        match method {
            Method::DeleteRange => {
                let request: pb::DeleteRangeRequest = decode(&message)?;
                txn::check_delete(&request)?;
                let body = canonical(&request, message);
                if let Some(subject) = subject {
                    subject.keys = Some(KeyRange::new(request.key, request.range_end));
                }
                propose(claim, RequestKind::DeleteRange, body)
            }
            Method::Txn => self.begin_txn(claim, message, subject),
            Method::Compact => self.begin_compaction(claim, message),
            Method::LeaseGrant => self.begin_grant(claim, message, subject),
            Method::LeaseRevoke => {
                let request: pb::LeaseRevokeRequest = decode(&message)?;
                note_lease(subject, request.id);
                self.require_user(claim)?;
                self.require_current_password(claim)?;
                propose(claim, RequestKind::LeaseRevoke, canonical(&request, message))
            }
            Method::LeaseTimeToLive => self.begin_time_to_live(claim, &message, subject),
            Method::LeaseLeases => Ok(self.read(false, Read::Leases)),
            Method::Status => {
                self.require_user(claim)?;
                Ok(Step::Serve(message))
            }
            Method::Hash
            | Method::HashKv
            | Method::Downgrade
            | Method::Defragment
            | Method::Top
            | Method::Survey
            | Method::MoveLeader => {
                self.require_admin(claim)?;
                Ok(Step::Serve(message))
            }
            _ => {
                if let Some(subject) = subject {
                    *subject = Subject::of_queue(method, &message);
                }
                Ok(Step::Serve(message))
            }
        }
    }

    #[inline]
    fn begin_range(&self, message: &Bytes, subject: Option<&mut Subject>) -> Result<Step, Status> {
        let request: pb::RangeRequest = decode(message)?;
        txn::check_range(&request)?;
        if let Some(subject) = subject {
            subject.keys = Some(KeyRange::new(request.key.clone(), request.range_end.clone()));
        }
        Ok(self.read(request.serializable, Read::Range(request)))
    }

    #[inline]
    fn begin_put(
        &self,
        claim: &Claim,
        message: Bytes,
        subject: Option<&mut Subject>,
    ) -> Result<Step, Status> {
        let request: pb::PutRequest = decode(&message)?;
        txn::check_put(&request)?;
        let is_allowed =
            || self.require(claim, |view, who| view.check_put(who, self.lessor, &request)).is_ok();
        let unchecked = self.check_inputs(|inputs| inputs.add_put(&request), is_allowed)?;
        let body = canonical(&request, message);
        let cost = quota::put_cost(&request);
        if let Some(subject) = subject {
            subject.adds = Adds::Put(request.key.clone(), cost);
            subject.keys = Some(KeyRange::Single(request.key));
        }
        if !self.has_room(cost) {
            return Ok(Step::NoSpace);
        }
        Ok(Step::Propose(claim.user()?.cloned(), RequestKind::Put, body).after(unchecked))
    }

    /// Checks a `Txn` request and returns its first step. A read-only transaction is served as a
    /// read, and does not go through the raft log.
    fn begin_txn(
        &self,
        claim: &Claim,
        message: Bytes,
        subject: Option<&mut Subject>,
    ) -> Result<Step, Status> {
        let mut request = decode_txn(&message)?;
        txn::check_txn(&request, self.max_txn_ops)?;
        let is_rewritten = txn::clear_negative_revisions(&mut request);
        if let Some(subject) = subject {
            *subject = Subject::of_txn(&request);
        }
        if txn::is_read_only(&request) {
            return Ok(self.read(txn::is_serializable(&request), Read::Txn(request)));
        }
        if !self.has_room(quota::txn_cost(&request)) {
            return Ok(Step::NoSpace);
        }
        let user = claim.user()?;
        let unchecked = self.check_inputs(
            |inputs| inputs.add_txn(self.store, &request),
            || self.check_txn(claim, &request).is_ok(),
        )?;
        let body = match with_guards(&request, user.is_some()) {
            Some(guarded) => guarded.encode_to_vec().into(),
            None if is_rewritten => request.encode_to_vec().into(),
            None => canonical(&request, message),
        };
        if txn::reads_several(&request) {
            return Ok(Step::ProposeReads(user.cloned(), Box::new(request), body).after(unchecked));
        }
        Ok(Step::Propose(user.cloned(), RequestKind::Txn, body).after(unchecked))
    }

    /// A sole voter refuses a write that depends on a damaged version of a key: in the log it would
    /// stall the whole cluster. A write without permission needs no check, because apply refuses it
    /// without reading anything. Returns the inputs if their check would block.
    #[inline]
    fn check_inputs(
        &self,
        add: impl FnOnce(&mut txn::Inputs),
        is_allowed: impl FnOnce() -> bool,
    ) -> Result<Option<Box<txn::Inputs>>, Status> {
        if self.view.is_sole_voter() {
            let mut inputs = txn::Inputs::default();
            add(&mut inputs);
            if !inputs.is_empty() && is_allowed() {
                match inputs.check_inline(self.store) {
                    Err(error) if error.would_block() => return Ok(Some(Box::new(inputs))),
                    checked => checked?,
                }
            }
        }
        Ok(None)
    }

    fn begin_compaction(&self, claim: &Claim, message: Bytes) -> Result<Step, Status> {
        let request: pb::CompactionRequest = decode(&message)?;
        self.require_admin(claim)?;
        let body = canonical(&request, message);
        if request.physical {
            return Ok(Step::ProposePhysical(body));
        }
        propose(claim, RequestKind::Compaction, body)
    }

    /// Checks a `LeaseGrant` request and returns its first step. A lease without an id gets its id
    /// here, so that all members apply the same id.
    fn begin_grant(
        &self,
        claim: &Claim,
        message: Bytes,
        subject: Option<&mut Subject>,
    ) -> Result<Step, Status> {
        let mut request: pb::LeaseGrantRequest = decode(&message)?;
        note_lease(subject, request.id);
        if !self.has_room(quota::LEASE_COST) {
            return Ok(Step::NoSpace);
        }
        self.require_user(claim)?;
        if request.id == 0 {
            request.id = self.next_lease_id();
        }
        propose(claim, RequestKind::LeaseGrant, request.encode_to_vec().into())
    }

    #[inline]
    fn read(&self, is_serializable: bool, read: Read) -> Step {
        if is_serializable || self.view.is_sole_leader() {
            Step::Read(read)
        } else {
            Step::Confirm(read)
        }
    }

    fn has_room(&self, cost: u64) -> bool {
        !self.is_leader() && self.quota.is_reclaiming() || self.quota.admit(cost)
    }

    /// Generates a positive lease id, for a grant without one.
    pub fn next_lease_id(&self) -> i64 {
        let id = self.lease_ids.fetch_add(1, Ordering::Relaxed) & (i64::MAX as u64);
        i64::try_from(id.max(1)).unwrap_or(1)
    }

    /// Checks the permissions, and reads a range.
    pub fn range(&self, claim: &Claim, request: &pb::RangeRequest) -> Result<RangeReply, Status> {
        self.require(claim, |view, who| view.check_range(who, request))?;
        self.read_unchanged(claim, || self.store.range(request))
    }

    /// Like [`Self::range`], in steps. Most ranges are complete after the first.
    pub fn search(&self, claim: &Claim, request: &pb::RangeRequest) -> Result<Searched, Status> {
        self.require(claim, |view, who| view.check_range(who, request))?;
        self.read_unchanged(claim, || self.store.search(request))
    }

    /// Continues a range request that `search` has not completed, and checks that the permissions
    /// have not changed meanwhile.
    pub fn resume(&self, claim: &Claim, search: Box<Search>) -> Result<Searched, Status> {
        self.read_unchanged(claim, || search.resume(self.store))
    }

    /// Checks the permissions, and runs a read-only transaction. `None` if it needs values that are not in the page cache.
    pub fn read_txn(
        &self,
        claim: &Claim,
        request: &pb::TxnRequest,
    ) -> Result<Option<Reply>, Status> {
        self.check_txn(claim, request)?;
        self.read_unchanged(claim, || match self.store.read_txn(request, Paging::Refuse) {
            Err(error) if error.would_block() => Ok(None),
            read => read.map(Some),
        })
    }

    /// Checks the permissions for a read-only transaction. A driver that runs it on another thread calls
    /// [`Self::check_unchanged`] afterwards.
    pub fn check_txn(&self, claim: &Claim, request: &pb::TxnRequest) -> Result<(), Error> {
        self.require(claim, |view, who| view.check_txn(who, self.lessor, request))
    }

    /// Reads, then verifies that the permissions under which the read was allowed have not changed.
    fn read_unchanged<T>(
        &self,
        claim: &Claim,
        read: impl FnOnce() -> Result<T, ReadError>,
    ) -> Result<T, Status> {
        let found = read();
        self.check_unchanged(claim)?;
        Ok(found?)
    }
}

fn note_lease(subject: Option<&mut Subject>, lease: i64) {
    if let Some(subject) = subject {
        subject.lease = lease;
    }
}

fn admit_to_learner(view: &View, method: Method, message: &Bytes) -> Result<(), Error> {
    let may = match method {
        _ if view.is_observer() && observer::serves(method, message) => true,
        Method::Status | Method::Snapshot | Method::Usage | Method::Top | Method::Survey => true,
        Method::Range => pb::RangeRequest::decode(message.clone()).is_ok_and(|r| r.serializable),
        _ => false,
    };
    if may { Ok(()) } else { Err(Error::NotSupportedForLearner) }
}

#[inline]
fn propose(claim: &Claim, kind: RequestKind, body: Bytes) -> Result<Step, Status> {
    Ok(Step::Propose(claim.user()?.cloned(), kind, body))
}

/// Answers `HashKV`. It reads every key, so it must not run on an event loop.
pub fn hash_kv(
    store: &Store,
    request: pb::HashKvRequest,
    is_canceled: IsCanceled<'_>,
) -> Result<Reply, ReadError> {
    let hashed = store.hash_kv_until(request.revision, is_canceled)?;
    let response = pb::HashKvResponse {
        header: None,
        hash: hashed.hash,
        compact_revision: hashed.compact_revision,
        hash_revision: hashed.hash_revision,
    };
    Ok(Reply::new(hashed.current_revision, response.encode_to_vec().into()))
}
