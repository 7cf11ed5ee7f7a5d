//! Proposals that are lost with the leader, or arrive after its term (invariant I19).

use super::*;
use crate::Connection;

impl Cluster {
    pub(super) fn connect(&mut self, member: usize, is_etch: bool) {
        let others = ALL.iter().filter(|other| **other != member);
        let to = |other: &usize| Connection {
            member: self.id(*other),
            since_ms: 0,
            is_etch,
            is_etcd: !is_etch,
            avoids_leadership: false,
            has_inbound_stream: true,
            has_outbound_stream: true,
        };
        let connections = others.map(to).collect();
        self.members[member].node.set_connected(connections);
    }

    /// Puts a key through a follower, and takes the proposal off the wire.
    fn hold_put(&mut self, through: usize, caller: u32) -> Message {
        self.members[through].put("key", caller);
        self.members[through].now_ms += 10;
        self.turn(through);
        self.take(MessageType::MsgProp).pop().expect("the leader is asked")
    }

    /// Like [`Cluster::hold_put`], but the proposal has no term and is not repeated, as if the follower ran etcd.
    pub(super) fn hold_unbound_put(&mut self, through: usize) -> Message {
        Message { term: None, ..self.hold_put(through, SINGLE_ATTEMPT) }
    }

    /// Lets the last two members elect a leader, and commit an entry of its term.
    fn lose_leader(&mut self) {
        let lost = self.id(0);
        [1, 2].into_iter().for_each(|member| self.members[member].node.process_ended(lost));
        fast_election::elect(self, &[1, 2]);
        self.wait(200, &[1, 2]);
    }

    fn hand_over(&mut self, from: usize, to: usize, among: &[usize]) {
        let next = self.id(to);
        assert_eq!(self.members[from].node.transfer_leadership(next, Initiator::Leader), Ok(()));
        self.wait(200, among);
        assert_eq!(self.leader_among(among), Some(to));
    }

    /// Begins the call of a client that hangs up right after its request.
    fn hang_up(&mut self, member: usize, caller: u32) {
        self.members[member].now_ms += 1;
        HUNG_UP.with_borrow_mut(|all| all.push((caller, self.members[member].now_ms)));
    }

    /// The number of puts that a member has applied.
    fn puts(&self, member: usize) -> i64 {
        self.members[member].revision() - 1
    }
}

#[test]
fn lost_puts_are_applied_once_and_in_their_order() {
    let mut cluster = Cluster::new();
    for (member, caller) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
        cluster.hold_put(member, caller);
    }
    cluster.lose_leader();
    for member in [1, 2] {
        let answers = &cluster.members[member].answers;
        assert!(matches!(answers[..], [(1, Ok(_)), (2, Ok(_))]), "{answers:?}");
    }
    assert_eq!(cluster.puts(1), 4);
}

#[test]
fn a_deposed_leader_proposes_its_overwritten_entry_again() {
    let mut cluster = Cluster::new();
    cluster.members[0].put("key", 1);
    cluster.exchange(&[0]);
    cluster.lose_leader();
    cluster.wait(300, ALL);
    assert_eq!((cluster.outcome(0, 1), cluster.puts(1)), (Some(Ok(())), 1));
}

#[test]
fn a_late_proposal_is_dropped_also_if_its_leader_leads_again() {
    for leads_again in [false, true] {
        let mut cluster = Cluster::new();
        let late = cluster.hold_put(2, 1);
        cluster.hand_over(0, 1, ALL);
        assert_eq!(cluster.outcome(2, 1), Some(Ok(())));
        if leads_again {
            cluster.hand_over(1, 0, ALL);
        }
        cluster.members[0].node.step(late).expect("a valid proposal");
        cluster.wait(200, ALL);
        assert_eq!(cluster.puts(1), 1);
    }
}

#[test]
fn a_proposal_that_waits_in_the_leaders_queue_ends_with_the_term() {
    let mut cluster = Cluster::new();
    let queued = cluster.hold_put(2, 1);
    cluster.members[0].node.step(queued).expect("a valid proposal");
    cluster.hand_over(0, 1, ALL);
    assert_eq!((cluster.outcome(2, 1), cluster.puts(1)), (Some(Ok(())), 1));
}

#[test]
fn a_put_that_the_next_leader_has_is_not_repeated_while_apply_is_behind() {
    let mut cluster = Cluster::new();
    let proposal = cluster.hold_put(2, 1);
    cluster.members[0].node.step(proposal).expect("a valid proposal");
    cluster.exchange(&[0, 1]);
    cluster.members[2].job_stalls = true;
    cluster.lose_leader();
    cluster.members[2].job_stalls = false;
    cluster.wait(200, &[1, 2]);
    assert_eq!((cluster.outcome(2, 1), cluster.puts(1)), (Some(Ok(())), 1));
}

