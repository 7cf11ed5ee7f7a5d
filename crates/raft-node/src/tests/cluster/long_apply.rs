//! Entries that take long to apply: raft, renewals and timeouts go on meanwhile.

use etch_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget};
use etch_api::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, TxnRequest,
};

use super::*;
use crate::job::{Job, Outcome};

impl Cluster {
    /// Grants a lease of two seconds.
    pub(super) fn grant(&mut self, id: i64) {
        let grant = LeaseGrantRequest { id, ttl: 2 }.encode_to_vec();
        self.members[0].propose(&Header::default(), RequestKind::LeaseGrant, &grant);
        self.exchange(ALL);
    }

    /// Proposes a put as caller 0, and makes `members` hang while they apply the put.
    fn stall_apply(&mut self, members: &[usize]) {
        members.iter().for_each(|member| self.members[*member].job_stalls = true);
        self.members[0].put("key", 0);
        self.exchange(ALL);
    }

    fn resume_apply(&mut self) {
        self.members.iter_mut().for_each(|member| member.job_stalls = false);
        self.exchange(ALL);
    }
}

#[test]
fn the_leader_stays_and_calls_time_out() {
    let mut cluster = Cluster::new();
    let term = cluster.members[0].node.view().term();
    cluster.stall_apply(ALL);
    cluster.members[1].node.read(1);
    cluster.wait(10_000, ALL);
    assert!(cluster.members.iter().all(|member| member.node.view().term() == term));
    assert_eq!(cluster.leader_among(ALL), Some(0));
    assert_eq!(cluster.outcome(0, 0), Some(Err(Error::Timeout)));
    assert_eq!(cluster.outcome(1, 1), Some(Err(Error::Timeout)));
    cluster.resume_apply();
    assert!(cluster.members.iter().all(|member| member.revision() == 2));
}

/// invariant I10: a follower may have answered the grant or the revocation already.
#[test]
fn a_renewal_waits_only_for_entries_about_its_lease() {
    let mut cluster = Cluster::new();
    [7, 8].into_iter().for_each(|id| cluster.grant(id));
    cluster.stall_apply(&[0]);
    cluster.grant(9);
    let revoke = LeaseRevokeRequest { id: 8 }.encode_to_vec();
    cluster.members[0].propose(&Header::default(), RequestKind::LeaseRevoke, &revoke);
    cluster.exchange(ALL);
    (7..10).for_each(|id| cluster.members[0].node.confirm_renewal(id.into(), id));
    cluster.members[0].node.read(10);
    let answered = |c: &Cluster| [7, 8, 9, 10].map(|caller| c.outcome(0, caller) == Some(Ok(())));
    cluster.turn(0);
    assert_eq!(answered(&cluster), [false; 4], "no majority has confirmed the leader");
    cluster.exchange(ALL);
    assert_eq!(answered(&cluster), [true, false, false, false]);
    cluster.resume_apply();
    assert_eq!(answered(&cluster), [true; 4]);
}

#[test]
fn entries_that_wait_to_be_applied_are_bounded() {
    let mut cluster = Cluster::new();
    cluster.members[0].node.config.tail_bytes = 1000;
    cluster.stall_apply(&[0]);
    for caller in 1..100 {
        cluster.members[0].put("key", caller);
        cluster.exchange(ALL);
    }
    assert!(cluster.members[0].node.applier.backlog().bytes < 1100);
    assert_eq!(cluster.outcome(0, 99), Some(Err(Error::TooManyRequests)));
}

#[test]
fn only_requests_for_single_keys_make_a_quick_job() {
    for (range_end, is_quick) in [("", true), ("z", false)] {
        let mut cluster = Cluster::new();
        cluster.members[0].job_stalls = true;
        let delete =
            DeleteRangeRequest { key: "a".into(), range_end: range_end.into(), prev_kv: false };
        let body = delete.encode_to_vec();
        cluster.members[0].propose(&Header::default(), RequestKind::DeleteRange, &body);
        cluster.exchange(ALL);
        assert_eq!(cluster.members[0].out.job.as_ref().map(Job::is_quick), Some(is_quick));
    }
}

#[test]
fn only_the_member_of_the_caller_builds_a_response() {
    let mut cluster = Cluster::new();
    cluster.put(0, ALL, 1);
    cluster.members.iter_mut().for_each(|member| member.job_stalls = true);
    let delete = DeleteRangeRequest { key: "key".into(), prev_kv: true, ..Default::default() };
    let kind = RequestKind::DeleteRange;
    let body = delete.encode_to_vec();
    cluster.members[1].node.propose(&Header::default(), kind, &body, Some(2));
    cluster.exchange(ALL);
    let has_key = |member: &mut World| {
        let done = member.out.job.take().expect("the delete").run();
        let Some(Outcome::Applied { results, .. }) = done.outcome else { panic!("no entries") };
        let body = &results[0].result.as_ref().expect("it is deleted").body;
        body.windows(3).any(|bytes| bytes == b"key")
    };
    assert_eq!(cluster.members.iter_mut().map(has_key).collect::<Vec<_>>(), [false, true, false]);
}

#[test]
fn a_change_of_the_membership_waits_until_the_leader_has_applied_the_one_before() {
    let mut cluster = Cluster::new();
    cluster.stall_apply(&[0]);
    let learner = changes::learner();
    let add = (ConfChangeType::ConfChangeAddLearnerNode, learner.change_context(false));
    for (caller, (kind, context)) in
        (1..).zip([add, (ConfChangeType::ConfChangeRemoveNode, Bytes::new())])
    {
        cluster.members[1].node.propose_change(kind, learner.id, context, caller);
        cluster.exchange(ALL);
    }
    assert_eq!([1, 2].map(|caller| cluster.outcome(1, caller)), [Some(Ok(())), None]);
    cluster.resume_apply();
    assert_eq!(cluster.outcome(1, 2), Some(Ok(())));
}

#[test]
fn a_burst_of_small_requests_with_much_work_is_answered_in_pieces() {
    for (range_end, target) in [("", CompareTarget::Value), ("z", CompareTarget::Mod)] {
        let mut world = World::open(MemDisk::new());
        world.node.config.max_request_bytes = 1 << 20;
        let put =
            PutRequest { key: "k".into(), value: vec![1; 500_000].into(), ..Default::default() };
        world.propose(&Header::default(), RequestKind::Put, &put.encode_to_vec());
        (0..4000).for_each(|n| world.put(&format!("k{n}"), 0));
        world.settle();
        world.answers.clear();
        let compare = Compare {
            key: put.key,
            range_end: range_end.into(),
            target: target.into(),
            result: CompareResult::Greater.into(),
            ..Default::default()
        };
        let txn = TxnRequest { compare: vec![compare; 10], ..Default::default() }.encode_to_vec();
        (0..16)
            .for_each(|n| world.node.propose(&Header::default(), RequestKind::Txn, &txn, Some(n)));
        world.job_stalls = true;
        world.turn();
        world.sync();
        world.turn();
        let job = world.out.job.take().expect("the transactions");
        assert!(!job.is_quick());
        world.node.job_done(job.run());
        world.turn();
        assert!((1..10).contains(&world.answers.len()), "{} answers", world.answers.len());
        world.job_stalls = false;
        world.turn();
        assert!(world.answers.iter().map(|(caller, _)| *caller).eq(0..16));
    }
}
