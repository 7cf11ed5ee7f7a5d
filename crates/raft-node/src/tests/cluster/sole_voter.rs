//! Clusters that shrink to one voter, and grow from one.

use etch_api::pb::raftpb::ConfChangeType::{ConfChangeAddLearnerNode, ConfChangeRemoveNode};

use super::*;

const BOTH: &[usize] = &[0, 1];

impl Cluster {
    /// The first two members, after the removal of the third.
    fn of_two() -> Self {
        let mut cluster = Cluster::new();
        cluster.change(ConfChangeRemoveNode, &recovery_of(2).new_member, false, 100);
        cluster
    }

    /// Proposes a removal as caller 1.
    fn begin_removal(&mut self, through: usize, member: usize) {
        let id = self.id(member);
        self.members[through].node.propose_change(ConfChangeRemoveNode, id, Bytes::new(), 1);
    }
}

/// invariant I8: the learner may have applied the put, and shown it to a client.
#[test]
fn a_read_beside_a_learner_waits_for_the_commit_index() {
    let mut cluster = Cluster::of_two();
    cluster.change(ConfChangeRemoveNode, &recovery_of(1).new_member, false, 101);
    cluster.change(ConfChangeAddLearnerNode, &changes::learner(), false, 102);
    cluster.members[0].job_stalls = true;
    cluster.members[0].put("key", 1);
    cluster.exchange(&[0]);
    cluster.members[0].node.read(2);
    cluster.exchange(&[0]);
    assert!(!cluster.members[0].node.is_sole_leader());
    assert_eq!(cluster.outcome(0, 2), None);
    cluster.members[0].job_stalls = false;
    cluster.exchange(&[0]);
    assert_eq!(cluster.outcome(0, 2), Some(Ok(())));
}

#[test]
fn the_last_member_reads_without_a_read_index_once_it_is_as_far_as_the_removed_one() {
    let mut cluster = Cluster::of_two();
    cluster.members[0].job_stalls = true;
    cluster.begin_removal(0, 1);
    cluster.members[0].put("key", 2);
    cluster.exchange(BOTH);
    assert_eq!(cluster.outcome(0, 1), Some(Ok(())));
    assert!(cluster.members[1].revision() > cluster.members[0].revision());
    assert!(!cluster.members[0].node.is_sole_leader());
    cluster.members[0].job_stalls = false;
    cluster.exchange(BOTH);
    assert!(cluster.members[0].node.is_sole_leader());
}

/// The remaining member crashes as soon as the removal is answered, or a removed follower knows of it.
#[test]
fn a_crash_after_a_shrink_to_one_voter_leaves_a_member_that_serves() {
    for (through, removed) in [(0, 1), (1, 1), (0, 0), (1, 0)] {
        let mut cluster = Cluster::of_two();
        let remaining = 1 - removed;
        cluster.begin_removal(through, removed);
        let is_known = |c: &Cluster| {
            c.outcome(through, 1).is_some() || removed == 1 && c.member_ids(1).len() == 1
        };
        for round in 1.. {
            assert!(round < 100, "no answer");
            // The remaining member's disk is slower than the network.
            cluster.members[remaining].log_stalls = round % 10 != 0;
            BOTH.iter().for_each(|member| cluster.turn(*member));
            if is_known(&cluster) {
                break;
            }
            for message in std::mem::take(&mut cluster.wire) {
                let to = usize::from(message.to() == cluster.id(1));
                cluster.members[to].node.step(message).expect("a valid message");
            }
        }
        cluster.restart(remaining);
        cluster.wait(100, &[remaining]);
        cluster.put(remaining, &[remaining], 2);
    }
}

#[test]
fn heartbeats_go_on_while_the_commit_of_a_removal_is_withheld() {
    let mut cluster = Cluster::of_two();
    cluster.begin_removal(0, 1);
    cluster.turn(0);
    cluster.members[0].log_stalls = true;
    cluster.wait(600, BOTH);
    let [leader, follower] = [0, 1].map(|member| &cluster.members[member].node.raft);
    assert!(follower.committed() < leader.committed() && follower.silent_ticks() <= 1);
}

/// A leader that crashes during the sync may restart as removed, and can then no longer tell the
/// other voter of the commit.
#[test]
fn a_leader_sends_the_commit_of_its_own_removal_before_its_sync() {
    let mut cluster = Cluster::of_two();
    cluster.begin_removal(0, 0);
    cluster.turn(0);
    cluster.members[0].log_stalls = true;
    cluster.exchange(BOTH);
    cluster.wait(100, &[1]);
    cluster.put(1, &[1], 2);
}
