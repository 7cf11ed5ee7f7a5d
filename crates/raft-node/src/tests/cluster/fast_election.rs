//! Elections after a leader's process has ended, its disk has hung, or it was removed.

use super::*;

/// Runs these members until one of them leads. Returns how long that took.
pub(super) fn elect(cluster: &mut Cluster, members: &[usize]) -> u64 {
    let began = cluster.members[members[0]].now_ms;
    loop {
        if members.iter().any(|m| cluster.members[*m].node.raft.is_leader()) {
            return cluster.members[members[0]].now_ms - began;
        }
        assert!(cluster.members[members[0]].now_ms < began + 10_000, "no leader after ten seconds");
        members.iter().for_each(|m| cluster.members[*m].now_ms += 10);
        cluster.exchange(members);
    }
}

#[test]
fn a_leader_whose_process_ended_is_replaced_within_a_heartbeat() {
    let mut cluster = Cluster::new();
    let lost = cluster.id(0);
    cluster.put(0, &[0, 1, 2], 1);
    for member in [1, 2] {
        cluster.members[member].node.process_ended(lost);
    }
    let took = elect(&mut cluster, &[1, 2]);
    assert!(took <= 100, "{took} ms");
    cluster.exchange(&[1, 2]);
    let new = if cluster.members[1].node.raft.is_leader() { 1 } else { 2 };
    cluster.put(new, &[1, 2], 2);
}

#[test]
fn the_loss_of_a_leader_says_who_led() {
    let mut cluster = Cluster::new();
    let lost = cluster.id(0);
    let term = cluster.members[1].node.view().term();
    cluster.members[1].node.process_ended(lost);
    cluster.turn(1);
    let notes = &cluster.members[1].out.notes;
    let last = notes.iter().rfind(|note| matches!(note, Note::Leader { .. }));
    assert_eq!(last, Some(&Note::Leader { before: lost, leader: 0, term }));
}

/// The first candidate may lack committed entries. Then the second is elected in its slot.
#[test]
fn a_member_that_misses_entries_gives_way_to_the_next() {
    let mut cluster = Cluster::new();
    let first = if cluster.id(1) < cluster.id(2) { 1 } else { 2 };
    let second = 3 - first;
    cluster.put(0, &[0, second], 1);
    let lost = cluster.id(0);
    for member in [1, 2] {
        cluster.members[member].node.process_ended(lost);
    }
    let took = elect(&mut cluster, &[1, 2]);
    assert!(cluster.members[second].node.raft.is_leader());
    assert!((100..=200).contains(&took), "{took} ms");
}

/// A firewall that refuses connections looks like an exited leader. The other members still hear
/// the leader, so the leader stays.
#[test]
fn a_false_alarm_changes_nothing() {
    let mut cluster = Cluster::new();
    let leader = cluster.id(0);
    let term = cluster.members[0].node.view().term();
    cluster.members[1].node.process_ended(leader);
    for _ in 0..100 {
        cluster.members.iter_mut().for_each(|m| m.now_ms += 30);
        cluster.exchange(&[0, 1, 2]);
    }
    for member in &cluster.members {
        let view = member.node.view();
        assert_eq!((view.leader(), view.term()), (leader, term));
    }
    cluster.put(1, &[0, 1, 2], 1);
}

/// A leader with a hung disk can still send heartbeats, so unless it is replaced its clients would
/// wait forever. The write that hangs may be the only one.
#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    for writes in [1, 2] {
        let mut cluster = Cluster::new();
        for caller in 0..writes {
            cluster.members[0].put("key", caller);
            cluster.members[0].turn();
        }
        let mut rounds = 0;
        while ![1, 2].into_iter().any(|member| cluster.members[member].node.raft.is_leader()) {
            rounds += 1;
            assert!(rounds < 100, "it leads after ten seconds, with {writes} writes under way");
            cluster.members.iter_mut().for_each(|member| member.now_ms += 100);
            cluster.members[0].turn();
            let mut said = std::mem::take(&mut cluster.members[0].out.messages);
            [1, 2].into_iter().for_each(|member| cluster.turn(member));
            said.append(&mut cluster.wire);
            for message in said {
                let to = (0..3).find(|member| cluster.id(*member) == message.to());
                let to = &mut cluster.members[to.expect("a member")];
                to.node.step(message).expect("a valid message");
            }
        }
    }
}

/// Delivers the messages for this member, and drops the others.
fn deliver(cluster: &mut Cluster, to: usize, messages: impl IntoIterator<Item = Message>) {
    let id = cluster.id(to);
    for message in messages.into_iter().filter(|m| m.to() == id) {
        cluster.members[to].node.step(message).expect("a valid message");
    }
}

