//! The queue that locks and elections share: runs the [`protocol`] of a `Lock` or `Campaign` call on
//! this member's store, with the client's permissions.

mod protocol;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use etch_api::internal::RequestKind;
use etch_api::lock_queue;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::mvccpb::event::EventType;
use etch_api::{Code, Error, KeyRange, Method, Status};
use etch_member::CALL;
use etch_member::inbox::{self, CallEnded};
use etch_raft_node::requests::{Claim, Step, Subject};
use etch_rpc::CallInfo;
use etch_state::Reply;
use etch_state::auth::{AuthInfo, ROOT, View, Who};
use etch_state::mvcc::Searched;
use etch_state::watch::{OutMessage, StreamState};
use prost::Message;
use tokio::sync::oneshot;

use self::protocol::{Candidate, Grant, Store, Unanswered};
use super::watch::{POLL_BYTES_MAX, Registration, sleep, stream_config};
use crate::calls::{NetThreadState, claim, internal};
use crate::usage::budgets::{self, PermitKind, SpaceReservation};
use crate::usage::holders::Holding;
use crate::usage::{self, RequestInfo};

/// The TTL in seconds of the lease that is granted to a caller without one.
const DEFAULT_TTL_SECONDS: i64 = 60;

/// Replaces an error's code with `Unknown`, unless the call was canceled or timed out. In etcd the errors of these
/// services come from a client, and have no gRPC code.
pub fn plain(error: Status) -> Status {
    match error.code {
        Code::DeadlineExceeded | Code::Canceled => error,
        _ => Status::new(Code::Unknown, error.message),
    }
}

/// The error of a call that waits in the queue or observes it.
pub enum Failure {
    /// A rule of the limits file refused the call, or a new user has the name of the caller. The
    /// status reaches the client unchanged.
    Refused(Status),
    /// The server stops, and the client should repeat the call.
    Stopped,
    /// Any other error. [`plain`] converts its code for the client.
    Other(Status),
}

impl From<Status> for Failure {
    fn from(error: Status) -> Self {
        Self::Other(error)
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused(error) => error,
            Failure::Stopped => Error::Stopped.into(),
            Failure::Other(error) => plain(error),
        }
    }
}

/// A write that has passed its checks.
struct Admitted {
    user: Option<AuthInfo>,
    kind: RequestKind,
    body: Bytes,
    /// Must be kept until the write has ended.
    _space: Vec<SpaceReservation>,
}

/// Runs requests on the store with a client's identity.
#[derive(Clone)]
pub struct Caller {
    net: Rc<NetThreadState>,
    info: CallInfo,
    /// The identity when the call arrived.
    first: Claim,
    /// Whether the client's unary call has ended.
    ended: Option<Arc<CallEnded>>,
    /// The revision of the call's latest change of keys, for the access log.
    changed_at: Rc<Cell<Option<i64>>>,
}

impl Caller {
    /// Captures the identity and metadata of a call's client.
    pub fn new(
        net: &Rc<NetThreadState>,
        claim: &Claim,
        info: &CallInfo,
        changed_at: Rc<Cell<Option<i64>>>,
    ) -> Self {
        let ended = CALL.try_with(Arc::clone).ok();
        Self { net: Rc::clone(net), info: info.clone(), first: claim.clone(), ended, changed_at }
    }

    /// The same user with its current permissions: a call may wait for long.
    fn renewed(&self) -> Claim {
        let mut claim = self.first.clone();
        claim::renew(&self.net, &self.info, &mut claim);
        claim
    }

    /// The identity for the next read or write. A token that expired during the wait is still accepted, a revoked one
    /// is not.
    fn claim(&self) -> Claim {
        // Renew first, so that a concurrent revocation makes the claim stale.
        let renewed = self.renewed();
        if self.first.may_be_revoked(&self.net.member.auth) {
            return claim::of(&self.net, &self.info);
        }
        renewed
    }

