//! A voter that was added and never starts: what still works without a majority, and how to recover.

use etch_api::pb::raftpb::{self, ConfChange, ConfChangeType, EntryType};

use super::*;

const ADD: ConfChangeType = ConfChangeType::ConfChangeAddNode;

/// An unreachable member.
fn unreachable_member() -> Member {
    Member::new("", &["http://127.0.0.1:9999".into()], "", Some(1))
}

impl World {
    fn change(&mut self, kind: ConfChangeType, member: &Member, caller: u32) {
        self.node.propose_change(kind, member.id, member.change_context(false), caller);
    }

    fn outcome(&self, caller: u32) -> Option<Result<(), Error>> {
        let found = self.answers.iter().find(|(c, _)| *c == caller);
        found.map(|(_, answer)| answer.as_ref().map(drop).map_err(|e| *e))
    }

    /// Advances the clock, with a turn every 100 ms.
    fn wait(&mut self, ms: u64) {
        let until = self.now_ms + ms;
        while self.now_ms < until {
            self.turn();
            self.sync();
            self.commit();
            self.now_ms += 100;
        }
    }

    fn voters(&self) -> usize {
        self.node.state().members().voters_and_learners().0.len()
    }
}

#[test]
fn a_voter_that_never_comes_takes_the_majority_with_it() {
    let mut world = World::open(MemDisk::new());
    world.change(ADD, &unreachable_member(), 1);
    world.put("beside", 2);
    world.wait(300);
    assert_eq!(world.outcome(1), Some(Ok(())), "the answer to the addition itself comes");
    assert!(!world.node.view().is_sole_leader(), "reads have to ask from now on");
    // While the member still leads, it accepts proposals that cannot be committed.
    world.put("before", 3);
    world.node.read(4);
    world.wait(2500);
    assert_eq!(world.node.view().leader(), 0, "a leader without a majority steps down");
    assert_eq!((world.outcome(3), world.outcome(4)), (None, None));
    world.put("after", 5);
    world.node.read(6);
    world.change(ConfChangeType::ConfChangeRemoveNode, &unreachable_member(), 7);
    world.wait(8000);
    assert_eq!(world.outcome(3), Some(Err(Error::Timeout)));
    assert_eq!(world.outcome(4), Some(Err(Error::Timeout)), "no new leader was elected meanwhile");
    assert_eq!(world.outcome(5), Some(Err(Error::DeadlineExceeded)), "raft has not seen it");
    assert_eq!(world.outcome(6), Some(Err(Error::Timeout)));
    assert_eq!(world.outcome(7), Some(Err(Error::DeadlineExceeded)));
    assert!(world.node.proposals.is_empty(), "the proposals that timed out are dropped");
    assert_eq!(world.node.view().term(), 2, "an election that cannot be won is not begun");
    // The applied changes can still be committed to the B+tree.
    world.node.stop();
    world.wait(300);
    assert!(world.node.is_settled());
}

/// Requests that time out without a leader leave nothing in the queue.
#[test]
fn proposals_that_have_timed_out_are_dropped() {
    let mut world = World::open(MemDisk::new());
    world.change(ADD, &unreachable_member(), 1);
    world.wait(3000);
    for n in 0..1000 {
        world.put("a", 10 + n);
        world.wait(100);
        assert!(world.node.proposals.len() <= 71, "{} proposals wait", world.node.proposals.len());
    }
}

#[test]
fn i6420_a_restart_without_a_majority_stays_so_and_force_new_cluster_ends_it() {
    for crash in [Crash::KeepAll, Crash::LoseAll] {
        let mut world = World::open(MemDisk::new());
        world.put("kept", 1);
        world.settle();
        world.change(ADD, &unreachable_member(), 2);
        world.turn();
        world.sync();
        world.turn();
        world.sync();
        // The addition is applied and answered, but may not be in the B+tree yet.
        world.turn();
        assert_eq!(world.outcome(2), Some(Ok(())));
        world.put("unconfirmed", 3);
        // The put's WAL write follows the write in flight, so two syncs are needed.
        for _ in 0..2 {
            world.turn();
            world.sync();
        }
        if matches!(crash, Crash::KeepAll) {
            world.wait(3000);
        }
        let revision = world.revision();
        let disk = world.disk.crash(crash);

        let mut again = World::start(disk.clone(), &recovery());
        again.put("refused", 1);
        again.wait(9000);
        assert_eq!((again.node.view().leader(), again.voters()), (0, 2));
        assert_eq!(again.outcome(1), Some(Err(Error::DeadlineExceeded)));
        assert_eq!(again.revision(), revision);

        let forced = Recovery { force_new_cluster: true, ..recovery() };
        let mut alone = World::start(again.disk.crash(Crash::LoseAll), &forced);
        alone.wait(1000);
        assert!(alone.node.view().is_sole_leader());
        assert_eq!((alone.voters(), alone.revision()), (1, revision + 1), "it is in the log");
        alone.put("again", 1);
        alone.wait(200);
        assert_eq!(alone.outcome(1), Some(Ok(())));
        let after = World::open(alone.disk.crash(Crash::LoseAll));
        assert_eq!((after.voters(), after.revision()), (1, revision + 2));
    }
}

