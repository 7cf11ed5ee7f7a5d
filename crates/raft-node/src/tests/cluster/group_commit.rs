//! Group commit: proposals that arrive while a batch is in flight.

use super::*;

impl Cluster {
    /// Gives a member a put of its own and a forwarded one.
    fn two_more(&mut self, member: usize, forwarded: &Message) {
        self.members[member].put("key", 2);
        self.members[member].node.step(forwarded.clone()).expect("a valid message");
    }

    /// The number of entries in each append that was sent to this member.
    fn appended(&mut self, to: usize) -> Vec<usize> {
        let to = self.id(to);
        let appends = self.take(MessageType::MsgApp).into_iter().filter(|m| m.to() == to);
        appends.map(|m| m.entries.len()).filter(|count| *count > 0).collect()
    }

    /// Gives the leader these puts at once, and returns how many are committed while no time passes.
    fn burst(&mut self, puts: u32) -> usize {
        (0..puts).for_each(|caller| self.members[0].put("key", caller));
        let before = self.members[0].revision();
        self.exchange(&[0, 1, 2]);
        (self.members[0].revision() - before) as usize
    }

    /// Makes the leader send a first batch. Returns a proposal that the third member forwards.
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
    assert!(cluster.appended(1).is_empty(), "the first batch is in flight");

    // Replicate the first batch to a majority.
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

/// Under low load, a timer would cost each write another wake-up, just when the acknowledgements arrive.
#[test]
fn a_batch_that_nothing_waits_for_sets_no_timer() {
    let mut cluster = Cluster::new();
    cluster.members[0].put("key", 1);
    cluster.turn(0);
    let leader = &cluster.members[0];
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
