//! The next step for each request: on a sole leader, on a member of a larger cluster, and on a learner.

use std::sync::Arc;

use etch_api::internal::Header;
use etch_api::pb::authpb::UserAddOptions;
use etch_api::pb::authpb::{Permission, permission::Type};
use etch_disk::fs::mem::MemDisk;

use super::*;
use crate::tests::World;

/// A member, and the state of a thread that serves its requests.
struct Served {
    world: World,
    permissions: RefCell<CachedView>,
    lease_ids: AtomicU64,
    quota: Option<Quota>,
    view: Arc<View>,
}

impl Served {
    fn new() -> Served {
        let world = World::open(MemDisk::new());
        let view = world.node.view();
        let permissions = RefCell::default();
        let lease_ids = AtomicU64::new(5);
        Served { world, permissions, lease_ids, quota: None, view }
    }

    fn frontend(&self) -> Frontend<'_> {
        let state = self.world.node.state();
        Frontend {
            member: self.world.node.view().leader(),
            view: &self.view,
            store: state.store(),
            lessor: state.lessor(),
            quota: self.quota.as_ref().unwrap_or(state.quota()),
            auth: state.auth(),
            permissions: &self.permissions,
            lease_ids: &self.lease_ids,
            max_txn_ops: 2,
        }
    }

    fn begin(&self, method: Method, claim: &Claim, request: &impl Message) -> Result<Step, Status> {
        self.frontend().begin(method, claim, request.encode_to_vec().into(), None)
    }

    fn refusal(&self, method: Method, claim: &Claim, request: &impl Message) -> Status {
        self.begin(method, claim, request).expect_err("it is refused")
    }

    /// Applies a request, as `root` once there are users.
    fn change(&mut self, kind: RequestKind, request: &impl Message) {
        let auth = Arc::clone(self.world.node.state().auth());
        let root = Header { id: 0, username: "root", auth_revision: auth.revision() };
        let by = if auth.is_enabled() { root } else { Header::default() };
        self.world.propose(&by, kind, &request.encode_to_vec());
        self.world.settle();
    }

    /// Users `root` and `ann`, who may read `a`.
    fn with_users() -> Served {
        let mut served = Served::new();
        for name in ["root", "ann"] {
            let options = Some(UserAddOptions { no_password: true });
            let user = pb::AuthUserAddRequest { name: name.into(), options, ..Default::default() };
            served.change(RequestKind::AuthUserAdd, &user);
            served.change(RequestKind::AuthRoleAdd, &pb::AuthRoleAddRequest { name: name.into() });
            let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
            served.change(RequestKind::AuthUserGrantRole, &grant);
        }
        served.permit("a");
        served.change(RequestKind::AuthEnable, &pb::AuthEnableRequest {});
        assert!(served.frontend().auth.is_enabled());
        served
    }

    fn permit(&mut self, key: &'static str) {
        self.permit_range(key, "");
    }

    fn permit_range(&mut self, key: &'static str, range_end: &'static str) {
        let perm_type = Type::Read.into();
        let perm = Some(Permission { perm_type, key: key.into(), range_end: range_end.into() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: "ann".into(), perm };
        self.change(RequestKind::AuthRoleGrantPermission, &grant);
    }

    fn user(&self, name: &str) -> Claim {
        let revision = self.frontend().auth.revision();
        Claim::new(Ok(Some(AuthInfo { username: name.into(), revision })), revision)
    }
}

