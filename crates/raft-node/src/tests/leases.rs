//! Lease expiry: when clients are told, and which leader may revoke a lease.

use std::sync::atomic::{AtomicI64, Ordering};

use etch_api::internal::decode_entry;
use etch_api::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    LeaseGrantRequest,
};
use etch_api::pb::raftpb::{Message, MessageType};
use etch_state::lease::RenewError;
use etch_state::mvcc::Store;
use etch_state::watch::Wake;

use super::*;
use crate::Connection;
use crate::tuning::{LEASES_PER_BATCH_MAX, PENDING_PROPOSALS_MAX};

/// Records the store's revision when it is woken.
struct Witness {
    store: Arc<Store>,
    seen: AtomicI64,
}

impl Wake for Witness {
    fn wake(&self) {
        self.seen.store(self.store.revision(), Ordering::Release);
    }
}

/// A keep-alive of an expired lease is answered once the lease's keys are seen to be gone, not before.
#[test]
fn the_end_of_a_lease_is_told_when_its_keys_are_gone() {
    let mut world = World::open(MemDisk::new());
    let grant = LeaseGrantRequest { id: 7, ttl: 2 }.encode_to_vec();
    world.node.propose(&Header::default(), RequestKind::LeaseGrant, &grant, None);
    let put = PutRequest { key: "a".into(), lease: 7, ..PutRequest::default() }.encode_to_vec();
    world.node.propose(&Header::default(), RequestKind::Put, &put, None);
    world.settle();
    assert_eq!(world.revision(), 2);
    let lessor = Arc::clone(world.node.state().lessor());
    let store = Arc::clone(world.node.state().store());
    while lessor.renew(7, 0) != Err(RenewError::Expired) {
        world.now_ms += 100;
        world.node.advance(world.now_ms);
        world.turn();
    }
    let witness = Arc::new(Witness { store, seen: AtomicI64::new(0) });
    assert!(lessor.wait_revoked(7, Arc::clone(&witness) as Arc<dyn Wake>));
    world.settle();
    assert_eq!(witness.seen.load(Ordering::Acquire), 3, "the revision that took the key away");
    assert_eq!(lessor.renew(7, 0), Err(RenewError::NotFound));
}

/// A leader with a stalled disk finds a lease expired, and is deposed before it can propose the revocation. Its
/// successor has restarted the lease's time, so the revocation must not be forwarded.
#[test]
fn i15247_a_deposed_leader_ends_no_lease() {
    let mut world = World::open(MemDisk::new());
    let grant = LeaseGrantRequest { id: 7, ttl: 2 }.encode_to_vec();
    world.node.propose(&Header::default(), RequestKind::LeaseGrant, &grant, None);
    world.settle();
    // The first write never ends, so further proposals are queued. If it could be repeated, the second
    // put would wait for it.
    for caller in [SINGLE_ATTEMPT, 2] {
        world.put("a", caller);
        world.turn();
    }
    let lessor = Arc::clone(world.node.state().lessor());
    while lessor.renew(7, 0) != Err(RenewError::Expired) {
        world.now_ms += 100;
        world.turn();
    }
    assert_eq!(world.node.proposals.len(), 2, "a put, and the end of the lease");
    let heartbeat = Message {
        r#type: Some(MessageType::MsgHeartbeat.into()),
        from: Some(2),
        to: Some(world.node.id()),
        term: Some(world.node.view().term() + 1),
        ..Message::default()
    };
    world.node.step(heartbeat).expect("a heartbeat of the new leader");
    for _ in 0..3 {
        world.turn();
        world.sync();
    }
    assert_eq!(world.node.view().leader(), 2);
    let forwarded = |message: &&Message| message.r#type() == MessageType::MsgProp;
    let forwarded: Vec<&Message> = world.out.messages.iter().filter(forwarded).collect();
    let entries: usize = forwarded.iter().map(|message| message.entries.len()).sum();
    assert_eq!(entries, 1, "only the client's put is forwarded");
}

