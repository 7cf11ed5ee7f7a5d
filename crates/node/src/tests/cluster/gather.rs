//! Proposals that come in while others are under way.

use super::*;

impl Cluster {
    /// A member's own put, and one that another member passes on to it.
    fn two_more(&mut self, member: usize, passed_on: &Message) {
        self.members[member].put("key", 2);
        self.members[member].node.step(passed_on.clone()).expect("a good message");
    }

    /// The entries of each append that has left for this member.
    fn appended(&mut self, to: usize) -> Vec<usize> {
        let to = self.id(to);
        let appends = self.take(MessageType::MsgApp).into_iter().filter(|m| m.to() == to);
        appends.map(|m| m.entries.len()).filter(|count| *count > 0).collect()
    }

    /// So many puts reach the leader at once. Returns how many entries it sends then; these are committed.
    fn burst(&mut self, puts: u32) -> usize {
        (0..puts).for_each(|caller| self.members[0].put("key", caller));
        let before = self.members[0].revision();
        self.exchange(&[0, 1, 2]);
        (self.members[0].revision() - before) as usize
    }

    /// What the third member passes on to the leader, and the leader's first write, which has left.
    fn begin(&mut self) -> Message {
        self.members[2].put("key", 1);
        self.turn(2);
        let passed_on = self.take(MessageType::MsgProp).pop().expect("a proposal");
        self.members[0].put("key", 1);
        self.turn(0);
        passed_on
    }
}

#[test]
fn proposals_gather_while_a_batch_is_on_its_way_to_a_majority() {
    let mut cluster = Cluster::new();
    let passed_on = cluster.begin();
    let first = cluster.wire.clone();
    assert_eq!(cluster.appended(1), [1]);
    cluster.two_more(0, &passed_on);
    cluster.turn(0);
    assert!(cluster.appended(1).is_empty(), "the first write is under way");
    assert_eq!(cluster.members[0].node.room_in_batch(), usize::MAX);

    // A majority has it.
    let second = cluster.id(1);
    for message in first.into_iter().filter(|m| m.to() == second) {
        cluster.members[1].node.step(message).expect("a good message");
    }
    cluster.turn(1);
    for answer in cluster.take(MessageType::MsgAppResp) {
        cluster.members[0].node.step(answer).expect("a good message");
    }
    cluster.turn(0);
    assert_eq!(cluster.appended(1).iter().sum::<usize>(), 2, "both leave in one batch");
}

/// At low load each write would cost a wake-up more, just when the answers of the other members come in.
#[test]
fn a_batch_that_nothing_joins_wakes_nobody() {
    let mut cluster = Cluster::new();
    cluster.members[0].put("key", 1);
    cluster.turn(0);
    let leader = &cluster.members[0];
    assert_eq!(leader.node.room_in_batch(), 0, "the next proposal has to set the timer");
    assert!(leader.node.wake_at() > leader.now_ms + 2, "there is nothing to do");
}

#[test]
fn proposals_do_not_wait_long_for_members_that_are_far_away() {
    let mut cluster = Cluster::new();
    let passed_on = cluster.begin();
    assert_eq!(cluster.appended(1), [1]);
    cluster.two_more(0, &passed_on);
    cluster.turn(0);
    assert!(cluster.appended(1).is_empty());
    let leader = &mut cluster.members[0];
    assert!(leader.node.wake_at() <= leader.now_ms + 2);
    leader.now_ms = leader.node.wake_at();
    cluster.turn(0);
    assert_eq!(cluster.appended(1), [2]);
}

#[test]
fn with_many_writers_a_batch_waits_for_half_of_them() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.burst(200), 200);
    assert_eq!(cluster.burst(90), 0);
    assert_eq!(cluster.members[0].node.room_in_batch(), 9);
    assert_eq!(cluster.burst(9), 0);
    assert_eq!(cluster.burst(1), 100);
}

#[test]
fn with_fewer_writers_a_batch_waits_for_none() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.burst(127), 127);
    assert_eq!(cluster.burst(1), 1);
}

#[test]
fn a_single_writer_waits_once_after_a_burst() {
    let mut cluster = Cluster::new();
    cluster.burst(200);
    assert_eq!(cluster.burst(1), 0);
    let leader = &mut cluster.members[0];
    assert!(leader.node.wake_at() <= leader.now_ms + 10);
    leader.now_ms += 10;
    assert_eq!(cluster.burst(0), 1);
    assert_eq!(cluster.burst(1), 1);
}

#[test]
fn a_batch_waits_longer_only_while_many_writers_remain() {
    for (puts, wait_ms) in [(31, 10), (32, 20)] {
        let mut cluster = Cluster::new();
        cluster.burst(200);
        assert_eq!(cluster.burst(puts), 0);
        cluster.members[0].now_ms += wait_ms - 1;
        assert_eq!(cluster.burst(0), 0);
        cluster.members[0].now_ms += 1;
        assert_eq!(cluster.burst(0), puts as usize);
    }
}

/// A client that collects garbage, or waits for a processor, sends next to nothing for a moment.
#[test]
fn batches_are_large_again_after_a_pause_of_the_writers() {
    let mut cluster = Cluster::new();
    cluster.burst(200);
    cluster.members[0].now_ms += 10;
    assert_eq!(cluster.burst(1), 1);
    assert_eq!(cluster.burst(10), 10);
    assert_eq!(cluster.burst(10), 0);
    assert_eq!(cluster.burst(90), 100);
}

#[test]
fn a_follower_with_many_proposals_under_way_forwards_less_often() {
    for (under_way, wait_ms) in [(31, 2), (32, 5)] {
        let mut cluster = Cluster::new();
        let mut forwards = |puts: u32, after_ms: u64| {
            (0..puts).for_each(|caller| cluster.members[2].put("key", caller));
            cluster.members[2].now_ms += after_ms;
            cluster.turn(2);
            !cluster.take(MessageType::MsgProp).is_empty()
        };
        assert!(forwards(under_way, 0));
        assert!(!forwards(1, wait_ms - 1));
        assert!(forwards(0, 1));
    }
}

#[test]
fn a_burst_is_forgotten_within_half_a_second() {
    let mut cluster = Cluster::new();
    cluster.burst(200);
    for _ in 0..5 {
        cluster.members[0].now_ms += 100;
        assert_eq!(cluster.burst(10), 10);
    }
    assert_eq!(cluster.burst(10), 10);
}
