//! The renewal window, and the calls that meet the end of a lease.

use std::sync::Arc;

use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
};
use etch_api::pb::raftpb::ConfChangeType::ConfChangeAddLearnerNode;
use etch_disk::backend::Batch;
use etch_mutant::Mutant;
use etch_raft_node::requests::LeaseStep;
use etch_state::lease::{Lessor, LessorConfig, RenewError};
use etch_state::members::Member;

use crate::world::{Bell, KEY, Leader, NOW_MS, apply, caller, get, state};
use crate::{DEADLOCK, check, spawn};

const ID: i64 = 7;
const TTL: i64 = 2;
const DEADLINE_MS: u64 = TTL as u64 * 1000;
const GRANT: LeaseGrantRequest = LeaseGrantRequest { id: ID, ttl: TTL };
const REVOKE: LeaseRevokeRequest = LeaseRevokeRequest { id: ID };

fn put_with_lease() -> PutRequest {
    PutRequest { key: KEY.into(), lease: ID, ..Default::default() }
}

/// Returns a leader's lessor with a lease that ends at [`DEADLINE_MS`].
fn lessor() -> Arc<Lessor> {
    let lessor = Lessor::new(LessorConfig::default());
    lessor.grant(ID, TTL, &mut Batch::default()).unwrap();
    lessor.promote(0, 0);
    lessor
}

/// Catches a `Frontend::renew` that reads the window after the lease. The learner may already have
/// applied the committed revocation.
#[test]
fn the_renewal_window_confirms_no_lease_whose_revocation_is_committed() {
    check(Mutant::RaceWindowReadAfterLease, "a revoked lease was renewed", || {
        let mut leader = Leader::new();
        leader.commit(RequestKind::LeaseGrant, &GRANT);
        leader.settle();
        let learner = Member::new("", &["http://127.0.0.1:2381".into()], "", Some(1));
        let learner = Member { is_learner: true, ..learner };
        let context = learner.change_context(false);
        leader.node.propose_change(ConfChangeAddLearnerNode, learner.id, context, caller());
        leader.settle();
        leader.node.confirm_renewal(ID, caller());
        leader.settle();
        assert!(leader.node.view().renewal_window_end_ms() > NOW_MS);

        leader.commit(RequestKind::LeaseRevoke, &REVOKE);
        let network = leader.serve(|frontend| {
            let step = frontend.renew(ID, false, NOW_MS);
            assert!(matches!(step, LeaseStep::ConfirmRenewal), "a revoked lease was renewed");
        });
        leader.settle();
        network.join().unwrap();
    });
}

/// Catches a `Frontend::time_to_live` that ignores unpublished revocations.
#[test]
fn a_lease_has_a_ttl_until_its_keys_are_gone() {
    check(Mutant::RaceLeaseEndsBeforeKeys, "the key outlives its lease", || {
        let mut leader = Leader::new();
        leader.commit(RequestKind::LeaseGrant, &GRANT);
        leader.settle();
        leader.commit(RequestKind::Put, &put_with_lease());
        leader.settle();
        leader.commit(RequestKind::LeaseRevoke, &REVOKE);
        let network = leader.serve(|frontend| {
            let request = LeaseTimeToLiveRequest { id: ID, keys: true };
            match frontend.time_to_live(&request, false, NOW_MS) {
                LeaseStep::Answer(life) if life.ttl == -1 => {
                    assert_eq!((life.granted_ttl, life.keys.len()), (0, 0));
                    assert_eq!(get(frontend.store), None, "the key outlives its lease");
                }
                LeaseStep::Answer(life) => {
                    assert_eq!((life.granted_ttl, life.keys.len()), (TTL, 1))
                }
                step => assert!(matches!(step, LeaseStep::WaitForRevocation)),
            }
        });
        leader.settle();
        network.join().unwrap();
    });
}

/// Catches a `Lessor::leases` that ignores unpublished revocations.
#[test]
fn a_lease_is_listed_until_its_keys_are_gone() {
    check(Mutant::RaceLeaseUnlistedBeforeKeys, "the key outlives its lease", || {
        let mut state = state();
        apply(&mut state, RequestKind::LeaseGrant, &GRANT);
        apply(&mut state, RequestKind::Put, &put_with_lease());
        let shared = (*state).clone();
        let network = spawn(move || match shared.lessor().leases(NOW_MS).as_slice() {
            [] => assert_eq!(get(shared.store()), None, "the key outlives its lease"),
            listed => assert_eq!(listed, [ID]),
        });
        apply(&mut state, RequestKind::LeaseRevoke, &REVOKE);
        network.join().unwrap();
    });
}

/// Catches a `Lessor::wait_revoked` that releases its lock before it adds the waiter.
#[test]
fn a_revocation_wakes_the_renewal_that_waits_for_it() {
    check(Mutant::RaceWaiterAddedLate, DEADLOCK, || {
        let lessor = lessor();
        let shared = Arc::clone(&lessor);
        let network = spawn(move || {
            let bell = Arc::new(Bell::default());
            if shared.wait_revoked(ID, bell.clone()) {
                bell.wait();
            }
            assert_eq!(shared.renew(ID, DEADLINE_MS), Err(RenewError::NotFound));
        });
        lessor.revoke(ID, &mut Batch::default()).unwrap();
        lessor.published();
        network.join().unwrap();
    });
}

/// Catches a removed wake-up for live leases in `Lessor::more_expired`.
#[test]
fn a_late_renewal_does_not_wait_forever_if_an_earlier_one_saves_the_lease() {
    check(Mutant::RaceRenewedLeaseAwaited, DEADLOCK, || {
        let lessor = lessor();
        let shared = Arc::clone(&lessor);
        let earlier = spawn(move || shared.renew(ID, DEADLINE_MS - 1));
        let bell = Arc::new(Bell::default());
        let waits = lessor.renew(ID, DEADLINE_MS).is_err() && lessor.wait_revoked(ID, bell.clone());
        assert_eq!(earlier.join().unwrap(), Ok(TTL));
        assert!(lessor.expired(DEADLINE_MS, 1).is_empty());
        if waits {
            bell.wait();
        }
    });
}