    /// Fails if the caller's user was deleted, even if a new user has the same name. Also fails if
    /// the caller has logged in with a password that has changed since.
    fn check_user(&self) -> Result<(), Failure> {
        let auth = &self.net.member.auth;
        if !auth.is_enabled() || self.first.is_newest(auth) {
            return Ok(());
        }
        let Ok(Some(caller)) = self.first.user() else { return Ok(()) };
        let view = auth.view();
        let user = view.user(&caller.username);
        if user.is_some_and(|user| user.had_password_at(caller.revision)) {
            return Ok(());
        }
        let is_same_user = user.is_some_and(|user| user.existed_at(caller.revision));
        let current = claim::of(&self.net, &self.info);
        // A certificate does not depend on the password.
        if is_same_user && self.net.frontend().require_user(&current).is_ok() {
            return Ok(());
        }
        // Report the error that the token gets now, because clients recognize it and log in again.
        let error = self.net.frontend().check_unchanged(&current).err();
        let error = error.unwrap_or(Error::PermissionDenied);
        Err(match user {
            Some(_) if !is_same_user => {
                Failure::Refused(Status::new(Code::Unavailable, error.message()))
            }
            _ => Failure::Other(error.into()),
        })
    }

    /// Whether the caller may watch this range.
    pub fn check_watch(&self, key: &[u8], range_end: &[u8]) -> Result<(), Failure> {
        let check = |view: &View, who: Who<'_>| view.check_watch(who, key, range_end);
        let permission = self.net.frontend().require(&self.renewed(), check);
        self.check_user()?;
        Ok(permission.map_err(Status::from)?)
    }

    /// Proposes a transaction.
    pub async fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Failure> {
        self.write(Method::Txn, request).await
    }

    /// Deletes a key.
    pub async fn delete(&self, key: Bytes) -> Result<pb::DeleteRangeResponse, Failure> {
        let request = pb::DeleteRangeRequest { key, ..pb::DeleteRangeRequest::default() };
        self.write(Method::DeleteRange, &request).await
    }

    /// Returns the given lease, or grants a new one if that is 0.
    pub async fn lease(&self, asked: i64) -> Result<i64, Failure> {
        if asked != 0 {
            return Ok(asked);
        }
        let request = pb::LeaseGrantRequest { id: 0, ttl: DEFAULT_TTL_SECONDS };
        let granted: pb::LeaseGrantResponse = self.write(Method::LeaseGrant, &request).await?;
        Ok(granted.id)
    }

    /// Runs a write through the same path as a client's request.
    async fn write<A>(&self, method: Method, request: &impl Message) -> Result<A, Failure>
    where
        A: Message + Default,
    {
        let Admitted { user, kind, body, _space } = self.admit(method, request).await?;
        let reply = self.net.member.propose_for(user, kind, body).await.map_err(Status::from)?;
        Ok(self.response(&reply)?)
    }

    /// Checks a write as that of a client, and returns what to propose.
    async fn admit(&self, method: Method, request: &impl Message) -> Result<Admitted, Failure> {
        let claim = &self.claim();
        let message = request.encode_to_vec().into();
        let mut subject = Subject::default();
        let step = self.net.frontend().begin(method, claim, message, Some(&mut subject))?;
        let _space =
            self.reserve_space(method, claim, &step, &subject).map_err(Failure::Refused)?;
        match self.net.check_inputs(step).await? {
            Step::Propose(user, RequestKind::Txn, body) | Step::ProposeReads(user, _, body) => {
                let confirmed = super::confirm_beside_old_etcd(&self.net, claim, &body).await;
                confirmed.map_err(Status::from)?;
                Ok(Admitted { user, kind: RequestKind::Txn, body, _space })
            }
            Step::Propose(user, kind, body) => Ok(Admitted { user, kind, body, _space }),
            Step::NoSpace => {
                self.net.member.raise_no_space().await;
                Err(Status::from(Error::NoSpace).into())
            }
            other => unreachable!("{method:?} of the server's own is no write but {other:?}"),
        }
    }

    /// Reserves the space of a write within the limits `stored-bytes`. The client's call has paid for the rates. It
    /// reserves no space itself, because a key would then count twice while the call waits in the queue.
    fn reserve_space(
        &self,
        method: Method,
        claim: &Claim,
        step: &Step,
        subject: &Subject,
    ) -> Result<Vec<SpaceReservation>, Status> {
        let Self { net, info, .. } = self;
        let budgets = &net.shared.usage.budgets;
        if !budgets.are_set() {
            return Ok(Vec::new());
        }
        let request = RequestInfo {
            method,
            who: usage::ClientIdentity::new(claim, info.peer()),
            subject,
            is_permitted: net.frontend().is_permitted(method, claim, step, subject),
            received: 0,
            at: Instant::now(),
        };
        budgets.admit_paid(&net.budgets, &request, |keys| net.member.store.usage(keys))
    }

