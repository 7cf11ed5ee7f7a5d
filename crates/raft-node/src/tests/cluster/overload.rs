//! Members of a cluster that get more writes than they can store.

use etch_api::pb::etcdserverpb::LeaseGrantRequest;

use super::*;
use crate::tuning::APPENDS_IN_FLIGHT_MAX;

/// Followers may answer heartbeats while their disks cannot keep up. The leader's memory must stay bounded, and later
/// callers must not wait for proposals that have timed out.
#[test]
fn a_leader_takes_in_no_more_than_a_majority_can_follow() {
    const VALUE: usize = 1 << 20;
    let mut cluster = Cluster::new();
    let value = Bytes::from(vec![b'v'; VALUE]);
    let put = PutRequest { key: "k".into(), value, ..PutRequest::default() }.encode_to_vec();
    cluster.members[0].node.config.max_request_bytes = 2 * VALUE;
    for caller in 0..50 {
        let leader = &mut cluster.members[0];
        leader.node.propose(&Header::default(), RequestKind::Put, &put, Some(caller));
        leader.now_ms += 200;
        cluster.exchange_in_memory(|m| m.r#type() != MessageType::MsgApp);
        let held = cluster.members[0].node.raft.log().bytes();
        assert!(held < 40 * VALUE, "{held} bytes are held");
    }
    cluster.members[0].now_ms += 100;
    cluster.exchange_in_memory(|_| true);
    let outcome = |caller| {
        let answers = &cluster.members[0].answers;
        answers.iter().find(|(c, _)| *c == caller).map(|(_, answer)| answer.is_ok())
    };
    assert_eq!((outcome(0), outcome(49)), (Some(false), Some(true)));
}

/// Bytes that may wait for the B+tree.
const TAIL: usize = 10_000;

impl Cluster {
    /// Commits this member's B+tree, which is stalled otherwise.
    fn commit(&mut self, member: usize) {
        self.members[member].commit();
        self.members[member].node.hurry_commit();
        self.exchange(&[0, 1, 2]);
    }

    /// Puts through `through` until the backlog of `member` is at its limit. Returns the number of puts.
    fn fill(&mut self, member: usize, through: usize) -> u32 {
        self.members[member].node.config.tail_bytes = TAIL;
        let mut writes = 0;
        while !self.is_full(member) {
            self.put(through, &[0, 1, 2], writes);
            writes += 1;
        }
        writes
    }

    fn is_full(&self, member: usize) -> bool {
        let tail = self.members[member].node.applier.tail().bytes;
        assert!(tail < TAIL + 1000, "{tail} bytes wait");
        tail > TAIL
    }
}

/// A follower's backlog stays bounded even if its WAL and the other members' disks are faster than
/// its B+tree.
#[test]
fn a_follower_takes_in_no_more_than_its_b_tree_can_follow() {
    let mut cluster = Cluster::new();
    let full = cluster.fill(2, 0);
    for caller in full..full + 100 {
        cluster.put(0, &[0, 1, 2], caller);
    }
    assert!(cluster.is_full(2));
    assert!(cluster.members[2].revision() < cluster.members[0].revision());
    cluster.commit(2);
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
}

/// Queued appends need an immediate turn after a B+tree commit, since there may be no other wake-up
/// before the next heartbeat.
#[test]
fn queued_appends_continue_at_once_after_a_commit() {
    let mut cluster = Cluster::new();
    let caller = cluster.fill(2, 0);
    cluster.put(0, &[0, 1, 2], caller);
    let slow = &mut cluster.members[2];
    assert!(!slow.node.appends.is_empty(), "entries wait");
    slow.commit();
    slow.node.hurry_commit();
    slow.turn();
    assert_eq!(slow.node.wake_at(), slow.now_ms);
    slow.turn();
    assert!(slow.node.appends.is_empty());
    assert!(slow.node.wake_at() > slow.now_ms, "nothing waits any more");
}

/// A leader sends an append for each heartbeat response, even without acknowledgements.
#[test]
fn entries_that_wait_for_the_b_tree_are_bounded_as_well() {
    let mut cluster = Cluster::new();
    cluster.members[0].node.config.catchup_entries = 5000;
    let caller = cluster.fill(2, 0);
    cluster.members[0].put("key", caller);
    cluster.turn(0);
    let slow = cluster.id(2);
    let is_next = |m: &&Message| m.to() == slow && m.r#type() == MessageType::MsgApp;
    let append = cluster.wire.iter().find(is_next).cloned().expect("an entry for each");
    for _ in 0..2 * APPENDS_IN_FLIGHT_MAX {
        cluster.members[2].node.step(append.clone()).expect("a valid append");
    }
    assert_eq!(cluster.members[2].node.appends.len(), APPENDS_IN_FLIGHT_MAX);
    cluster.exchange(&[0, 1, 2]);
    for caller in caller + 1..caller + 20 {
        cluster.put(0, &[0, 1, 2], caller);
    }
    assert_eq!(cluster.members[2].node.appends.len(), APPENDS_IN_FLIGHT_MAX);
    // The dropped appends are sent again.
    for _ in 0..5 {
        cluster.members[0].now_ms += 100;
        cluster.commit(2);
    }
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
}

/// The database may be on a separate disk. If only that hangs, the leader's heartbeats continue.
#[test]
fn a_leader_that_takes_in_nothing_is_replaced() {
    let mut cluster = Cluster::new();
    let caller = cluster.fill(0, 1);
    let began = cluster.members[0].now_ms;
    while cluster.members[0].node.raft.is_leader() {
        assert!(cluster.members[0].now_ms < began + 8000, "it leads on");
        cluster.members[0].now_ms += 100;
        cluster.exchange(&[0, 1, 2]);
    }
    let next = [1, 2].into_iter().find(|member| cluster.members[*member].node.raft.is_leader());
    cluster.put(next.expect("another one leads"), &[0, 1, 2], caller);
}

/// A leader with a full backlog refuses its own clients, but followers still forward proposals.
#[test]
fn a_leader_takes_in_no_more_than_its_b_tree_can_follow() {
    let mut cluster = Cluster::new();
    let caller = cluster.fill(0, 1);
    let answered = cluster.members[1].answers.len();
    for caller in caller..caller + 100 {
        cluster.members[1].put("key", caller);
        cluster.exchange(&[0, 1, 2]);
    }
    assert!(cluster.is_full(0));
    assert_eq!(cluster.members[1].answers.len(), answered, "they wait");
    cluster.commit(0);
    let answers = &cluster.members[1].answers;
    assert_eq!(answers.len(), answered + 100);
    assert!(answers.iter().all(|(_, answer)| answer.is_ok()));
}

/// A leader repeats the revocation of an expired lease every few seconds until it is applied.
#[test]
fn ends_of_leases_do_not_pile_up_while_a_leader_takes_in_nothing() {
    let mut cluster = Cluster::new();
    let grant = LeaseGrantRequest { id: 7, ttl: 2 }.encode_to_vec();
    cluster.members[0].propose(&Header::default(), RequestKind::LeaseGrant, &grant);
    let wait = |cluster: &mut Cluster, ms: u64| {
        for _ in 0..ms / 100 {
            cluster.members[0].now_ms += 100;
            cluster.exchange(&[0, 1, 2]);
        }
    };
    // Wait until the lease's TTL starts to run.
    wait(&mut cluster, 500);
    cluster.fill(0, 1);
    wait(&mut cluster, 6000);
    let leader = &cluster.members[0].node;
    assert!(leader.raft.is_leader() && leader.proposals.len() == 1, "{:?}", leader.proposals);
    assert!(leader.state().lessor().exists(7));
    cluster.commit(0);
    wait(&mut cluster, 500);
    assert!(!cluster.members[0].node.state().lessor().exists(7));
}

#[test]
fn under_a_memory_limit_forwarded_proposals_and_waiting_appends_are_bounded_in_bytes() {
    const VALUE: usize = 1 << 20;
    let mut cluster = Cluster::new();
    let value = Bytes::from(vec![b'v'; VALUE]);
    let put = PutRequest { key: "k".into(), value, ..PutRequest::default() }.encode_to_vec();
    cluster.members[1].node.config.max_request_bytes = 2 * VALUE;
    cluster.members[1].propose(&Header::default(), RequestKind::Put, &put);
    cluster.turn(1);
    let proposal = cluster.take(MessageType::MsgProp).pop().expect("the leader is asked");
    let leader = &mut cluster.members[0].node;
    leader.memory = MemoryShares(1);
    (0..50).for_each(|_| leader.step(proposal.clone()).expect("a valid proposal"));
    assert_eq!(leader.proposals.len(), 8);

    cluster.members[0].turn();
    let to = cluster.id(2);
    let is_append = |m: &&Message| m.to() == to && m.r#type() == MessageType::MsgApp;
    let append = cluster.members[0].out.messages.iter().find(is_append).cloned().expect("one");
    let follower = &mut cluster.members[2].node;
    follower.memory = MemoryShares(1);
    follower.config.tail_bytes = 0;
    let index = follower.applier.queued_to() + 1;
    let entry = raft::eraftpb::Entry { index, data: "x".into(), ..Default::default() };
    follower.queue_for_apply(vec![entry]);
    (0..50).for_each(|_| follower.step(append.clone()).expect("a valid append"));
    assert_eq!(follower.appends.len(), 8);
}

#[test]
fn an_expired_lease_goes_before_the_writes_that_fill_the_leaders_window() {
    let mut cluster = Cluster::new();
    let grant = LeaseGrantRequest { id: 7, ttl: 2 }.encode_to_vec();
    cluster.members[0].propose(&Header::default(), RequestKind::LeaseGrant, &grant);
    cluster.wait(500, &[0, 1, 2]);
    cluster.members[0].node.memory = MemoryShares(128 << 20);
    cluster.members[0].node.config.max_request_bytes = 2 << 20;
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    let put = PutRequest { key: "k".into(), value, ..PutRequest::default() }.encode_to_vec();
    for caller in 0..30 {
        let leader = &mut cluster.members[0];
        leader.node.propose(&Header::default(), RequestKind::Put, &put, Some(caller));
        leader.now_ms += 100;
        cluster.exchange_in_memory(|m| m.r#type() != MessageType::MsgApp);
    }
    let leader = &cluster.members[0].node;
    assert!(!leader.takes_proposals() && leader.proposals.len() > 1);
    assert!(leader.proposals.begins_with_leaders_own());
    cluster.wait(1000, &[0, 1, 2]);
    assert!(!cluster.members[0].node.state().lessor().exists(7));
}
