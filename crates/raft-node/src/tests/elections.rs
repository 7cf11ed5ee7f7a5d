//! Elections in special situations: which members may campaign, and which messages may leave before the log is durable.

use etch_api::pb::raftpb::{ConfChange, ConfChangeType, EntryType, Message, MessageType};

use super::*;
use crate::{Note, Role};

/// An unreachable member.
fn other(is_learner: bool) -> Member {
    let member = Member::new("", &["http://127.0.0.1:9999".into()], "", Some(1));
    Member { is_learner, ..member }
}

/// One of two voters, and an append in which the other one, as the leader, removes itself.
fn last_voter() -> (World, Message) {
    let mut world = World::open(MemDisk::new());
    let other = other(false);
    let kind = ConfChangeType::ConfChangeAddNode;
    let context = other.change_context(false);
    world.node.propose_change(kind, other.id, context, 1);
    world.settle();
    let term = world.node.raft.term() + 1;
    let last = world.node.raft.last_index();
    let removal = ConfChange::of(9, ConfChangeType::ConfChangeRemoveNode, other.id, Bytes::new());
    let data = Bytes::from(removal.encode_to_vec());
    let append = Message {
        r#type: Some(MessageType::MsgApp.into()),
        from: Some(other.id),
        to: Some(world.node.id()),
        term: Some(term),
        index: Some(last),
        log_term: Some(term - 1),
        entries: vec![raftpb::Entry::typed(EntryType::EntryConfChange, term, last + 1, data)],
        commit: Some(last + 1),
        ..Message::default()
    };
    (world, append)
}

/// Builds the append that the removed leader sends after `removal`.
fn next(removal: &Message) -> Message {
    let term = removal.term();
    let index = removal.index() + 1;
    let entries = vec![raftpb::Entry::normal(term, index + 1, Bytes::new())];
    Message { index: Some(index), log_term: Some(term), entries, ..removal.clone() }
}

/// A removed leader may send a little more. raft-rs panics if a sole voter leads with a log that is not durable.
#[test]
fn rs489_the_last_voter_stands_once_its_log_is_durable() {
    let (mut world, removal) = last_voter();
    assert_eq!(world.node.step(removal.clone()), Ok(()));
    world.turn();
    world.sync();
    assert_eq!(world.node.step(next(&removal)), Ok(()));
    world.turn();
    assert_eq!(world.node.state().members().len(), 1, "the removal is applied");
    assert!(world.node.raft.persisted_index() < world.node.raft.last_index());
    world.turn();
    let now = Message {
        r#type: Some(MessageType::MsgTimeoutNow.into()),
        entries: Vec::new(),
        ..removal.clone()
    };
    assert_eq!(world.node.step(now), Ok(()));
    world.settle();
    assert!(world.node.view().is_sole_leader());
}

/// A sole voter leads before its term is durable. After a crash it could lead in the same term again with other
/// entries, so a learner must not have received the first ones.
#[test]
fn r8_no_message_leaves_before_its_term_is_durable() {
    let mut world = World::open(MemDisk::new());
    let learner = other(true);
    let kind = ConfChangeType::ConfChangeAddLearnerNode;
    let context = learner.change_context(false);
    world.node.propose_change(kind, learner.id, context, 1);
    world.settle();
    let term = world.node.view().term();
    let mut world = World::start(world.disk.crash(Crash::KeepAll), &recovery());
    while !world.node.raft.is_leader() {
        world.turn();
        if !world.node.raft.is_leader() {
            world.sync();
        }
        world.now_ms += 100;
    }
    world.turn();
    let again = World::start(world.disk.crash(Crash::LoseAll), &recovery());
    assert_eq!(again.node.raft.term(), term, "a crash takes the new term away");
    assert!(world.out.messages.is_empty(), "{:?}", world.out.messages);
    world.sync();
    world.turn();
    let told = world.out.messages.iter().map(|m| (m.to(), m.term())).collect::<Vec<_>>();
    assert!(told.contains(&(learner.id, term + 1)), "{told:?}");
}

/// A damaged member may never apply the change. While it follows its lost leader, it refuses to vote.
#[test]
fn a_voter_that_cannot_campaign_forgets_a_silent_leader() {
    let (mut world, change) = last_voter();
    assert_eq!(world.node.step(change.clone()), Ok(()));
    world.node.step_appends();
    assert_eq!(world.node.raft.leader(), change.from());
    // Without a turn, the change stays unapplied.
    let Config { election_ms, heartbeat_ms, .. } = world.node.config;
    (0..2 * election_ms / heartbeat_ms).for_each(|_| world.node.tick());
    assert_eq!((world.node.raft.role(), world.node.raft.leader()), (Role::Follower, 0));
}

/// Without a leader no read index can be requested, so nothing is due before the next tick.
#[test]
fn a_read_without_a_leader_causes_no_busy_loop() {
    let (mut world, removal) = last_voter();
    let heartbeat = Message {
        r#type: Some(MessageType::MsgHeartbeat.into()),
        entries: Vec::new(),
        commit: Some(0),
        ..removal
    };
    assert_eq!(world.node.step(heartbeat), Ok(()));
    world.settle();
    world.node.read(7);
    let mut spins = 0;
    while !world.answers.iter().any(|(caller, _)| *caller == 7) {
        world.turn();
        world.sync();
        world.commit();
        world.turn();
        spins += u32::from(world.node.wake_at() <= world.now_ms);
        world.now_ms += 100;
    }
    let view = world.node.view();
    assert_eq!(view.leader(), 0);
    assert_eq!(spins, 0, "turns for nothing");
    assert_eq!((view.slow_reads(), view.failed_reads()), (1, 0), "as etcd counts it");
    assert!(world.out.notes.contains(&Note::ReadsTimedOut(7000)));
}

/// Without a majority, the operator's log keeps showing elections.
#[test]
fn each_election_is_noted() {
    let (mut world, _) = last_voter();
    world.out.notes.clear();
    for _ in 0..100 {
        world.now_ms += 100;
        world.turn();
        world.sync();
    }
    let notes = &world.out.notes;
    let elections = notes.iter().filter(|note| matches!(note, Note::Election(_))).count();
    assert!((2..10).contains(&elections), "{notes:?}");
}

/// The status shows an operator who campaigns, and which member a leader waits for.
#[test]
fn the_status_shows_role_and_progress() {
    let (mut world, _) = last_voter();
    let status = world.node.raft_status();
    let us = world.node.id();
    assert_eq!((status.role, status.leader, status.vote), ("StateLeader", us, us));
    let ours = status.progress.iter().find(|member| member.id == us).expect("we are a member");
    assert_eq!((ours.state.as_str(), ours.next), ("StateReplicate", ours.matched + 1));
    let theirs = status.progress.iter().find(|member| member.id != us).expect("so is the other");
    assert_eq!((theirs.state.as_str(), theirs.matched), ("StateProbe", 0));
    while world.node.raft_status().role == "StateLeader" {
        world.turn();
        world.now_ms += 100;
    }
    while world.node.raft_status().role == "StateFollower" {
        world.turn();
        world.now_ms += 100;
    }
    let status = world.node.raft_status();
    assert_eq!((status.role, status.leader, status.progress), ("StatePreCandidate", 0, Vec::new()));
}