    /// Converts a reply to the response that a client would receive, and records the revision of a change.
    fn response<A: Message + Default>(&self, reply: &Reply) -> Result<A, Status> {
        if reply.has_changed_keys {
            self.changed_at.set(Some(reply.revision));
        }
        let mut out = BytesMut::new();
        self.net.shared.encode(reply, &mut out);
        decoded(out.freeze())
    }

    /// A linearizable read.
    pub async fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.net.member.linearize().await?;
        self.local_range(request).await
    }

    /// A linearizable read for a call that waits, which a change of the leader must not end.
    pub async fn range_across_elections(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        self.net.member.linearize_across_elections().await?;
        self.local_range(request).await
    }

    /// A read of what this member has applied. A name can be the prefix of any number of keys, so the
    /// thread serves its other calls between the steps.
    async fn local_range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let net = &self.net;
        let claim = self.claim();
        let mut searched = net.frontend().search(&claim, request)?;
        let found = loop {
            match searched {
                Searched::Found(found) => break found,
                Searched::More(search) => {
                    tokio::task::yield_now().await;
                    searched = net.frontend().resume(&claim, search)?;
                }
            }
        };
        let revision = found.revision;
        let body = found.into_bytes().map_err(|error| internal(&error))?;
        self.response(&Reply::new(revision, body))
    }
}

/// Decodes a response of this server. A failure would be a bug.
fn decoded<M: Message + Default>(answer: Bytes) -> Result<M, Status> {
    M::decode(answer).map_err(|error| Status::new(Code::Internal, error.to_string()))
}

impl Caller {
    /// Enqueues the key of `lease` for the lock or election `name`, and waits until the key is
    /// first. Returns `None` if the key is deleted meanwhile: its lease has ended, and nothing is
    /// granted to an ended lease (etcd issues 11456, 9921).
    ///
    /// An existing key keeps its place, and without a `value` also its value.
    pub async fn acquire(
        self,
        name: &[u8],
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Option<Grant>, Failure> {
        protocol::acquire(self, Candidate::new(name, lease), value).await
    }

    async fn wait_until_first(
        &self,
        Candidate { prefix, key, .. }: &Candidate,
        created: i64,
    ) -> Result<pb::RangeResponse, Failure> {
        let _watcher = self.watcher(prefix).map_err(Failure::Refused)?;
        loop {
            // A local read is enough, and saves a read index. This member has applied the caller's
            // key and therefore all older keys in the queue. At worst, a stale read shows an
            // already deleted predecessor, and the watch then reports the deletion.
            let before = self.local_range(&lock_queue::before(prefix, created)).await?;
            // Read the caller's key after its predecessors: only in this order does its presence
            // prove that it is first.
            let mine = self.range_across_elections(&lock_queue::whole(key)).await?;
            let is_queued = lock_queue::still_stands(&mine, created);
            let Some(older) = before.kvs.first().filter(|_| is_queued) else { return Ok(mine) };
            let mut watch = LocalWatch::new(self);
            watch.key(&older.key, revision(before.header.as_ref()) + 1)?;
            watch.key(key, revision(mine.header.as_ref()) + 1)?;
            while !watch.next().await?.iter().any(ends_wait) {}
        }
    }

    /// Takes the permits of a watcher, since a waiter counts as one for the limits.
    fn watcher(&self, prefix: &Bytes) -> Result<Vec<budgets::Permit>, Status> {
        let Self { net, info, .. } = self;
        let claim = self.claim();
        let keys = Some(KeyRange::prefix(prefix.clone()));
        let request = RequestInfo {
            method: Method::Watch,
            who: usage::ClientIdentity::new(&claim, info.peer()),
            subject: &Subject { keys, ..Subject::default() },
            // The caller has written its key under this prefix, which shows that it has permission.
            is_permitted: true,
            received: 0,
            at: Instant::now(),
        };
        net.shared.usage.budgets.permits(&net.budgets, PermitKind::Watchers, &request)
    }
}

impl Store for Caller {
    async fn enter(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Unanswered> {
        let (sender, receiver) = oneshot::channel();
        let written = async {
            let Admitted { user, kind, body, _space } = self.admit(Method::Txn, request).await?;
            let caller =
                |answer| inbox::Caller::Persistent(answer, self.ended.clone(), Some(sender));
            let reply = self.net.member.propose_with(user, kind, body, caller).await;
            Ok(self.response(&reply.map_err(Status::from)?)?)
        };
        written.await.map_err(|error| {
            let caller = self.clone();
            let late = async move { caller.response(&receiver.await.ok()?.ok()?).ok() };
            Unanswered { error, late: Box::pin(late) }
        })
    }

    async fn wait(
        &self,
        candidate: &Candidate,
        created: i64,
    ) -> Result<pb::RangeResponse, Failure> {
        tokio::select! {
            biased;
            mine = self.wait_until_first(candidate, created) => mine,
            () = self.info.peer().stop.queue_ends() => Err(Failure::Stopped),
        }
    }

    async fn leave(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        // The server deletes the key as root. The client may have lost its token or its permission, and
        // its key would then block the queue.
        let member = &self.net.member;
        let root = AuthInfo { username: ROOT.into(), revision: member.auth.revision() };
        let user = member.auth.is_enabled().then_some(root);
        let body = request.encode_to_vec().into();
        // The deletion is exempt from invariant I13, so its caller does not get `self.ended`.
        let caller = |answer| {
            if self.may_delete_late() {
                inbox::Caller::Task(answer, None)
            } else {
                inbox::Caller::Once(answer)
            }
        };
        self.response(&member.propose_with(user, RequestKind::Txn, body, caller).await?)
    }

    fn may_delete_late(&self) -> bool {
        self.net.member.view.has_only_etch()
    }
}

/// The revision of a response header.
pub fn revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Whether the queue must be read again: a key was deleted, or its watcher was canceled.
fn ends_wait(response: &pb::WatchResponse) -> bool {
    response.canceled || response.events.iter().any(|event| event.r#type() == EventType::Delete)
}

/// A watch stream that the server runs for a caller.
pub struct LocalWatch<'c> {
    caller: &'c Caller,
    registration: Registration,
    state: StreamState,
    out: Vec<OutMessage>,
    /// As for the limits, the caller counts as one watcher.
    _holding: Holding,
}

impl<'c> LocalWatch<'c> {
    /// A stream without watchers.
    pub fn new(caller: &'c Caller) -> Self {
        let net = &caller.net;
        let registration = Registration::new(Rc::clone(net));
        let config = stream_config(net, registration.token);
        let now = net.member.clock.now_ms();
        let state =
            StreamState::new(&net.member.hub, net.doorbell(), registration.token, now, config);
        let who = usage::ClientIdentity::new(&caller.first, caller.info.peer());
        let _holding = net.shared.usage.traffic.holders.add_watchers(who, 1);
        Self { caller, registration, state, out: Vec::new(), _holding }
    }

