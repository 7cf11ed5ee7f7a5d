//! Proposals whose calls are canceled before the proposals are sent.

use super::*;

fn cancel(caller: u32) {
    CANCELED.with_borrow_mut(|canceled| canceled.push(caller));
}

#[test]
fn a_put_that_was_canceled_in_a_partition_never_leaves() {
    let mut cluster = Cluster::new();
    cluster.wait(2500, &[0, 1]);
    assert_eq!(cluster.members[2].node.view().leader(), 0);
    cluster.members[2].put("key", 1);
    cluster.members[2].put("key", 2);
    cluster.wait(500, &[0, 1]);
    cancel(1);
    cluster.wait(500, ALL);
    assert_eq!(cluster.outcome(2, 1), Some(Err(Error::Canceled)));
    assert_eq!(cluster.outcome(2, 2), Some(Ok(())), "a caller that still waits is served");
    assert_eq!(cluster.members[0].revision(), 2);
}

#[test]
fn canceled_puts_do_not_pile_up() {
    let mut cluster = Cluster::new();
    cluster.wait(2500, &[0, 1]);
    (0..100).for_each(|caller| cluster.members[2].put("key", caller));
    (0..100).for_each(cancel);
    cluster.wait(100, &[0, 1]);
    let node = &cluster.members[2].node;
    assert_eq!((node.proposals.len(), node.pending.len(), node.view().failed()), (0, 0, 100));
}

/// A canceled put must not reach raft, which would hold the message and send it once the new term
/// is durable.
#[test]
fn a_put_does_not_leave_when_a_new_term_becomes_durable() {
    let mut cluster = Cluster::new();
    cluster.members[2].log_stalls = true;
    let next = cluster.id(1);
    assert_eq!(cluster.members[0].node.transfer_leadership(next, Initiator::Leader), Ok(()));
    cluster.exchange(ALL);
    assert_eq!(cluster.members[2].node.view().leader(), next);
    cluster.members[2].put("key", 1);
    cluster.exchange(ALL);
    cancel(1);
    cluster.members[2].log_stalls = false;
    cluster.wait(500, ALL);
    assert_eq!(cluster.members[1].revision(), 1);
}

/// A former leader drops an old forwarded put, because it cannot know whether the client still
/// waits.
#[test]
fn a_forwarded_put_is_not_passed_on_long_after_it_arrived() {
    let mut cluster = Cluster::new();
    let proposal = cluster.hold_unbound_put(2);
    let next = cluster.id(1);
    cluster.members[0].node.step(proposal).expect("a valid proposal");
    assert_eq!(cluster.members[0].node.transfer_leadership(next, Initiator::Leader), Ok(()));
    cluster.turn(0);
    for (to, kind) in [(1, MessageType::MsgTimeoutNow), (0, MessageType::MsgVote)] {
        let id = cluster.id(to);
        let message = cluster.wire.iter().find(|m| (m.to(), m.r#type()) == (id, kind)).cloned();
        cluster.members[to].node.step(message.expect("one for each")).expect("a valid one");
        cluster.turn(to);
    }
    cluster.wait(1500, &[1, 2]);
    cluster.put(1, &[1, 2], 2);
    cluster.wait(500, ALL);
    assert_eq!(cluster.members[1].revision(), 2);
}
