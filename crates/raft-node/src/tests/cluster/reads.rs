//! Linearizable reads in a cluster of three.

use super::*;
use crate::tuning::RENEWAL_WINDOW_MAX_MS;

/// The next read-index round starts in the turn that completes the previous round. Otherwise the
/// follower might not run again before the leader's next heartbeat.
#[test]
fn the_next_round_begins_with_the_answer_to_the_last() {
    let mut cluster = Cluster::new();
    let follower = &mut cluster.members[1];
    follower.node.read(1);
    follower.turn();
    let question = follower.out.messages.pop().expect("the leader is asked");
    // The second read arrives after the first read-index round has begun.
    follower.node.read(2);
    follower.turn();
    assert!(follower.out.messages.is_empty(), "one round at a time");

    let to = cluster.id(1);
    let leader = &mut cluster.members[0];
    leader.node.step(question).expect("a valid question");
    leader.turn();
    let heartbeat = leader.out.messages.iter().position(|m| m.to() == to).expect("it asks both");
    let heartbeat = leader.out.messages.swap_remove(heartbeat);
    let follower = &mut cluster.members[1];
    follower.node.step(heartbeat).expect("a heartbeat of the leader");
    follower.turn();
    let follows = follower.out.messages.pop().expect("it is acknowledged");
    let leader = &mut cluster.members[0];
    leader.out.messages.clear();
    leader.node.step(follows).expect("a valid acknowledgement");
    leader.turn();
    let answer = leader.out.messages.pop().expect("a majority follows");

    let follower = &mut cluster.members[1];
    follower.node.step(answer).expect("a valid answer");
    follower.turn();
    assert!(matches!(follower.answers[..], [(1, Ok(_))]), "{:?}", follower.answers);
    let next: Vec<_> = follower.out.messages.iter().map(|m| m.r#type()).collect();
    assert_eq!(next, [MessageType::MsgReadIndex]);
}

/// Raft keeps a record of each `Ready` until it is reported as durable, also of one without a write.
#[test]
fn a_cluster_without_writes_remembers_nothing() {
    let mut cluster = Cluster::new();
    for caller in 0..20 {
        cluster.members[1].node.read(caller);
        cluster.members[0].now_ms += 100;
        cluster.exchange(&[0, 1, 2]);
    }
    assert_eq!(cluster.members[1].answers.len(), 20);
    for member in &mut cluster.members {
        let next = member.node.raft.take_ready().number;
        assert_eq!(next, member.node.wal.persisted_ready() + 1);
    }
}

/// A read-index request is not retried while the disk hangs, so its retry timer must not be due.
#[test]
fn a_read_does_not_keep_a_member_awake_whose_disk_hangs() {
    let mut cluster = Cluster::new();
    cluster.members[0].put("key", 1);
    cluster.turn(0);
    let to = cluster.id(1);
    let append = cluster.take(MessageType::MsgApp).into_iter().find(|m| m.to() == to);
    let follower = &mut cluster.members[1];
    follower.node.step(append.expect("an entry for each")).expect("a valid append");
    follower.node.read(1);
    follower.turn();
    assert!(!follower.out.log.is_empty(), "a write is under way, and is never done");
    assert!(follower.node.has_read_round());
    follower.now_ms += 2000;
    follower.turn();
    assert!(follower.node.has_read_round());
    assert!(follower.node.wake_at() > follower.now_ms, "there is nothing to do");
}

/// invariant I10: the renewal of lease 8 waits, unread, behind that of lease 7.
#[test]
fn no_lease_expires_while_renewals_wait_for_a_majority() {
    let mut cluster = Cluster::new();
    [7, 8, 9].into_iter().for_each(|id| cluster.grant(id));
    cluster.wait(1600, ALL);
    cluster.members[0].node.confirm_renewal(7, 1);
    cluster.wait(800, &[0]);
    while cluster.outcome(0, 1).is_none() {
        cluster.wait(50, ALL);
    }
    let lessor = Arc::clone(cluster.members[0].node.state().lessor());
    assert_eq!(lessor.renew(8, cluster.members[0].now_ms), Ok(2));
    cluster.wait(600, ALL);
    assert_eq!([8, 9].map(|id| lessor.granted_ttl(id)), [Some(2), None]);
}

impl Cluster {
    /// Runs a tick of the leader, and returns how many heartbeats are in flight, with and without a round.
    fn tick_leader(&mut self) -> (usize, usize) {
        self.members[0].now_ms += 100;
        self.turn(0);
        assert!(self.wire.iter().all(|message| message.r#type() == MessageType::MsgHeartbeat));
        let rounds = self.wire.iter().filter(|message| !message.context().is_empty()).count();
        (rounds, self.wire.len() - rounds)
    }

    fn renewal_window_end_ms(&self) -> u64 {
        self.members[0].node.view().renewal_window_end_ms()
    }
}

/// invariant I10: the window begins when the heartbeat leaves, however late the responses come.
#[test]
fn answered_heartbeats_open_the_renewal_window_while_leases_exist() {
    let mut cluster = Cluster::new();
    cluster.wait(500, ALL);
    assert_eq!(cluster.tick_leader(), (0, 2));
    cluster.grant(7);
    assert_eq!(cluster.tick_leader(), (2, 0));
    assert_eq!(cluster.renewal_window_end_ms(), 0);
    let end_ms = cluster.members[0].now_ms + RENEWAL_WINDOW_MAX_MS;
    cluster.members[0].now_ms += 80;
    cluster.exchange(ALL);
    assert_eq!(cluster.renewal_window_end_ms(), end_ms);
    cluster.wait(500, &[0]);
    assert_eq!(cluster.renewal_window_end_ms(), end_ms, "no follower has answered");
    cluster.wait(200, ALL);
    assert!(cluster.renewal_window_end_ms() > cluster.members[0].now_ms);
    assert_eq!(cluster.members[0].node.view().slow_reads(), 0);
}

#[test]
fn a_read_neither_waits_for_the_round_of_a_heartbeat_nor_uses_it() {
    let mut cluster = Cluster::new();
    cluster.wait(500, ALL);
    cluster.grant(7);
    assert_eq!(cluster.tick_leader(), (2, 0));
    let earlier = std::mem::take(&mut cluster.wire);
    cluster.members[0].node.read(1);
    cluster.turn(0);
    let own = std::mem::replace(&mut cluster.wire, earlier);
    cluster.exchange(ALL);
    assert_eq!(cluster.outcome(0, 1), None);
    cluster.wire = own;
    cluster.exchange(ALL);
    assert_eq!(cluster.outcome(0, 1), Some(Ok(())));
}
