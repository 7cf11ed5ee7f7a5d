//! Proposals that come in while others are under way.

use super::*;

impl Cluster {
    /// A member's own put, and one that another member passes on to it.
    fn two_more(&mut self, member: usize, forwarded: &Message) {
        self.members[member].put("key", 2);
        self.members[member].node.step(forwarded.clone()).expect("a valid message");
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
        let forwarded = self.take(MessageType::MsgProp).pop().expect("a proposal");
        self.members[0].put("key", 1);
        self.turn(0);
        forwarded
    }
}

#[test]
fn proposals_wait_while_a_batch_is_in_flight() {
    let mut cluster = Cluster::new();
    let forwarded = cluster.begin();
    let first = cluster.wire.clone();
    assert_eq!(cluster.appended(1), [1]);
    cluster.two_more(0, &forwarded);
    cluster.turn(0);
    assert!(cluster.appended(1).is_empty(), "the first write is under way");
    assert!(cluster.members[0].node.batch_waits());

    // A majority has it.
    let second = cluster.id(1);
    for message in first.into_iter().filter(|m| m.to() == second) {
        cluster.members[1].node.step(message).expect("a valid message");
    }
    cluster.turn(1);
    for answer in cluster.take(MessageType::MsgAppResp) {
        cluster.members[0].node.step(answer).expect("a valid message");
    }
    cluster.turn(0);
    assert_eq!(cluster.appended(1).iter().sum::<usize>(), 2, "both leave in one batch");
}

/// At low load each write would cost a wake-up more, just when the answers of the other members come in.
#[test]
fn a_batch_that_nothing_waits_for_sets_no_timer() {
    let mut cluster = Cluster::new();
    cluster.members[0].put("key", 1);
    cluster.turn(0);
    let leader = &cluster.members[0];
    assert!(!leader.node.batch_waits(), "the next proposal has to set the timer");
    assert!(leader.node.wake_at() > leader.now_ms + 2, "there is nothing to do");
}

#[test]
fn proposals_do_not_wait_long_for_members_that_are_far_away() {
    let mut cluster = Cluster::new();
    let forwarded = cluster.begin();
    assert_eq!(cluster.appended(1), [1]);
    cluster.two_more(0, &forwarded);
    cluster.turn(0);
    assert!(cluster.appended(1).is_empty());
    let leader = &mut cluster.members[0];
    assert!(leader.node.wake_at() <= leader.now_ms + 2);
    leader.now_ms = leader.node.wake_at();
    cluster.turn(0);
    assert_eq!(cluster.appended(1), [2]);
}

#[test]
fn no_proposal_waits_while_the_members_are_idle() {
    let mut cluster = Cluster::new();
    for puts in [200, 1, 6, 200, 90, 6, 6] {
        assert_eq!(cluster.burst(puts), puts as usize, "no time has passed");
    }
}

#[test]
fn a_follower_waits_for_its_last_batch_and_not_for_one_that_was_lost() {
    let mut cluster = Cluster::new();
    cluster.members[2].put("lost", 1);
    cluster.turn(2);
    cluster.wire.clear();
    cluster.members[2].put("key", 2);
    cluster.turn(2);
    assert!(cluster.wire.is_empty(), "it may still be in flight");
    cluster.members[2].now_ms += 2;
    (3..6).for_each(|caller| cluster.put(2, &[0, 1, 2], caller));
}