fn range(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

#[test]
fn a_request_is_checked_before_it_is_proposed() {
    let served = Served::new();
    let nobody = Claim::anonymous();
    let cut = Bytes::from_static(b"\x0a\x05a");
    let broken = served.frontend().begin(Method::Put, &nobody, cut, None);
    let text = "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data";
    assert_eq!(broken.expect_err("it is cut off"), Status::internal(text));
    assert_eq!(served.refusal(Method::Put, &nobody, &put("")), Error::EmptyKey.into());
    let ops = vec![pb::RequestOp::default(); 3];
    let txn = pb::TxnRequest { success: ops, ..Default::default() };
    assert_eq!(served.refusal(Method::Txn, &nobody, &txn), Error::TooManyOps.into());
    let sent: Bytes = put("a").encode_to_vec().into();
    match served.frontend().begin(Method::Put, &nobody, sent.clone(), None) {
        Ok(Step::Propose(None, RequestKind::Put, body)) => {
            assert_eq!(body.as_ptr(), sent.as_ptr(), "the client's own bytes");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_write_is_proposed_in_its_canonical_encoding() {
    let served = Served::new();
    let op = |request| pb::RequestOp { request: Some(request) };
    let txn = |success| pb::TxnRequest { success, ..Default::default() }.encode_to_vec();
    let write = || op(pb::request_op::Request::RequestPut(put("a")));
    let list = pb::RangeRequest { range_end: "b".into(), ..range("a") };
    let compact = |physical| pb::CompactionRequest { revision: 1, physical }.encode_to_vec();
    for (method, wanted) in [
        (Method::Put, put("a").encode_to_vec()),
        (Method::DeleteRange, range("a").encode_to_vec()),
        (Method::Txn, txn(vec![write()])),
        (Method::Txn, txn(vec![write(), op(pb::request_op::Request::RequestRange(list))])),
        (Method::Compact, compact(false)),
        (Method::Compact, compact(true)),
        (Method::LeaseGrant, pb::LeaseGrantRequest { id: 7, ttl: 10 }.encode_to_vec()),
        (Method::LeaseRevoke, pb::LeaseRevokeRequest { id: 7 }.encode_to_vec()),
    ] {
        let with_unknown_field = [&wanted[..], b"\x78\x01"].concat();
        match served.frontend().begin(method, &Claim::anonymous(), with_unknown_field.into(), None)
        {
            Ok(
                Step::Propose(.., body)
                | Step::ProposeReads(.., body)
                | Step::ProposePhysical(body),
            ) => assert_eq!(body, wanted, "{method:?}"),
            other => panic!("{method:?}: {other:?}"),
        }
    }
}

#[test]
fn the_subject_has_the_keys_of_a_request() {
    let served = Served::new();
    let subject = |method, request: &dyn Fn() -> Vec<u8>| {
        let mut subject = Subject::default();
        let begun = served.frontend().begin(
            method,
            &Claim::anonymous(),
            request().into(),
            Some(&mut subject),
        );
        begun.expect("a good request");
        // Decoding the request again later gives the same keys.
        let later = Subject::of(method, &request().into());
        assert!(later.all().eq(subject.all()), "{method:?}");
        subject
    };
    let keys = |key: &'static str, end: &'static str| KeyRange::new(key.into(), end.into());
    let about = |keys| Subject { keys: Some(keys), ..Subject::default() };
    let put = || pb::PutRequest { value: "12".into(), ..put("a") };
    let adds = Adds::Put("a".into(), 259);
    let written = Subject { adds: adds.clone(), ..about(keys("a", "")) };
    assert_eq!(subject(Method::Put, &|| put().encode_to_vec()), written);
    let list = || pb::RangeRequest { range_end: "b".into(), ..range("a") };
    assert_eq!(subject(Method::Range, &|| list().encode_to_vec()), about(keys("a", "b")));
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: true };
    assert_eq!(subject(Method::DeleteRange, &|| delete.encode_to_vec()), about(keys("a", "b")));
    let revoke = pb::LeaseRevokeRequest { id: 7 };
    assert_eq!(subject(Method::LeaseRevoke, &|| revoke.encode_to_vec()).lease, 7);
    // A transaction like a Kubernetes update, with the same key in both branches.
    let op = |request| pb::RequestOp { request: Some(request) };
    let update = |other: &'static str| pb::TxnRequest {
        success: vec![op(pb::request_op::Request::RequestPut(put()))],
        failure: vec![op(pb::request_op::Request::RequestRange(range(other)))],
        ..Default::default()
    };
    let updated = Subject { adds: Adds::Either(vec![adds], Vec::new()), ..written };
    assert_eq!(subject(Method::Txn, &|| update("a").encode_to_vec()), updated);
    let lock = etch_api::pb::v3lockpb::LockRequest { name: "l".into(), lease: 0 };
    assert_eq!(subject(Method::Lock, &|| lock.encode_to_vec()), about(keys("l/", "l0")));
    let add = pb::AuthUserAddRequest { name: "ann".into(), password: "x".into(), ..<_>::default() };
    let names =
        |user: &str, role: &str| Some(Box::new(Names { user: user.into(), role: role.into() }));
    let named = subject(Method::UserAdd, &|| add.encode_to_vec());
    assert_eq!(named, Subject { names: names("ann", ""), ..Subject::default() });
    let grant = pb::AuthUserGrantRoleRequest { user: "ann".into(), role: "shop".into() };
    let named = subject(Method::UserGrantRole, &|| grant.encode_to_vec());
    assert_eq!(named.names, names("ann", "shop"));
    let two = subject(Method::Txn, &|| update("b").encode_to_vec());
    assert_eq!(two.all().cloned().collect::<Vec<_>>(), [keys("a", ""), keys("b", "")]);
    let compare = |key: &'static str| pb::Compare { key: key.into(), ..Default::default() };
    let guess = pb::TxnRequest { compare: vec![compare("a"), compare("secret")], ..update("a") };
    let guess = subject(Method::Txn, &|| guess.encode_to_vec());
    assert_eq!(guess.all().cloned().collect::<Vec<_>>(), [keys("a", ""), keys("secret", "")]);
}

#[test]
fn a_transaction_adds_to_a_prefix_what_it_puts_there() {
    let put = |key: &'static str, value: usize| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
            key: key.into(),
            value: vec![0; value].into(),
            ..Default::default()
        })),
    };
    let delete = pb::DeleteRangeRequest { key: "full/1".into(), ..Default::default() };
    let delete =
        pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete)) };
    let inner = pb::TxnRequest { failure: vec![put("a/1", 7)], ..Default::default() };
    let inner = pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(inner)) };
    let txn = pb::TxnRequest {
        success: vec![delete, put("a/2", 1), inner],
        failure: vec![put("b/1", 2)],
        ..Default::default()
    };
    let adds = Subject::of_txn(&txn).adds;
    let within = |prefix: &'static str| adds.within(&KeyRange::prefix(prefix.into()));
    assert_eq!(["full/", "a/", "b/", ""].map(within), [0, 260 + 266, 261, 260 + 266]);
}

