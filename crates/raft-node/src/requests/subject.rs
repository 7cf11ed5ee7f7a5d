//! The keys, the lease and the user or role that a request names, for the access log, the limits
//! and the counts of requests. They are recorded while the request is decoded for its checks, so
//! that it is decoded only once.

use bytes::Bytes;
use etch_api::decode::{decode, decode_txn};
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
    AuthenticateRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use etch_api::pb::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use etch_api::pb::v3lockpb::{LockRequest, UnlockRequest};
use etch_api::{KeyRange, Method, lock_queue};
use etch_state::quota;
use prost::Message as _;

/// The keys that a request names, and the bytes that it may store. Empty for an invalid request, and for one without
/// keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// The key or range; of a transaction, that of its first operation.
    pub keys: Option<KeyRange>,
    /// A transaction's other keys and ranges: those of its operations, then those of its comparisons. Repetitions of
    /// the first or the previous one are left out.
    pub others: Vec<KeyRange>,
    /// The lease that a request about a lease names; 0 for a grant that leaves the choice to the server.
    pub lease: i64,
    /// The bytes that the request may store.
    pub adds: Adds,
    /// Whether the request is a transaction whose only operation is a delete.
    pub is_txn_of_one_delete: bool,
    /// The user and role in a login or an auth request. Boxed, since few requests have them.
    pub names: Option<Box<Names>>,
}

/// A user and a role, each empty if the request names none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// The user.
    pub user: String,
    /// The role.
    pub role: String,
}

/// The bytes that a request may store, by key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Adds {
    /// The request contains no put.
    #[default]
    Nothing,
    /// A key, and the put's size as the space quota counts it.
    Put(Bytes, u64),
    /// The puts of a transaction's two branches.
    Either(Vec<Adds>, Vec<Adds>),
}

impl Adds {
    /// Returns the most bytes that the request may add within `keys`.
    pub fn within(&self, keys: &KeyRange) -> u64 {
        let branch = |adds: &[Adds]| adds.iter().map(|adds| adds.within(keys)).sum::<u64>();
        match self {
            Self::Put(key, bytes) if keys.contains(key) => *bytes,
            Self::Put(..) | Self::Nothing => 0,
            Self::Either(success, failure) => branch(success).max(branch(failure)),
        }
    }

    fn of_txn(request: &TxnRequest) -> Self {
        let branch = |ops: &[RequestOp]| ops.iter().filter_map(Self::of_op).collect::<Vec<_>>();
        match (branch(&request.success), branch(&request.failure)) {
            (success, failure) if success.is_empty() && failure.is_empty() => Self::Nothing,
            (success, failure) => Self::Either(success, failure),
        }
    }

    fn of_op(op: &RequestOp) -> Option<Self> {
        let adds = match &op.request {
            Some(Request::RequestPut(put)) => Self::Put(put.key.clone(), quota::put_cost(put)),
            Some(Request::RequestTxn(txn)) => Self::of_txn(txn),
            _ => Self::Nothing,
        };
        (adds != Self::Nothing).then_some(adds)
    }
}

impl Subject {
    /// All keys and ranges.
    pub fn all(&self) -> impl Iterator<Item = &KeyRange> {
        self.keys.iter().chain(&self.others)
    }

    /// Decodes the subject of a request again, if it was not recorded earlier. Leaves `adds` and
    /// `lease` unset.
    #[inline(never)]
    pub fn of(method: Method, message: &Bytes) -> Self {
        let keys = match method {
            Method::Range => {
                decode(message).map(|r: RangeRequest| KeyRange::new(r.key, r.range_end))
            }
            Method::Put => decode(message).map(|r: PutRequest| KeyRange::Single(r.key)),
            Method::DeleteRange => {
                decode(message).map(|r: DeleteRangeRequest| KeyRange::new(r.key, r.range_end))
            }
            Method::Txn => {
                let mut subject = Self::default();
                if let Ok(request) = decode_txn(message) {
                    subject.add_txn(&request);
                }
                return subject;
            }
            _ => return Self::of_queue(method, message),
        };
        Self { keys: keys.ok(), ..Self::default() }
    }