/// An update of a learner's URLs must not promote it.
#[test]
fn i21736_a_learner_that_is_updated_stays_a_learner() {
    let mut world = World::open(MemDisk::new());
    let learner = Member { is_learner: true, ..unreachable_member() };
    world.change(ConfChangeType::ConfChangeAddLearnerNode, &learner, 1);
    world.wait(300);
    let moved = Member { peer_urls: vec!["http://127.0.0.1:9998".into()], ..learner };
    world.change(ConfChangeType::ConfChangeUpdateNode, &moved, 2);
    world.put("a", 3);
    world.wait(5000);
    assert_eq!([1, 2, 3].map(|n| world.outcome(n)), [Some(Ok(())); 3]);
    assert!(world.node.membership.is_sole_voter());
    world.put("b", 4);
    world.wait(200);
    assert_eq!(world.outcome(4), Some(Ok(())));
}

/// Raft needs a voter. The removal is refused, and causes no panic.
#[test]
fn the_only_voter_cannot_be_removed() {
    let mut world = World::open(MemDisk::new());
    let us = recovery().new_member;
    world.change(ConfChangeType::ConfChangeRemoveNode, &us, 1);
    world.wait(300);
    assert_eq!(world.outcome(1), Some(Err(Error::MemberNotEnoughStarted)));
    assert_eq!(world.voters(), 1);
}

/// The voter that remains leads at once.
#[test]
fn the_last_voter_follows_no_leader_that_was_removed() {
    let mut world = World::open(MemDisk::new());
    let other = unreachable_member();
    world.change(ADD, &other, 1);
    world.wait(300);
    let term = world.node.raft.term() + 1;
    let last = world.node.raft.last_index();
    let from_other = |kind: raftpb::MessageType| raftpb::Message {
        r#type: Some(kind.into()),
        from: Some(other.id),
        to: Some(recovery().new_member.id),
        term: Some(term),
        ..Default::default()
    };
    let removal = ConfChange::of(9, ConfChangeType::ConfChangeRemoveNode, other.id, Bytes::new());
    let data = Bytes::from(removal.encode_to_vec());
    let append = raftpb::Message {
        index: Some(last),
        log_term: Some(term - 1),
        entries: vec![raftpb::Entry::typed(EntryType::EntryConfChange, term, last + 1, data)],
        commit: Some(last + 1),
        ..from_other(raftpb::MessageType::MsgApp)
    };
    assert_eq!(world.node.step(append), Ok(()));
    world.wait(500);
    assert_eq!(world.voters(), 1);
    assert!(world.node.view().is_sole_leader());
}

/// A removed leader still answers callers until its server has stopped.
#[test]
fn a_leader_that_is_removed_leads_no_more() {
    let mut world = World::open(MemDisk::new());
    let us = recovery().new_member;
    let other = unreachable_member();
    world.change(ADD, &other, 1);
    world.wait(300);
    world.change(ConfChangeType::ConfChangeRemoveNode, &us, 2);
    world.put("behind the removal", 3);
    world.wait(100);
    let index = world.node.raft.last_index();
    let acknowledged = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgAppResp.into()),
        from: Some(other.id),
        to: Some(us.id),
        term: Some(world.node.view().term()),
        index: Some(index),
        ..Default::default()
    };
    assert_eq!(world.node.step(acknowledged), Ok(()));
    // The other member does not acknowledge the last heartbeat.
    world.wait(1200);
    assert_eq!(world.outcome(2), Some(Ok(())));
    assert_eq!((world.node.view().leader(), world.voters()), (0, 1));
    world.put("late", 4);
    world.wait(8000);
    assert_eq!(world.outcome(4), Some(Err(Error::DeadlineExceeded)));
}

/// Applied entries stay in memory if there is a learner, and not in a cluster of one.
#[test]
fn i4055_applied_entries_are_kept_only_for_other_members() {
    let mut world = World::open(MemDisk::new());
    let held = |world: &World| world.node.raft.log().bytes();
    let put_many = |world: &mut World| {
        for i in 0..50 {
            world.put(&format!("k{i}"), i);
        }
        world.wait(500);
    };
    put_many(&mut world);
    assert_eq!(held(&world), 0, "there is no other member");
    let learner = Member { is_learner: true, ..unreachable_member() };
    world.change(ConfChangeType::ConfChangeAddLearnerNode, &learner, 100);
    world.wait(500);
    put_many(&mut world);
    assert!(held(&world) > 0, "a learner may want the last few");
}