#[test]
fn a_read_asks_the_node_first_unless_this_member_leads_alone() {
    let mut served = Served::new();
    let nobody = Claim::anonymous();
    let begin = |served: &Served, request| served.begin(Method::Range, &nobody, &request);
    assert!(matches!(begin(&served, range("a")), Ok(Step::Read(Read::Range(_)))));
    served.view = Arc::default();
    assert!(matches!(begin(&served, range("a")), Ok(Step::Confirm(Read::Range(_)))));
    let stale = pb::RangeRequest { serializable: true, ..range("a") };
    assert!(matches!(begin(&served, stale), Ok(Step::Read(Read::Range(_)))));
    let read = Some(pb::request_op::Request::RequestRange(range("a")));
    let txn =
        pb::TxnRequest { success: vec![pb::RequestOp { request: read }], ..Default::default() };
    let txn = served.begin(Method::Txn, &nobody, &txn);
    assert!(matches!(txn, Ok(Step::Confirm(Read::Txn(_)))), "{txn:?}");
}

#[test]
fn only_requests_that_add_data_are_refused_for_space() {
    let mut served = Served::new();
    served.quota = Some(Quota::new(1, served.world.backend.clone()));
    let nobody = Claim::anonymous();
    let grant = pb::LeaseGrantRequest::default();
    assert!(matches!(served.begin(Method::Put, &nobody, &put("a")), Ok(Step::NoSpace)));
    assert!(matches!(served.begin(Method::LeaseGrant, &nobody, &grant), Ok(Step::NoSpace)));
    let request = Some(pb::request_op::Request::RequestPut(put("a")));
    let txn = pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() };
    assert!(matches!(served.begin(Method::Txn, &nobody, &txn), Ok(Step::NoSpace)));
    let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    let delete = served.begin(Method::DeleteRange, &nobody, &delete);
    assert!(matches!(delete, Ok(Step::Propose(..))), "{delete:?}");
}