/// The leader's host is shut down as soon as its removal is answered, and its unsent messages are lost.
#[test]
fn a_removed_leader_is_not_needed_for_the_next_election() {
    let mut cluster = Cluster::new();
    let founder = |n| recovery_of(n).new_member;
    cluster.change(ConfChangeType::ConfChangeRemoveNode, &founder(2), false, 1);
    let leader = &mut cluster.members[0].node;
    leader.propose_change(ConfChangeType::ConfChangeRemoveNode, founder(0).id, Bytes::new(), 2);
    loop {
        cluster.turn(0);
        let said = std::mem::take(&mut cluster.wire);
        if cluster.members[0].answers.iter().any(|(caller, _)| *caller == 2) {
            break;
        }
        assert!(!said.is_empty(), "it waits without having sent anything");
        deliver(&mut cluster, 1, said);
        cluster.turn(1);
        let answers = std::mem::take(&mut cluster.wire);
        deliver(&mut cluster, 0, answers);
    }
    elect(&mut cluster, &[1]);
    cluster.put(1, &[1], 3);
}

/// A removed leader must respond to its removal even if the other members are down.
#[test]
fn the_removal_of_a_leader_is_answered_even_without_acknowledgements() {
    let mut cluster = Cluster::new();
    let us = recovery_of(0).new_member;
    let leader = &mut cluster.members[0].node;
    leader.propose_change(ConfChangeType::ConfChangeRemoveNode, us.id, Bytes::new(), 1);
    cluster.turn(0);
    for member in [1, 2] {
        let said = cluster.wire.clone();
        deliver(&mut cluster, member, said);
    }
    cluster.wire.clear();
    [1, 2].into_iter().for_each(|member| cluster.turn(member));
    let answers = std::mem::take(&mut cluster.wire);
    deliver(&mut cluster, 0, answers);
    cluster.turn(0);
    assert!(cluster.members[0].answers.is_empty(), "the others do not know that it is committed");
    cluster.members[0].now_ms += 1000;
    cluster.turn(0);
    assert!(matches!(cluster.members[0].answers[..], [(1, Ok(_))]));
}

/// invariant I10: an etcd that is cut off renews leases for up to two election timeouts.
#[test]
fn an_early_election_extends_leases_until_the_old_leader_has_stepped_down() {
    let mut cluster = Cluster::new();
    let grant = etch_api::pb::etcdserverpb::LeaseGrantRequest { id: 7, ttl: 2 }.encode_to_vec();
    cluster.members[0].propose(&Header::default(), RequestKind::LeaseGrant, &grant);
    cluster.exchange(ALL);
    let lost = cluster.id(0);
    [1, 2].into_iter().for_each(|member| cluster.members[member].node.process_ended(lost));
    assert!(elect(&mut cluster, &[1, 2]) <= 100);
    let has_lease = |cluster: &Cluster| cluster.members[1].node.state().lessor().exists(7);
    cluster.wait(3900, &[1, 2]);
    assert!(has_lease(&cluster));
    cluster.wait(600, &[1, 2]);
    assert!(!has_lease(&cluster));
}

/// A candidate outside the fast election runs etcd or has not noticed the leader's exit, and
/// extends leases by one election timeout only.
#[test]
fn a_candidate_that_knows_of_no_early_election_gets_no_early_vote() {
    let mut cluster = Cluster::new();
    let lost = cluster.id(0);
    let term = cluster.members[0].node.view().term();
    let last = cluster.members[0].node.view().applied();
    let request = Message {
        r#type: Some(MessageType::MsgPreVote.into()),
        from: Some(cluster.id(1)),
        to: Some(cluster.id(2)),
        term: Some(term + 1),
        log_term: Some(term),
        index: Some(last),
        ..Message::default()
    };
    cluster.members[2].node.process_ended(lost);
    for (after_ms, votes) in [(0, 0), (1000, 1)] {
        cluster.members[2].now_ms += after_ms;
        cluster.turn(2);
        cluster.members[2].node.step(request.clone()).expect("a valid request");
        cluster.turn(2);
        assert_eq!(cluster.take(MessageType::MsgPreVoteResp).len(), votes);
    }
}

#[test]
fn a_member_that_has_missed_elections_tells_the_new_term() {
    let mut cluster = Cluster::new();
    for (from, to) in [(0, 1), (1, 0)] {
        let to = cluster.id(to);
        assert_eq!(cluster.members[from].node.transfer_leadership(to, Initiator::Leader), Ok(()));
        cluster.exchange(&[0, 1]);
    }
    cluster.wait(200, ALL);
    assert_eq!(cluster.leader_among(ALL), Some(0));
    assert_eq!(cluster.members[2].node.view().term(), cluster.members[0].node.view().term());
}
