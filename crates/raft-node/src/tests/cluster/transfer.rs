//! Writes while the leadership moves from one member to another.

use super::*;

/// A proposal that reaches a leader during or just after a transfer is forwarded to the next leader. Otherwise its
/// caller would wait for the whole request timeout.
#[test]
fn a_write_outlives_the_leader_that_it_was_sent_to() {
    for is_replaced in [false, true] {
        let mut cluster = Cluster::new();
        let proposal = cluster.hold_unbound_put(2);
        let next = cluster.id(1);
        assert_eq!(cluster.members[0].node.transfer_leadership(next, Initiator::Leader), Ok(()));
        if is_replaced {
            cluster.turn(0);
            for (to, kind) in [(1, MessageType::MsgTimeoutNow), (0, MessageType::MsgVote)] {
                let id = cluster.id(to);
                let message = cluster.take(kind).into_iter().find(|m| m.to() == id);
                cluster.members[to].node.step(message.expect("one for each")).expect("a valid one");
                cluster.turn(to);
            }
            assert_eq!(cluster.members[0].node.view().leader(), 0);
        }
        cluster.members[0].node.step(proposal).expect("a valid proposal");
        cluster.exchange(&[0, 1, 2]);
        assert!(cluster.members[1].node.raft.is_leader());
        let answers = &cluster.members[2].answers;
        assert!(matches!(answers[..], [(SINGLE_ATTEMPT, Ok(_))]), "{answers:?}");
    }
}
