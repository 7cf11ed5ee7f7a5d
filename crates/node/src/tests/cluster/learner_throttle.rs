//! How fast a member gets the entries that it has missed during a snapshot.

use super::changes::learner;
use super::*;

/// A leader, and a member that has just got the database.
struct Behind {
    cluster: Cluster,
    member: u64,
    /// The last entry of that database, and the last one that was sent since.
    from: u64,
    sent: u64,
}

impl Behind {
    fn learner(missed: u32) -> Self {
        let mut cluster = Cluster::new();
        cluster.change(ConfChangeType::ConfChangeAddLearnerNode, &learner(), false, 1);
        Self::new(cluster, learner().id, missed)
    }

    fn new(mut cluster: Cluster, member: u64, missed: u32) -> Self {
        let leader = &mut cluster.members[0];
        let from = leader.node.view().applied() + 1;
        leader.node.retention.snapshot_began(member, from);
        leader.node.unreachable(member);
        (0..=missed).for_each(|caller| leader.put("key", 100 + caller));
        cluster.exchange_in_memory(|message| message.to() != member);
        assert_eq!(cluster.members[0].node.view().applied(), from + u64::from(missed));
        let mut behind = Self { cluster, member, from, sent: from };
        behind.confirm();
        behind
    }

    /// The leader gets a proposal, which the voters commit. The learner is sent 456 entries before.
    fn commit(&mut self, propose: impl FnOnce(&mut World)) {
        assert_eq!(self.after(10), 456);
        propose(&mut self.cluster.members[0]);
        self.cluster.exchange_in_memory(|message| message.to() != self.member);
    }

    /// The member confirms what it was sent.
    fn confirm(&mut self) {
        let leader = &mut self.cluster.members[0].node;
        let answer = Message {
            r#type: Some(MessageType::MsgAppResp.into()),
            from: Some(self.member),
            to: Some(leader.id()),
            term: Some(leader.view().term()),
            index: Some(self.sent),
            ..Message::default()
        };
        leader.step(answer).expect("a valid message");
    }

    /// Advances the clock, and returns how many entries the member was sent in all.
    fn after(&mut self, ms: u64) -> u64 {
        let leader = &mut self.cluster.members[0];
        leader.now_ms += ms;
        leader.turn();
        let ours = leader.out.messages.extract_if(.., |message| message.to() == self.member);
        for entry in ours.flat_map(|message| message.entries) {
            assert_eq!(entry.index(), self.sent + 1, "each is sent once, in order");
            self.sent += 1;
        }
        self.sent - self.from
    }
}

#[test]
fn a_learner_gets_them_bit_by_bit_without_having_to_ask() {
    let mut behind = Behind::learner(1000);
    assert_eq!(behind.after(0), 256);
    behind.confirm();
    assert_eq!(behind.after(0), 256, "an answer brings no more");
    for step in 1..=18 {
        let leader = &behind.cluster.members[0];
        assert_eq!(leader.node.wake_at(), leader.now_ms + 2);
        assert_eq!(behind.after(2), 256 + 40 * step);
    }
    assert_eq!(behind.after(2), 1000);
    assert!(behind.cluster.members[0].node.learner_throttle.is_none());
}

#[test]
fn many_entries_are_held_back_for_a_second_at_the_most() {
    let mut behind = Behind::learner(30_000);
    assert_eq!(behind.after(500), 256 + 15_000);
    assert_eq!(behind.after(500), 30_000);
}

#[test]
fn writes_go_on_meanwhile() {
    let mut behind = Behind::learner(1000);
    behind.commit(|leader| leader.put("key", 7));
    assert!(matches!(behind.cluster.members[0].answers.last(), Some((7, Ok(_)))));
    assert_eq!(behind.after(2), 496);
    assert_eq!(behind.after(40), 1001);
}

#[test]
fn a_voter_gets_them_at_once() {
    let cluster = Cluster::new();
    let voter = cluster.id(2);
    assert_eq!(Behind::new(cluster, voter, 1000).after(0), 1000);
}

/// The majority may depend on that one.
#[test]
fn nothing_is_held_back_once_a_voter_needs_it() {
    let mut behind = Behind::learner(1000);
    assert_eq!(behind.after(0), 256);
    let voter = behind.cluster.id(2);
    behind.cluster.members[0].node.raft.rewind_replica(voter, behind.from + 10);
    assert_eq!(behind.after(2), 1000);
}

#[test]
fn a_learner_may_be_removed_meanwhile() {
    let mut behind = Behind::learner(1000);
    let (kind, id) = (ConfChangeType::ConfChangeRemoveNode, learner().id);
    behind.commit(|leader| {
        leader.node.propose_change(kind, id, Bytes::new(), 7);
    });
    assert!(behind.cluster.members[0].node.conf_state.learners.is_empty());
    assert_eq!(behind.after(2), 456);
    assert!(behind.cluster.members[0].node.learner_throttle.is_none());
}
