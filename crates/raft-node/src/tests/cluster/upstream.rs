//! Regression tests for etcd's bugs in clusters that fit no other file, by issue number.

use etch_api::pb::raftpb::ConfChangeType::{ConfChangeAddLearnerNode, ConfChangeRemoveNode};

use super::changes::learner;
use super::*;

/// After a removal is answered, a linearizable read on another member does not show the removed member.
#[test]
fn i18929_a_read_knows_of_the_removal_before_it() {
    let mut cluster = Cluster::new();
    let gone = learner();
    cluster.change(ConfChangeAddLearnerNode, &gone, false, 1);
    cluster.members[0].node.propose_change(ConfChangeRemoveNode, gone.id, Bytes::new(), 2);
    cluster.exchange(&[0, 1]);
    assert!(
        cluster.members[0].answers.iter().any(|(caller, answer)| *caller == 2 && answer.is_ok())
    );
    let knows =
        |cluster: &Cluster| cluster.members[2].node.state().members().get(gone.id).is_some();
    assert!(knows(&cluster), "it has heard nothing of the removal");

    cluster.members[2].node.read(7);
    while cluster.members[2].answers.is_empty() {
        cluster.members.iter_mut().for_each(|member| member.now_ms += 100);
        [0, 1].into_iter().for_each(|member| cluster.turn(member));
        // One turn at a time, so that an answer before the removal is applied would show.
        let reader = &mut cluster.members[2];
        reader.turn();
        reader.sync();
        cluster.wire.append(&mut reader.out.messages);
        for message in std::mem::take(&mut cluster.wire) {
            if let Some(to) = (0..3).find(|member| cluster.id(*member) == message.to()) {
                cluster.members[to].node.step(message).expect("a valid message");
            }
        }
    }
    assert!(matches!(cluster.members[2].answers[..], [(7, Ok(_))]));
    assert!(!knows(&cluster), "the removed member is still shown");
}

/// Messages can be reordered. A late acknowledgement must not lower a follower's progress.
#[test]
fn i1761_a_late_acknowledgement_takes_nothing_back() {
    let mut cluster = Cluster::new();
    let from = cluster.id(1);
    let to = cluster.id(0);
    let matched =
        |cluster: &Cluster| cluster.members[0].node.raft.replica(from).expect("a member").matched;
    let early = matched(&cluster);
    cluster.put(0, &[0, 1, 2], 1);
    let now = matched(&cluster);
    assert!(early < now);
    let term = Some(cluster.members[0].node.view().term());
    for reject in [false, true] {
        let late = Message {
            r#type: Some(MessageType::MsgAppResp.into()),
            from: Some(from),
            to: Some(to),
            term,
            index: Some(early),
            reject: Some(reject),
            reject_hint: Some(early - 1),
            ..Message::default()
        };
        cluster.members[0].node.step(late).expect("a valid message");
        cluster.turn(0);
        assert_eq!(matched(&cluster), now, "a rejection: {reject}");
    }
    cluster.put(0, &[0, 1], 2);
}

/// A leader drops entries before its first raft snapshot. A member that needs them gets the database.
#[test]
fn i18459_the_log_is_cut_before_the_first_snapshot() {
    let mut cluster = Cluster::new();
    for member in &mut cluster.members {
        member.node.config.snapshot_count = u64::MAX / 2;
    }
    let (message, incoming) = cluster.fall_behind();
    assert_eq!(cluster.members[0].node.view().snapshot_index(), 0);
    cluster.members[2].commit();
    assert_eq!(cluster.members[2].node.install(message, incoming), Ok(true));
    cluster.turn(2);
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
}

/// A learner that was added and never started has no entries, and must not be promoted.
#[test]
fn i15097_a_learner_that_never_started_is_not_ready() {
    let mut cluster = Cluster::new();
    let absent = learner();
    cluster.change(ConfChangeAddLearnerNode, &absent, false, 1);
    cluster.members[0].node.check_learner(absent.id, 2);
    cluster.turn(0);
    assert_eq!(cluster.members[0].answers.last(), Some(&(2, Err(Error::LearnerNotReady))));
}

/// The context of a heartbeat is opaque to followers: etcd 3.7 keeps a counter in it.
#[test]
fn i9893_the_context_of_a_heartbeat_comes_back_as_it_was() {
    let mut cluster = Cluster::new();
    let context = Bytes::from_static(b"\x00\x01\xff\x00\x00\x00\x00\x07");
    let heartbeat = Message {
        r#type: Some(MessageType::MsgHeartbeat.into()),
        from: Some(cluster.id(0)),
        to: Some(cluster.id(1)),
        term: Some(cluster.members[0].node.view().term()),
        context: Some(context.clone()),
        ..Message::default()
    };
    cluster.members[1].node.step(heartbeat).expect("a valid message");
    cluster.turn(1);
    let answers = cluster.take(MessageType::MsgHeartbeatResp);
    assert_eq!(
        answers.iter().map(|answer| answer.context.clone()).collect::<Vec<_>>(),
        [Some(context)]
    );
}
