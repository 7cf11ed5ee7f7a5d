//! A member whose log is slower than those of the others.

use super::*;
use crate::tuning::BATCH_BYTES_MAX;

/// The leader, and a follower.
const ROLES: [usize; 2] = [0, 2];

impl Cluster {
    /// A cluster in which this member's WAL syncs nothing.
    fn with_stalled(member: usize) -> Self {
        let mut cluster = Cluster::new();
        cluster.members[member].log_stalls = true;
        cluster
    }

    fn end_stall(&mut self, member: usize) {
        self.members[member].log_stalls = false;
        self.exchange(ALL);
    }
}

#[test]
fn its_callers_do_not_wait_for_its_log() {
    for slow in ROLES {
        let mut cluster = Cluster::with_stalled(slow);
        (0..10).for_each(|caller| cluster.put(slow, ALL, caller));
        cluster.put(1, ALL, 10);
        cluster.members[slow].node.read(11);
        cluster.exchange(ALL);
        assert!(matches!(cluster.members[slow].answers[..], [.., (11, Ok(_))]));
        assert_eq!(cluster.members[slow].revision(), 12);
        assert_eq!(cluster.members[slow].out.log.len(), 1, "the others wait to become one write");

        // invariant I3: raft hands out the same entries now.
        cluster.end_stall(slow);
        assert_eq!(cluster.members[slow].revision(), 12);
        let node = &cluster.members[slow].node;
        assert_eq!(node.raft.applied(), node.view().applied());
    }
}

/// invariant I1: entries that the slow member has not synced do not count for a commit.
#[test]
fn one_other_member_is_not_enough() {
    for (slow, members) in [(0, [0, 1]), (2, [0, 2])] {
        let mut cluster = Cluster::with_stalled(slow);
        cluster.members[slow].put("key", 1);
        cluster.exchange(&members);
        assert!(cluster.members[slow].answers.is_empty());
        assert_eq!(cluster.members[slow].revision(), 1);
    }
}

/// invariant I4: the slow member commits its B+tree only after its WAL has the entries.
#[test]
fn its_file_waits_for_its_log_and_a_crash_loses_nothing() {
    for slow in ROLES {
        let mut cluster = Cluster::with_stalled(slow);
        // Finishes the commit of the cluster's first entries.
        cluster.members[slow].commit();
        (0..3).for_each(|caller| cluster.put(slow, ALL, caller));
        cluster.members[slow].node.hurry_commit();
        cluster.exchange(ALL);
        assert!(cluster.members[slow].out.commit.is_none());
        cluster.restart(slow);
        assert_eq!(cluster.members[slow].revision(), 1, "it had synced none of them");
        for _ in 0..50 {
            cluster.members.iter_mut().for_each(|member| member.now_ms += 100);
            cluster.exchange(ALL);
        }
        assert_eq!(cluster.members[slow].revision(), 4);
    }
}

#[test]
fn a_change_of_the_membership_waits_for_its_log() {
    let mut cluster = Cluster::with_stalled(2);
    cluster.put(0, ALL, 1);
    cluster.change(ConfChangeType::ConfChangeAddLearnerNode, &changes::learner(), false, 2);
    cluster.put(0, ALL, 3);
    assert_eq!((cluster.member_ids(2).len(), cluster.members[2].revision()), (3, 2));
    cluster.end_stall(2);
    assert_eq!((cluster.member_ids(2).len(), cluster.members[2].revision()), (4, 3));
}

/// Raft counts proposals as uncommitted until it has handed them out, and a leader limits that count.
#[test]
fn entries_stay_in_memory_until_raft_has_handed_them_out() {
    let mut cluster = Cluster::with_stalled(0);
    (0..20).for_each(|caller| cluster.put(0, ALL, caller));
    cluster.end_stall(0);
    assert_eq!(cluster.members[0].node.raft.uncommitted_bytes(), 0);
}

#[test]
fn a_leader_is_no_more_than_a_few_writes_ahead_of_its_log() {
    const PUTS: usize = 12;
    let mut cluster = Cluster::with_stalled(0);
    let value = Bytes::from(vec![b'v'; BATCH_BYTES_MAX / 4]);
    let put = PutRequest { key: "k".into(), value, ..PutRequest::default() }.encode_to_vec();
    cluster.members[0].node.config.max_request_bytes = BATCH_BYTES_MAX;
    for _ in 0..PUTS {
        cluster.members[0].node.propose(&Header::default(), RequestKind::Put, &put, Some(1));
        cluster.exchange_in_memory(|_| true);
    }
    assert_eq!(cluster.members[0].answers.len(), 1 + 4, "one write, and the bytes of one more");
    cluster.members[0].log_stalls = false;
    cluster.exchange_in_memory(|_| true);
    assert_eq!(cluster.members[0].answers.len(), PUTS);
}

/// A follower sends nothing while its disk hangs. A proposal that raft had accepted would leave
/// when the disk recovers, long after its timeout.
#[test]
fn a_follower_whose_disk_hangs_forwards_nothing_later() {
    let mut cluster = Cluster::with_stalled(2);
    (0..3).for_each(|caller| cluster.put(2, ALL, caller));
    cluster.members[2].now_ms += config(0).request_timeout_ms + 1;
    cluster.members[2].put("key", 3);
    cluster.turn(2);
    while cluster.members[2].answers.len() < 4 {
        cluster.members.iter_mut().for_each(|member| member.now_ms += 100);
        cluster.exchange(ALL);
    }
    assert!(cluster.members[2].answers[3].1.is_err());
    cluster.end_stall(2);
    assert_eq!(cluster.members[0].revision(), 4);
}