/// `--force-new-cluster` removes learners too, although they do not count for a majority.
#[test]
fn i12285_a_forced_new_cluster_keeps_no_learner() {
    let mut world = World::open(MemDisk::new());
    let learner = Member { is_learner: true, ..unreachable_member() };
    world.change(ConfChangeType::ConfChangeAddLearnerNode, &learner, 1);
    world.wait(300);
    assert_eq!(world.outcome(1), Some(Ok(())));
    let forced = Recovery { force_new_cluster: true, ..recovery() };
    let mut alone = World::start(world.disk.crash(Crash::LoseAll), &forced);
    alone.wait(1000);
    assert!(alone.node.view().is_sole_leader());
    assert_eq!(alone.node.state().members().len(), 1);
}

/// The last copy of the data may be that of a removed member. The error says how to restore it.
#[test]
fn i13848_a_removed_member_cannot_begin_a_new_cluster() {
    let mut world = World::open(MemDisk::new());
    let us = recovery().new_member;
    let other = unreachable_member();
    world.put("kept", 9);
    world.change(ADD, &other, 1);
    world.wait(300);
    world.change(ConfChangeType::ConfChangeRemoveNode, &us, 2);
    world.wait(100);
    let acknowledged = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgAppResp.into()),
        from: Some(other.id),
        to: Some(us.id),
        term: Some(world.node.view().term()),
        index: Some(world.node.raft.last_index()),
        ..Default::default()
    };
    assert_eq!(world.node.step(acknowledged), Ok(()));
    // The other member does not acknowledge the last heartbeat.
    world.wait(1200);
    assert_eq!(world.outcome(2), Some(Ok(())));
    let forced = Recovery { force_new_cluster: true, ..recovery() };
    for crash in [Crash::KeepAll, Crash::LoseAll] {
        let disk: Arc<dyn Disk> = Arc::new(world.disk.crash(crash));
        let refused = forced.open(&disk).err().map(|why| why.to_string()).unwrap_or_default();
        assert!(refused.contains("etchutl salvage"), "{refused}");
    }
}

/// A member that has joined and received no entries has only its member id and cluster id.
#[test]
fn a_member_that_never_heard_of_its_cluster_can_begin_a_new_one() {
    let joined = Recovery { joins: Some(7), ..recovery() };
    let world = World::start(MemDisk::new(), &joined);
    assert_eq!(world.voters(), 0);
    let forced = Recovery { force_new_cluster: true, ..recovery() };
    let mut alone = World::start(world.disk.crash(Crash::LoseAll), &forced);
    alone.put("a", 1);
    alone.wait(1000);
    assert!(alone.node.view().is_sole_leader());
    assert_eq!((alone.voters(), alone.outcome(1)), (1, Some(Ok(()))));
}

/// The last copy of the data may be that of a learner, which then becomes the sole voter.
#[test]
fn a_learner_can_begin_a_new_cluster() {
    let joined = Recovery { joins: Some(7), ..recovery() };
    let mut world = World::start(MemDisk::new(), &joined);
    let leader = unreachable_member();
    let us = Member { is_learner: true, ..recovery().new_member };
    let additions = [(ADD, &leader), (ConfChangeType::ConfChangeAddLearnerNode, &us)];
    let add = |((kind, member), index): ((ConfChangeType, &Member), u64)| {
        let change = ConfChange::of(0, kind, member.id, member.change_context(false));
        let data = Bytes::from(change.encode_to_vec());
        raftpb::Entry::typed(EntryType::EntryConfChange, 1, index, data)
    };
    let append = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgApp.into()),
        from: Some(leader.id),
        to: Some(us.id),
        term: Some(1),
        entries: additions.into_iter().zip(1..).map(add).collect(),
        commit: Some(2),
        ..Default::default()
    };
    assert_eq!(world.node.step(append), Ok(()));
    world.wait(500);
    let members = world.node.state().members().voters_and_learners();
    assert_eq!(members, (vec![leader.id], vec![us.id]));
    let forced = Recovery { force_new_cluster: true, ..recovery() };
    let mut alone = World::start(world.disk.crash(Crash::LoseAll), &forced);
    alone.put("a", 1);
    alone.wait(1000);
    assert!(alone.node.view().is_sole_leader());
    let members = alone.node.state().members().voters_and_learners();
    assert_eq!((members, alone.outcome(1)), ((vec![us.id], vec![]), Some(Ok(()))));
}