#[test]
fn a_put_that_a_snapshot_may_contain_times_out() {
    let mut cluster = Cluster::new();
    let proposal = cluster.hold_put(2, 1);
    cluster.members[0].node.step(proposal).expect("a valid proposal");
    let (message, incoming) = cluster.fall_behind();
    let puts = cluster.puts(0);
    cluster.members[2].commit();
    assert_eq!(cluster.members[2].node.install(message, incoming), Ok(true));
    cluster.exchange(ALL);
    cluster.lose_leader();
    cluster.wait(7000, &[1, 2]);
    let outcome = cluster.outcome(2, 1);
    assert!(matches!(outcome, Some(Err(Error::Timeout | Error::TimeoutDueToLeaderFail))));
    assert_eq!(cluster.puts(1), puts);
}

#[test]
fn a_lost_put_whose_call_has_ended_is_not_repeated() {
    let mut cluster = Cluster::new();
    cluster.hold_put(2, 1);
    CANCELED.with_borrow_mut(|canceled| canceled.push(1));
    cluster.lose_leader();
    assert_eq!((cluster.outcome(2, 1), cluster.puts(1)), (Some(Err(Error::Canceled)), 0));
}

#[test]
fn a_client_that_has_hung_up_may_wait_for_a_batch() {
    let mut cluster = Cluster::new();
    cluster.hold_put(2, 1);
    cluster.hang_up(2, 2);
    cluster.members[2].put("key", 2);
    cluster.turn(2);
    assert_eq!(cluster.members[2].node.proposals.len(), 1);
    cluster.wait(200, ALL);
    assert_eq!(cluster.outcome(2, 2), Some(Ok(())));
}

#[test]
fn a_client_that_has_hung_up_does_not_get_the_next_leader() {
    let mut cluster = Cluster::new();
    (1..=3).for_each(|caller| cluster.hang_up(2, caller));
    // The first put is lost, the second waits in the queue, and the third reaches the node late.
    cluster.hold_put(2, 1);
    cluster.members[2].node.set_connected(Vec::new());
    cluster.members[2].put("key", 2);
    cluster.turn(2);
    cluster.connect(2, true);
    cluster.lose_leader();
    cluster.members[2].put("key", 3);
    cluster.wait(200, &[1, 2]);
    assert_eq!([1, 2, 3].map(|caller| cluster.outcome(2, caller)), [Some(Err(Error::NoLeader)); 3]);
    assert_eq!(cluster.puts(1), 0);
}

#[test]
fn a_lost_put_keeps_its_place_and_holds_back_no_other_member() {
    for (slow, other) in [(1, 2), (2, 1)] {
        let mut cluster = Cluster::new();
        cluster.hold_put(slow, 1);
        cluster.members[slow].job_stalls = true;
        cluster.lose_leader();
        cluster.members[slow].put("key", 2);
        cluster.members[other].put("key", 3);
        // If the slow member leads, proposals wait until its apply counts as stalled.
        cluster.wait(1200, &[1, 2]);
        assert_eq!((cluster.outcome(other, 3), cluster.puts(other)), (Some(Ok(())), 1));
        cluster.members[slow].job_stalls = false;
        cluster.wait(200, &[1, 2]);
        let answers = &cluster.members[slow].answers;
        assert!(matches!(answers[..], [(1, Ok(_)), (2, Ok(_))]), "{answers:?}");
    }
}

#[test]
fn a_lost_put_is_not_repeated_after_a_later_put_was_applied() {
    let mut cluster = Cluster::new();
    cluster.hold_put(2, 1);
    cluster.wait(100, ALL);
    cluster.put(2, ALL, 2);
    cluster.lose_leader();
    assert_eq!((cluster.outcome(2, 1), cluster.puts(1)), (None, 1));
}

#[test]
fn a_caller_can_ask_for_a_single_attempt() {
    let mut cluster = Cluster::new();
    cluster.hold_put(2, SINGLE_ATTEMPT);
    cluster.lose_leader();
    assert_eq!(cluster.puts(1), 0);
}

#[test]
fn a_member_that_is_cut_off_remembers_the_programs_of_the_others() {
    let mut cluster = Cluster::new();
    for is_etch in [true, false] {
        cluster.connect(2, is_etch);
        cluster.members[2].node.set_connected(Vec::new());
        assert_eq!(cluster.members[2].node.view().has_only_etch(), is_etch);
    }
}

/// With the leader gone, this removal would cost the quorum.
#[test]
fn a_lost_change_of_the_membership_is_not_repeated() {
    let mut cluster = Cluster::new();
    let other = recovery_of(1).new_member;
    let kind = ConfChangeType::ConfChangeRemoveNode;
    cluster.members[2].put("key", 1);
    cluster.members[2].node.propose_change(kind, other.id, other.change_context(false), 2);
    cluster.turn(2);
    let terms: Vec<u64> = cluster.take(MessageType::MsgProp).iter().map(Message::term).collect();
    assert_eq!(terms, [cluster.members[0].node.view().term(), 0]);
    cluster.lose_leader();
    assert_eq!([1, 2].map(|caller| cluster.outcome(2, caller)), [Some(Ok(())), None]);
    assert_eq!(cluster.members[2].node.membership.voters().len(), 3);
}