    /// Watches a key from revision `from`, if the caller has permission.
    pub fn key(&mut self, key: &Bytes, from: i64) -> Result<(), Failure> {
        self.range(key, &Bytes::new(), from)
    }

    /// Watches a range from revision `from`, if the caller has permission.
    pub fn range(&mut self, key: &Bytes, range_end: &Bytes, from: i64) -> Result<(), Failure> {
        let create = pb::WatchCreateRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            start_revision: from,
            ..pb::WatchCreateRequest::default()
        };
        self.caller.check_watch(key, range_end)?;
        self.state.create(&create, Ok(()), self.caller.net.member.store.as_ref());
        Ok(())
    }

    /// Waits for the next responses. Fails once the caller's user is deleted or has a new password.
    pub async fn next(&mut self) -> Result<Vec<pb::WatchResponse>, Failure> {
        let member = &self.registration.net.member;
        loop {
            self.state.tick(member.clock.now_ms());
            let more = self
                .state
                .poll(member.store.as_ref(), POLL_BYTES_MAX, &mut self.out)
                .map_err(|e| Status::new(Code::Unavailable, e.to_string()))?;
            // Checked after the poll, so that no event is newer than the check.
            self.caller.check_user()?;
            if !self.out.is_empty() {
                let responses = self.out.drain(..).map(|message| whole(&self.caller.net, &message));
                return Ok(responses.collect::<Result<_, _>>()?);
            }
            if more {
                tokio::task::yield_now().await;
                continue;
            }
            let timeout_ms =
                self.state.next_tick().map(|at| at.saturating_sub(member.clock.now_ms()));
            tokio::select! {
                () = self.registration.waker.woken() => {}
                () = sleep(timeout_ms) => {}
            }
        }
    }
}

/// Converts a message to the response that a client would receive.
fn whole(net: &NetThreadState, message: &OutMessage) -> Result<pb::WatchResponse, Status> {
    let mut out = BytesMut::new();
    net.shared.header.encode(message.revision, net.member.view.term(), &mut out, 1);
    message.encode_fields(&mut out);
    message.pieces().iter().for_each(|piece| out.extend_from_slice(piece));
    decoded(out.freeze())
}