/// `--force-new-cluster` may have been left on the command line, or be used after a voter was added
/// that never starts.
#[test]
fn a_sole_voter_that_begins_a_new_cluster_keeps_what_it_has_answered() {
    for adds in [false, true] {
        let mut world = World::open(MemDisk::new());
        world.settle();
        world.put("kept", 1);
        if adds {
            world.change(ADD, &unreachable_member(), 2);
        }
        world.turn();
        world.sync();
        world.turn();
        assert_eq!(world.outcome(1), Some(Ok(())));
        assert!(
            world.node.wal.durable_commit() < world.node.view().applied(),
            "it is noted already"
        );
        let forced = Recovery { force_new_cluster: true, ..recovery() };
        let mut alone = World::start(world.disk.crash(Crash::LoseAll), &forced);
        alone.wait(1000);
        assert!(alone.node.view().is_sole_leader());
        assert_eq!((alone.voters(), alone.revision()), (1, world.revision()), "{adds}");
    }
}

/// The leader may have acknowledged entries that this member does not know as committed.
#[test]
fn a_forced_new_cluster_keeps_the_entries_behind_the_commit_index() {
    const LEARNER: ConfChangeType = ConfChangeType::ConfChangeAddLearnerNode;
    const REMOVE: ConfChangeType = ConfChangeType::ConfChangeRemoveNode;
    let leader = unreachable_member();
    let voter = recovery().new_member;
    let learner = Member { is_learner: true, ..voter.clone() };
    let third = Member::new("third", &["http://third:2380".to_owned()], "", None);
    let change = |kind, member: &Member, promotes| {
        let change = ConfChange::of(0, kind, member.id, member.change_context(promotes));
        (EntryType::EntryConfChange, change.encode_to_vec())
    };
    let put = |key: &'static str| {
        let put = etch_api::pb::etcdserverpb::PutRequest { key: key.into(), ..Default::default() };
        let entry = etch_api::internal::encode_entry(1, RequestKind::Put, &put.encode_to_vec());
        (EntryType::EntryNormal, entry.to_vec())
    };
    let as_voter = change(ADD, &voter, false);
    let as_learner = change(LEARNER, &learner, false);
    for (case, joining, uncommitted) in [
        ("another is added", &as_voter, change(ADD, &third, false)),
        ("the leader is removed", &as_voter, change(REMOVE, &leader, false)),
        ("we are removed", &as_voter, change(REMOVE, &voter, false)),
        ("a learner is promoted", &as_learner, change(ADD, &voter, true)),
        ("a learner is removed", &as_learner, change(REMOVE, &learner, false)),
        ("the last voter is removed", &as_learner, change(REMOVE, &leader, false)),
    ] {
        let mut world = World::start(MemDisk::new(), &Recovery { joins: Some(7), ..recovery() });
        let log = [change(ADD, &leader, false), joining.clone(), put("a"), uncommitted, put("b")];
        let entry = |((kind, data), index): ((EntryType, Vec<u8>), u64)| {
            raftpb::Entry::typed(kind, 2, index, Bytes::from(data))
        };
        let append = raftpb::Message {
            r#type: Some(raftpb::MessageType::MsgApp.into()),
            from: Some(leader.id),
            to: Some(voter.id),
            term: Some(2),
            entries: log.into_iter().zip(1..).map(entry).collect(),
            commit: Some(2),
            ..Default::default()
        };
        assert_eq!(world.node.step(append), Ok(()));
        world.wait(500);
        assert_eq!(world.revision(), 1, "{case}");
        let forced = Recovery { force_new_cluster: true, ..recovery() };
        // Only the WAL is changed by this start, so the next one shows what it has written there.
        let disk = world.disk.crash(Crash::LoseAll);
        let shared = Arc::new(disk.clone()) as Arc<dyn Disk>;
        // A check that ignores the flag leaves the log alone. Only a cluster of two voters gives it a partner.
        let has_partner = matches!(case, "the leader is removed" | "a learner is promoted");
        let ignored = forced.open_checked(&shared, &|_, _, _, partner| {
            assert_eq!(partner.map(|it| it.id), has_partner.then_some(leader.id), "{case}");
            Ok(false)
        });
        assert_eq!(ignored.expect(case).forced, None);
        let opened = forced.open(&shared).expect(case);
        let done = opened.forced.clone().expect(case);
        let is_leader = |m: &Member| (m.id, &m.peer_urls) == (leader.id, &leader.peer_urls);
        assert!(done.uncommitted == 3 && done.removed.iter().any(is_leader), "{case}: {done:?}");
        drop(opened);
        let mut alone = World::start(disk.crash(Crash::LoseAll), &recovery());
        alone.wait(1000);
        assert!(alone.node.view().is_sole_leader(), "{case}");
        let members = alone.node.state().members().voters_and_learners();
        assert_eq!((members, alone.revision()), ((vec![voter.id], vec![]), 3), "{case}");
    }
}
