//! What the node and apply publish for the network threads: indexes, revisions and permissions.

use std::sync::Arc;

use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::{AuthRoleAddRequest, CompactionRequest, PutRequest};
use etch_mutant::Mutant;
use etch_state::auth::CachedView;

use crate::world::{KEY, Leader, apply, get, put, state};
use crate::{check, spawn};

/// Catches `Relaxed` in place of `Release` in the setters of `View`.
#[test]
fn a_thread_that_sees_an_applied_index_sees_its_revision() {
    check(Mutant::RaceViewRelaxed, "a stale revision", || {
        let mut leader = Leader::new();
        leader.commit(RequestKind::Put, &PutRequest { key: KEY.into(), ..Default::default() });
        let index = leader.node.view().committed();
        let network = leader.serve(move |frontend| {
            if frontend.view.applied() == index {
                assert_eq!(frontend.store.revision(), 2, "a stale revision");
            }
        });
        leader.settle();
        network.join().unwrap();
    });
}

/// Catches a `WriteBatch::finish` that stores the revision before the values.
#[test]
fn a_published_revision_can_be_read() {
    check(Mutant::RaceRevisionBeforeValues, "the read failed", || {
        let mut state = state();
        put(&mut state, KEY);
        let store = Arc::clone(state.store());
        let network = spawn(move || {
            let revision = store.revision();
            assert!(get(&store) >= Some(revision));
        });
        put(&mut state, KEY);
        network.join().unwrap();
    });
}

/// Catches a `Store::read` that does not check for a compaction after it has read.
#[test]
fn a_read_that_a_compaction_overtakes_finds_its_key() {
    check(Mutant::RaceCompactionUnnoticed, "the key is missing", || {
        let mut state = state();
        put(&mut state, KEY);
        let store = Arc::clone(state.store());
        let network = spawn(move || assert!(get(&store).is_some(), "the key is missing"));
        put(&mut state, KEY);
        apply(
            &mut state,
            RequestKind::Compaction,
            &CompactionRequest { revision: 3, physical: false },
        );
        state.compaction_step(10).unwrap();
        network.join().unwrap();
    });
}

/// Catches an `Auth::hold` that relies on the generation alone. The check after a read compares
/// only the auth revision, so it would not notice the old permissions.
#[test]
fn a_thread_that_sees_an_auth_revision_uses_its_permissions() {
    check(Mutant::RaceCachedPermissions, "old permissions", || {
        let mut state = state();
        let auth = Arc::clone(state.auth());
        let mut cached = CachedView::default();
        auth.hold(&mut cached);
        let network = spawn(move || {
            let revision = auth.revision();
            assert!(auth.hold(&mut cached).revision() >= revision, "old permissions");
        });
        apply(&mut state, RequestKind::AuthRoleAdd, &AuthRoleAddRequest { name: "role".into() });
        network.join().unwrap();
    });
}