#[test]
fn a_lease_without_an_id_gets_one() {
    let served = Served::new();
    let id_of = |id| {
        let grant = pb::LeaseGrantRequest { id, ttl: 10 };
        match served.begin(Method::LeaseGrant, &Claim::anonymous(), &grant) {
            Ok(Step::Propose(_, _, body)) => pb::LeaseGrantRequest::decode(body).map(|r| r.id),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([id_of(0), id_of(0), id_of(77)], [Ok(5), Ok(6), Ok(77)]);
}

#[test]
fn permissions_are_checked_on_the_way() {
    let mut served = Served::with_users();
    let root = served.user("root");
    let ann = served.user("ann");
    let compact = pb::CompactionRequest::default();
    let revoke = pb::LeaseRevokeRequest { id: 7 };
    let nobody = Claim::new(Ok(None), 0);
    assert_eq!(served.refusal(Method::LeaseRevoke, &nobody, &revoke), Error::UserEmpty.into());
    assert_eq!(served.refusal(Method::Compact, &ann, &compact), Error::PermissionDenied.into());
    for method in [Method::HashKv, Method::Defragment, Method::MoveLeader] {
        assert_eq!(served.refusal(method, &ann, &()), Error::PermissionDenied.into());
        assert!(served.begin(method, &root, &()).is_ok());
    }
    let invalid = Claim::new(Err(Error::InvalidAuthToken), 0);
    assert_eq!(served.refusal(Method::Put, &invalid, &put("a")), Error::InvalidAuthToken.into());
    match served.begin(Method::Put, &ann, &put("b")) {
        Ok(Step::Propose(Some(user), ..)) => assert_eq!(&*user.username, "ann"),
        other => panic!("{other:?}: it is refused when it is applied"),
    }
    let read = |served: &Served, key| served.frontend().range(&ann, &range(key)).map(drop);
    assert_eq!(read(&served, "a"), Ok(()));
    assert_eq!(read(&served, "b"), Err(Error::PermissionDenied.into()));
    served.permit("b");
    assert_eq!(read(&served, "b"), Err(Error::AuthOldRevision.into()), "she logs in again");
}

#[test]
fn is_permitted_predicts_the_check_of_permissions() {
    let mut served = Served::with_users();
    served.permit_range("c/", "c0");
    let invalid = Claim::new(Err(Error::InvalidAuthToken), 0);
    let is_permitted = |claim: &Claim, method, request: Vec<u8>| {
        let mut subject = Subject::default();
        let step = served.frontend().begin(method, claim, request.into(), Some(&mut subject));
        step.is_ok_and(|step| served.frontend().is_permitted(method, claim, &step, &subject))
    };
    let op = pb::request_op::Request::RequestPut(put("a"));
    let txn =
        pb::TxnRequest { success: vec![pb::RequestOp { request: Some(op) }], ..Default::default() };
    let lock = etch_api::pb::v3lockpb::LockRequest { name: "c".into(), lease: 0 };
    let leader = etch_api::pb::v3electionpb::LeaderRequest { name: "c".into() };
    for (method, request, by_ann) in [
        (Method::Range, range("a").encode_to_vec(), true),
        (Method::Range, range("b").encode_to_vec(), false),
        (Method::Put, put("a").encode_to_vec(), false),
        (Method::DeleteRange, range("a").encode_to_vec(), false),
        (Method::Txn, txn.encode_to_vec(), false),
        (Method::LeaseGrant, Vec::new(), true),
        (Method::Lock, lock.encode_to_vec(), false),
        (Method::Leader, leader.encode_to_vec(), true),
    ] {
        assert!(is_permitted(&served.user("root"), method, request.clone()), "{method:?}");
        assert_eq!(
            is_permitted(&served.user("ann"), method, request.clone()),
            by_ann,
            "{method:?}"
        );
        assert!(!is_permitted(&Claim::new(Ok(None), 0), method, request.clone()), "{method:?}");
        assert!(!is_permitted(&invalid, method, request), "{method:?}");
    }
}

#[test]
fn a_read_that_permissions_have_overtaken_is_not_answered() {
    let served = Served::with_users();
    let ann = served.user("ann");
    assert_eq!(served.frontend().check_unchanged(&ann), Ok(()));
    let mut served = served;
    served.permit("b");
    assert_eq!(served.frontend().check_unchanged(&ann), Err(Error::AuthOldRevision));
    // Auth was off when the call began, and is on now.
    assert_eq!(served.frontend().check_unchanged(&Claim::anonymous()), Err(Error::UserEmpty));
}

/// A signed token has the auth revision at which it was issued.
#[test]
fn a_caller_has_the_permissions_of_now_unless_its_token_was_old() {
    let mut served = Served::with_users();
    let ann = served.user("ann");
    let revision = served.frontend().auth.revision();
    let old = AuthInfo { username: "ann".into(), revision: revision - 1 };
    let old = Claim::new(Ok(Some(old)), revision);
    assert!(ann.is_newest(served.frontend().auth));
    assert!(!Claim::anonymous().is_newest(served.frontend().auth), "users are on");
    served.permit("b");
    let frontend = served.frontend();
    assert!(!ann.is_newest(frontend.auth));
    let read = |claim: &Claim| {
        let claim = claim.renewed(frontend.auth);
        assert!(claim.is_newest(frontend.auth));
        frontend.range(&claim, &range("b")).map(drop)
    };
    assert_eq!(read(&ann), Ok(()));
    assert_eq!(read(&old), Err(Error::AuthOldRevision.into()));
}

#[test]
fn only_a_new_password_or_the_deletion_of_its_user_revokes_a_claim() {
    let mut served = Served::with_users();
    let add = pb::AuthUserAddRequest { name: "bob".into(), ..Default::default() };
    served.change(RequestKind::AuthUserAdd, &add);
    let auth = Arc::clone(served.world.node.state().auth());
    let first = served.user("bob");
    let grant = pb::AuthUserGrantRoleRequest { user: "bob".into(), role: "ann".into() };
    served.change(RequestKind::AuthUserGrantRole, &grant);
    served.permit("b");
    assert!(!first.may_be_revoked(&auth));
    let change = pb::AuthUserChangePasswordRequest {
        name: "bob".into(),
        hashed_password: "eA==".into(),
        ..Default::default()
    };
    served.change(RequestKind::AuthUserChangePassword, &change);
    let second = served.user("bob");
    assert!(first.may_be_revoked(&auth) && !second.may_be_revoked(&auth));
    assert!(first.has_old_password(&auth) && !second.has_old_password(&auth));
    served.change(RequestKind::AuthUserDelete, &pb::AuthUserDeleteRequest { name: "bob".into() });
    assert!(second.may_be_revoked(&auth));
    served.change(RequestKind::AuthUserAdd, &add);
    assert!(second.may_be_revoked(&auth), "another user has the name");
    assert_eq!(second.renewed(&auth).user(), Err(Error::InvalidAuthToken));
    assert!(served.user("bob").renewed(&auth).user().is_ok());
}

#[test]
fn a_learner_serves_only_local_requests() {
    let mut served = Served::new();
    served.view = Arc::default();
    served.view.set_learner(true);
    let admit = |method, request: &pb::RangeRequest| {
        served.frontend().admit(method, &request.encode_to_vec().into())
    };
    let stale = pb::RangeRequest { serializable: true, ..range("a") };
    assert_eq!(admit(Method::Range, &stale), Ok(()));
    assert_eq!(admit(Method::Status, &range("")), Ok(()));
    assert_eq!(admit(Method::Range, &range("a")), Err(Error::NotSupportedForLearner));
    assert_eq!(admit(Method::Put, &range("a")), Err(Error::NotSupportedForLearner));
}

#[test]
fn only_a_confirmed_leader_answers_for_the_time_of_leases() {
    let mut served = Served::new();
    served.change(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 10 });
    let asked = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let now_ms = served.world.now_ms;
    assert!(matches!(served.frontend().renew(7, false, now_ms), LeaseStep::Answer(10)));
    assert!(matches!(served.frontend().renew(8, false, now_ms), LeaseStep::Answer(0)));
    // With other voters, the leader may have been deposed.
    let leader = served.view.leader();
    served.view = Arc::default();
    served.view.set_leader(leader);
    assert!(matches!(served.frontend().renew(7, false, now_ms), LeaseStep::ConfirmRenewal));
    assert!(matches!(served.frontend().renew(7, true, now_ms), LeaseStep::Answer(10)));
    let life = served.frontend().time_to_live(&asked, false, now_ms);
    assert!(matches!(life, LeaseStep::Confirm));
    // Another member is the leader.
    served.view.set_leader(leader + 1);
    assert!(matches!(served.frontend().renew(7, true, now_ms), LeaseStep::AskLeader));
    let life = served.frontend().time_to_live(&asked, true, now_ms);
    assert!(matches!(life, LeaseStep::AskLeader));
}

/// A signed token has the auth revision at which it was issued. Root may list leases with an old one.
#[test]
fn an_old_token_of_root_shows_leases_and_their_keys() {
    let mut served = Served::with_users();
    served.change(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 10 });
    served.change(RequestKind::Put, &pb::PutRequest { lease: 7, ..put("a") });
    let issued = served.frontend().auth.revision();
    served.permit("c");
    let auth_revision = served.frontend().auth.revision();
    let with_old_token = |name: &str| {
        Claim::new(Ok(Some(AuthInfo { username: name.into(), revision: issued })), auth_revision)
    };
    let root = with_old_token("root");
    let ann = with_old_token("ann");
    let now_ms = served.world.now_ms;
    assert_eq!(served.frontend().leases(&root, now_ms).map(drop), Ok(()));
    assert_eq!(served.frontend().leases(&ann, now_ms).map(drop), Err(Error::AuthOldRevision));
    let asked = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let refused = served.refusal(Method::LeaseTimeToLive, &ann, &asked);
    assert_eq!(refused, Error::AuthOldRevision.into());
    assert!(served.begin(Method::LeaseTimeToLive, &root, &asked).is_ok());
    let tell = |served: &Served| {
        let life = pb::LeaseTimeToLiveResponse { id: 7, ..Default::default() };
        served.frontend().time_to_live_reply(&root, &asked, life).map(drop)
    };
    assert_eq!(tell(&served), Ok(()));
    served.permit("b");
    assert_eq!(tell(&served), Err(Error::AuthOldRevision), "the check was of other permissions");
    let reply = served.frontend().time_to_live_reply(&Claim::anonymous(), &asked, <_>::default());
    assert_eq!(reply.map(drop), Err(Error::UserEmpty), "auth was off when the call began");
}