    /// The subject of a lock or election request: the key prefix of the waiters, or the caller's
    /// own key. These requests are rare enough to be decoded twice; the service reports a malformed
    /// one.
    #[inline(never)]
    pub(super) fn of_queue(method: Method, message: &Bytes) -> Self {
        let queue = |name: Bytes| KeyRange::prefix(lock_queue::prefix(&name));
        let place = |leader: Option<LeaderKey>| KeyRange::Single(leader.unwrap_or_default().key);
        // Decode as the services do, so that the limits see each request that the services accept.
        let keys = match method {
            Method::Lock => decode(message).map(|r: LockRequest| queue(r.name)),
            Method::Unlock => decode(message).map(|r: UnlockRequest| KeyRange::Single(r.key)),
            Method::Campaign => decode(message).map(|r: CampaignRequest| queue(r.name)),
            Method::Leader => decode(message).map(|r: LeaderRequest| queue(r.name)),
            Method::Proclaim => decode(message).map(|r: ProclaimRequest| place(r.leader)),
            Method::Resign => decode(message).map(|r: ResignRequest| place(r.leader)),
            _ => return Self { names: names(method, message.clone()), ..Self::default() },
        };
        Self { keys: keys.ok(), ..Self::default() }
    }

    fn add(&mut self, keys: KeyRange) {
        match &self.keys {
            None => self.keys = Some(keys),
            Some(first) if *first == keys || self.others.last() == Some(&keys) => {}
            _ => self.others.push(keys),
        }
    }

    /// The subject of a transaction: the operations of both branches, and the comparisons, whose result also reveals
    /// data.
    #[inline(never)]
    pub(super) fn of_txn(request: &TxnRequest) -> Self {
        let is_txn_of_one_delete = matches!(
            (&request.success[..], &request.failure[..]),
            ([RequestOp { request: Some(Request::RequestDeleteRange(_)) }], [])
        );
        let mut subject =
            Self { adds: Adds::of_txn(request), is_txn_of_one_delete, ..Self::default() };
        subject.add_txn(request);
        subject
    }

    fn add_txn(&mut self, request: &TxnRequest) {
        for op in request.success.iter().chain(&request.failure) {
            self.add_op(op);
        }
        for compare in &request.compare {
            self.add(KeyRange::new(compare.key.clone(), compare.range_end.clone()));
        }
    }

    fn add_op(&mut self, op: &RequestOp) {
        match &op.request {
            Some(Request::RequestRange(r)) => {
                self.add(KeyRange::new(r.key.clone(), r.range_end.clone()));
            }
            Some(Request::RequestPut(r)) => self.add(KeyRange::Single(r.key.clone())),
            Some(Request::RequestDeleteRange(r)) => {
                self.add(KeyRange::new(r.key.clone(), r.range_end.clone()));
            }
            Some(Request::RequestTxn(r)) => self.add_txn(r),
            None => {}
        }
    }
}

/// The user and role in a login or an auth request. The password does not leave this function.
fn names(method: Method, message: Bytes) -> Option<Box<Names>> {
    let user = |user| Names { user, ..Names::default() };
    let role = |role| Names { role, ..Names::default() };
    let names =
        match method {
            Method::Authenticate => AuthenticateRequest::decode(message).map(|r| user(r.name)),
            Method::UserAdd => AuthUserAddRequest::decode(message).map(|r| user(r.name)),
            Method::UserGet => AuthUserGetRequest::decode(message).map(|r| user(r.name)),
            Method::UserDelete => AuthUserDeleteRequest::decode(message).map(|r| user(r.name)),
            Method::UserChangePassword => {
                AuthUserChangePasswordRequest::decode(message).map(|r| user(r.name))
            }
            Method::UserGrantRole => AuthUserGrantRoleRequest::decode(message)
                .map(|r| Names { user: r.user, role: r.role }),
            Method::UserRevokeRole => AuthUserRevokeRoleRequest::decode(message)
                .map(|r| Names { user: r.name, role: r.role }),
            Method::RoleAdd => AuthRoleAddRequest::decode(message).map(|r| role(r.name)),
            Method::RoleGet => AuthRoleGetRequest::decode(message).map(|r| role(r.role)),
            Method::RoleDelete => AuthRoleDeleteRequest::decode(message).map(|r| role(r.role)),
            Method::RoleGrantPermission => {
                AuthRoleGrantPermissionRequest::decode(message).map(|r| role(r.name))
            }
            Method::RoleRevokePermission => {
                AuthRoleRevokePermissionRequest::decode(message).map(|r| role(r.role))
            }
            _ => return None,
        };
    names.ok().map(Box::new)
}