/// With auth, every member checks the permission for a revocation. Only root may revoke any lease, so the node proposes
/// as root; otherwise members of different releases would diverge.
#[test]
fn i11689_a_lease_ends_in_the_name_of_root() {
    let mut world = World::open(MemDisk::new());
    let user = || "root".to_owned();
    let add = AuthUserAddRequest {
        name: user(),
        hashed_password: "eA==".into(),
        ..AuthUserAddRequest::default()
    };
    let role = AuthRoleAddRequest { name: user() };
    let grant = AuthUserGrantRoleRequest { user: user(), role: user() };
    for (kind, body) in [
        (RequestKind::AuthUserAdd, add.encode_to_vec()),
        (RequestKind::AuthRoleAdd, role.encode_to_vec()),
        (RequestKind::AuthUserGrantRole, grant.encode_to_vec()),
        (RequestKind::AuthEnable, AuthEnableRequest {}.encode_to_vec()),
    ] {
        world.propose(&Header::default(), kind, &body);
    }
    world.settle();
    let auth_revision = world.node.state().auth().revision();
    let root = Header { id: 0, username: "root", auth_revision };
    let grant = LeaseGrantRequest { id: 7, ttl: 2 }.encode_to_vec();
    world.propose(&root, RequestKind::LeaseGrant, &grant);
    let put = PutRequest { key: "a".into(), lease: 7, ..PutRequest::default() }.encode_to_vec();
    world.propose(&root, RequestKind::Put, &put);
    world.settle();
    assert_eq!(world.revision(), 2);
    let mut ended = None;
    while ended.is_none() {
        world.now_ms += 100;
        world.turn();
        let entries = world.out.log.iter().flat_map(|write| &write.batch.entries);
        let decoded = entries.filter_map(|entry| decode_entry(entry.data.as_ref()?).ok());
        ended = decoded
            .filter(|entry| entry.kind == Some(RequestKind::LeaseRevoke))
            .map(|entry| (String::from_utf8(entry.username.to_vec()).unwrap(), entry.auth_revision))
            .next();
        world.sync();
    }
    assert_eq!(ended, Some((user(), auth_revision)));
    world.settle();
    assert_eq!(world.revision(), 3, "its key is gone");
}

#[test]
fn a_long_heartbeat_interval_does_not_slow_the_expiry_of_leases() {
    let mut world = World::open(MemDisk::new());
    world.node.config.heartbeat_ms = 1000;
    world.settle();
    // Without pending changes, no commit wakes the node.
    world.node.hurry_commit();
    world.settle();
    world.now_ms += 1000;
    world.turn();
    assert_eq!(world.node.wake_at(), world.now_ms + crate::tuning::LEASE_POLL_INTERVAL_MS);
}

/// Lets five batches of leases expire, and returns how many leases remain before the next poll.
fn remaining_after_one_poll(connections: Vec<Connection>) -> usize {
    const COUNT: usize = 5 * LEASES_PER_BATCH_MAX;
    let mut world = World::open(MemDisk::new());
    world.settle();
    world.node.set_connected(connections);
    for id in 1..=COUNT as i64 {
        let grant = LeaseGrantRequest { id, ttl: 2 }.encode_to_vec();
        world.node.propose(&Header::default(), RequestKind::LeaseGrant, &grant, None);
    }
    world.settle();
    let lessor = Arc::clone(world.node.state().lessor());
    assert_eq!(lessor.len(), COUNT);
    world.now_ms += 3000;
    world.turn();
    // The clock stands still, so no further poll is due.
    for _ in 0..50 {
        let handed_out = lessor.counts().expired.load(Ordering::Relaxed) as usize;
        assert!(handed_out <= COUNT - lessor.len() + LEASES_PER_BATCH_MAX, "one batch at a time");
        world.sync();
        world.turn();
    }
    lessor.len()
}

#[test]
fn leases_that_expire_together_are_revoked_without_a_pause_unless_a_member_runs_etcd() {
    assert_eq!(remaining_after_one_poll(Vec::new()), 0);
    let etcd = Connection {
        member: 7,
        since_ms: 0,
        is_etch: false,
        is_etcd: true,
        avoids_leadership: false,
        has_inbound_stream: true,
        has_outbound_stream: true,
    };
    assert_eq!(remaining_after_one_poll(vec![etcd]), 4 * LEASES_PER_BATCH_MAX);
}

#[test]
fn a_checkpoint_that_an_overloaded_leader_refuses_does_not_delay_renewals() {
    for (writes, renewal) in [(0, Err(RenewError::Checkpointed)), (PENDING_PROPOSALS_MAX, Ok(60))] {
        let mut recovery = recovery();
        recovery.state.leases.checkpoint_interval_ms = Some(2000);
        let mut world = steps::lead(MemDisk::new(), &recovery);
        let grant = LeaseGrantRequest { id: 7, ttl: 60 }.encode_to_vec();
        world.propose(&Header::default(), RequestKind::LeaseGrant, &grant);
        world.settle();
        for _ in 0..writes {
            world.node.pending.register(Some(1), u64::MAX, 0);
        }
        (0..3).for_each(|_| world.settle());
        assert_eq!(world.node.state().lessor().renew(7, world.now_ms), renewal);
    }
}