/// A renewal's response must not show a lease as alive at or after the revision of a later write,
/// which may have revoked the lease.
#[test]
fn a_renewal_is_told_at_the_revision_before_it() {
    let mut served = Served::new();
    served.change(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 10 });
    let revision = served.frontend().check_renewal(&Claim::anonymous(), 7).expect("auth is off");
    let now_ms = served.world.now_ms;
    assert!(matches!(served.frontend().renew(7, false, now_ms), LeaseStep::Answer(10)));
    served.change(RequestKind::Put, &put("a"));
    assert_eq!(served.frontend().store.revision(), 2);
    assert_eq!(renewal_reply(revision, 7, 10).revision, 1);
}

/// invariant I10: a lease does not expire while its renewal waits for confirmation.
#[test]
fn a_renewal_counts_from_its_arrival_however_late_it_is_confirmed() {
    let mut served = Served::new();
    served.change(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 10 });
    served.view.set_sole_leader(false);
    let frontend = served.frontend();
    let now_ms = served.world.now_ms;
    assert!(matches!(frontend.renew(7, false, now_ms + 8000), LeaseStep::ConfirmRenewal));
    assert!(frontend.lessor.expired(now_ms + 12_000, 1).is_empty());
    assert!(matches!(frontend.renew(7, true, now_ms + 12_000), LeaseStep::Answer(10)));
}

#[test]
fn a_renewal_waits_until_a_new_leader_has_taken_over_the_leases() {
    let mut served = Served::new();
    served.change(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 10 });
    served.frontend().lessor.demote();
    let step = served.frontend().renew(7, true, served.world.now_ms);
    assert!(matches!(step.map(drop), LeaseStep::WaitForTerm));
}
