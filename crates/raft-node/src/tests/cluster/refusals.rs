//! Snapshots, messages and promotions that a member refuses.

use etch_state::members::Admission;
use etch_state::offline;

use super::super::steps::{read, shared, small, write};
use super::*;

/// Loads a copy of the database that `member` has received for the snapshot at `index`.
fn received_again(member: &World, index: u64) -> Incoming {
    let Recovery { snap_dir, backend, state, .. } = recovery();
    let disk = shared(&member.disk);
    let received = snap::Snapshotter::new(Arc::clone(&disk), &snap_dir).db_path(index);
    let copy = snap_dir.join("copy");
    write(&member.disk, &copy, &read(&member.disk, received));
    Incoming::open(&disk, &copy, backend, &state).expect("the file is whole")
}

#[test]
fn a_snapshot_is_refused_without_its_own_database() {
    let mut cluster = Cluster::new();
    let (mut message, incoming) = cluster.fall_behind();
    let node = &mut cluster.members[2].node;
    assert_eq!(node.step(message.clone()), Err(Refusal::Kind(MessageType::MsgSnap)));
    let metadata = message.snapshot.as_mut().and_then(|snapshot| snapshot.metadata.as_mut());
    metadata.expect("a snapshot").index = Some(incoming.index() + 1);
    assert!(matches!(node.install(message, incoming), Err(Refusal::Broken(_))));
    assert_eq!(node.raft.accepted_snapshot(), None);
}

#[test]
fn a_second_snapshot_is_refused_while_the_first_is_installed() {
    let mut cluster = Cluster::new();
    let (message, first) = cluster.fall_behind();
    let member = &mut cluster.members[2];
    let second = received_again(member, first.index());
    member.commit();
    assert_eq!(member.node.install(message.clone(), first), Ok(true));
    assert_eq!(member.node.install(message, second), Ok(false));
    cluster.turn(2);
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
}

#[test]
fn a_follower_cannot_begin_a_transfer_of_the_leadership() {
    let mut cluster = Cluster::new();
    let message = Message {
        r#type: Some(MessageType::MsgTransferLeader.into()),
        from: Some(cluster.id(1)),
        to: Some(cluster.id(0)),
        term: Some(cluster.members[0].node.view().term()),
        ..Message::default()
    };
    let refusal = Refusal::Kind(MessageType::MsgTransferLeader);
    assert_eq!(cluster.members[0].node.step(message), Err(refusal));
    cluster.exchange(ALL);
    assert_eq!(cluster.leader_among(ALL), Some(0));
}

#[test]
fn a_follower_does_not_judge_the_progress_of_a_learner() {
    let mut cluster = Cluster::new();
    cluster.members[1].node.check_learner(7, 1);
    cluster.turn(1);
    assert_eq!(cluster.outcome(1, 1), Some(Err(Error::NotLeader)));
}

#[test]
fn a_promotion_needs_a_majority_of_started_voters() {
    for (started, is_strict, refusal) in
        [(2, true, None), (1, true, Some(Error::MemberNotEnoughStarted)), (1, false, None)]
    {
        // A member has no name until its first start.
        let members = [1, 2, 3, 4].map(|id| {
            let name = if id <= started { format!("m{id}") } else { String::new() };
            Member { id, name, is_learner: id == 4, ..Member::default() }
        });
        let file = Bolt::open(shared(&MemDisk::new()), Path::new("/db"), small().backend).unwrap();
        file.commit(&mut offline::new_cluster(&file.snapshot(), &members, 4, 1).unwrap()).unwrap();
        let table = Members::load(&file.snapshot()).unwrap();
        let admission = Admission { table: &table, us: 1, is_strict, connected_for: &|_| None };
        assert_eq!(admission.check_promote(4).err(), refusal);
    }
}
