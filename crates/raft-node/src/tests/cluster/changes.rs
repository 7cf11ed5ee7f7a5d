//! Changes of the membership: one right after another, and after a restart.

use etch_api::pb::raftpb::ConfChangeType::{
    ConfChangeAddLearnerNode, ConfChangeAddNode, ConfChangeRemoveNode,
};

use etch_state::version::ETCD;

use super::*;

/// An unreachable learner.
pub(super) fn learner() -> Member {
    let member = Member::new("", &["http://127.0.0.1:9999".into()], "", Some(1));
    Member { is_learner: true, ..member }
}

impl Cluster {
    /// Proposes a change through the first member, and waits for its success.
    pub(super) fn change(
        &mut self,
        kind: ConfChangeType,
        member: &Member,
        is_promote: bool,
        caller: u32,
    ) {
        let context = match kind {
            ConfChangeRemoveNode => Bytes::new(),
            _ => member.change_context(is_promote),
        };
        self.members[0].node.propose_change(kind, member.id, context, caller);
        for _ in 0..20 {
            self.exchange(&[0, 1, 2]);
            if let Some((_, answer)) = self.members[0].answers.iter().find(|(c, _)| *c == caller) {
                assert!(answer.is_ok(), "{answer:?}");
                return;
            }
            self.members[0].now_ms += 10;
        }
        panic!("change {caller} was never answered");
    }

    /// Restarts a member after a crash that loses all unsynced data.
    pub(super) fn restart(&mut self, member: usize) {
        let disk = self.members[member].disk.crash(Crash::LoseAll);
        self.members[member] = World::start(disk, &recovery_of(member));
    }

    pub(super) fn member_ids(&self, member: usize) -> Vec<(u64, bool)> {
        let state = self.members[member].node.state();
        state.members().iter().map(|m| (m.id, m.is_learner)).collect()
    }
}

/// Raft accepts one change at a time, so an answer must mean that the next one is accepted.
#[test]
fn i15528_a_change_right_after_an_answered_one_is_made() {
    let mut cluster = Cluster::new();
    for port in 0..5 {
        let url = format!("http://127.0.0.1:{}", 9000 + port);
        let learner = Member { is_learner: true, ..Member::new("", &[url], "", Some(1)) };
        cluster.change(ConfChangeAddLearnerNode, &learner, false, 2 * port);
        cluster.change(ConfChangeRemoveNode, &learner, false, 2 * port + 1);
    }
    assert_eq!(cluster.member_ids(0).len(), 3);
}

/// Changes that the store has already must not be applied again when the log is read after a restart.
#[test]
fn i13196_i20340_a_restart_brings_back_no_member_that_was_removed() {
    for commits in [false, true] {
        let mut cluster = Cluster::new();
        let learner = learner();
        cluster.change(ConfChangeAddLearnerNode, &learner, false, 1);
        cluster.change(ConfChangeAddNode, &learner, true, 2);
        if commits {
            cluster.members.iter_mut().for_each(World::settle);
            cluster.wire.clear();
        }
        cluster.change(ConfChangeRemoveNode, &learner, false, 3);
        let expected = cluster.member_ids(0);
        assert_eq!(expected.len(), 3);
        if commits {
            cluster.members.iter_mut().for_each(World::settle);
            cluster.wire.clear();
        }
        for member in [1, 2] {
            cluster.restart(member);
        }
        cluster.members[0].now_ms += 200;
        cluster.exchange(&[0, 1, 2]);
        cluster.put(0, &[0, 1, 2], 4);
        cluster.members[0].now_ms += 200;
        cluster.exchange(&[0, 1, 2]);
        for member in 0..3 {
            assert_eq!(cluster.member_ids(member), expected, "member {member}, {commits}");
            let state = cluster.members[member].node.state();
            assert!(state.members().is_removed(learner.id), "member {member}, {commits}");
        }
    }
}

/// The target of a transfer is unreachable and then removed. The old leader continues.
#[test]
fn i11326_leadership_for_a_member_that_is_removed_stays_where_it_is() {
    let mut cluster = Cluster::new();
    let to = cluster.id(2);
    cluster.members[0].node.transfer_leadership(to, Initiator::Leader).expect("the leader may");
    // A leader takes no proposals during a transfer, so the removal waits until the transfer times out.
    let gone = Member { id: to, ..Member::default() };
    let context = Bytes::new();
    cluster.members[0].node.propose_change(ConfChangeRemoveNode, gone.id, context, 1);
    for _ in 0..30 {
        cluster.members[0].now_ms += 100;
        cluster.exchange(&[0, 1]);
    }
    assert!(cluster.members[0].answers.iter().any(|(caller, a)| *caller == 1 && a.is_ok()));
    cluster.put(0, &[0, 1], 2);
    assert_eq!(cluster.members[0].node.view().leader(), cluster.id(0));
}

/// Pre-vote keeps a member's term from growing while it is partitioned.
#[test]
fn i9333_a_member_that_was_cut_off_unseats_no_leader() {
    let mut cluster = Cluster::new();
    let leader = cluster.id(0);
    let term = cluster.members[0].node.view().term();
    for _ in 0..100 {
        cluster.members.iter_mut().for_each(|m| m.now_ms += 100);
        cluster.exchange(&[0, 1]);
        cluster.turn(2);
        cluster.wire.clear();
    }
    assert_eq!(cluster.members[2].node.view().leader(), 0, "it has lost the leader");
    for _ in 0..30 {
        cluster.members.iter_mut().for_each(|m| m.now_ms += 100);
        cluster.exchange(&[0, 1, 2]);
    }
    for member in &cluster.members {
        assert_eq!((member.node.view().leader(), member.node.view().term()), (leader, term));
    }
}

/// A member that has not answered may not support the downgrade, and an operator who sees the lower version would
/// install the older release.
#[test]
fn a_downgrade_waits_until_all_members_have_said_what_they_run() {
    let mut cluster = Cluster::new();
    let version = |cluster: &Cluster| cluster.members[0].node.state().members().version();
    let exchange_for_a_while = |cluster: &mut Cluster| {
        for _ in 0..100 {
            cluster.members.iter_mut().for_each(|member| member.now_ms += 100);
            cluster.exchange(&[0, 1, 2]);
        }
    };
    cluster.members[0].node.set_lowest_version(Some(ETCD.cluster()));
    exchange_for_a_while(&mut cluster);
    assert_eq!(version(&cluster), Some(ETCD.cluster()));
    let downgrade = DowngradeInfoSetRequest { enabled: true, ver: "3.6.0".into() }.encode_to_vec();
    let leader = &mut cluster.members[0].node;
    leader.propose(&Header::default(), RequestKind::DowngradeInfoSet, &downgrade, None);
    leader.set_lowest_version(None);
    exchange_for_a_while(&mut cluster);
    assert_eq!(version(&cluster), Some(ETCD.cluster()));
    cluster.members[0].node.set_lowest_version(Some(ETCD.cluster()));
    exchange_for_a_while(&mut cluster);
    assert_eq!(version(&cluster).map(|v| v.to_string()), Some("3.6.0".into()));
}
