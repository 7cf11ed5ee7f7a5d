//! Recovery from a lost quorum: what the chosen member keeps, what is refused, and crashes at each step.

use etch_api::pb::mvccpb::KeyValue;
use etch_api::pb::raftpb::{ConfChange, ConfChangeType, EntryType};

use super::steps::{interrupt, lead, read, shared, small, write};
use super::*;
use crate::RecoverError;

pub(super) fn rows(world: &World, bucket: Bucket) -> Vec<(Vec<u8>, Vec<u8>)> {
    let file = world.backend.snapshot();
    let mut found = Vec::new();
    let mut rows = file.cursor(bucket).expect("it is whole");
    while let Some((key, value)) = rows.next().expect("it is whole") {
        found.push((key.to_vec(), value.to_vec()));
    }
    found
}

/// The keys in the B+tree, without the empty one that raises the revision.
pub(super) fn stored_keys(world: &World) -> Vec<String> {
    let key = |(_, row): (_, Vec<u8>)| KeyValue::decode(&row[..]).expect("a key").key;
    let keys = rows(world, Bucket::Key).into_iter().map(key).filter(|key| !key.is_empty());
    keys.map(|key| String::from_utf8_lossy(&key).into_owned()).collect()
}

fn other(number: u64) -> Member {
    Member::new("", &[format!("http://127.0.0.1:{number}")], "", Some(number))
}

fn change(kind: ConfChangeType, member: &Member) -> (EntryType, Bytes) {
    let change = ConfChange::of(0, kind, member.id, member.change_context(false));
    (EntryType::EntryConfChange, change.encode_to_vec().into())
}

/// The entry of a put, as a leader writes it.
fn put(key: &str) -> (EntryType, Bytes) {
    let mut world = lead(MemDisk::new(), &small());
    world.put(key, 1);
    world.turn();
    let entry = world.out.log.iter().flat_map(|write| &write.batch.entries).next_back();
    (EntryType::EntryNormal, entry.and_then(|entry| entry.data.clone()).expect("a proposal"))
}

/// Returns the disk of a stopped member of cluster 7, which has two other voters, and the term and
/// index of its last entry. The member has applied the key `committed`, and has the entries of
/// `tail` without knowing that they are committed.
fn survivor(is_learner: bool, tail: Vec<(EntryType, Bytes)>) -> (MemDisk, (u64, u64)) {
    use ConfChangeType::{ConfChangeAddLearnerNode as AddLearner, ConfChangeAddNode as Add};
    let us = Member { is_learner, ..small().new_member };
    let own = change(if is_learner { AddLearner } else { Add }, &us);
    let log = [change(Add, &other(1)), change(Add, &other(2)), own, put("committed")];
    let entry = |((kind, data), index)| raftpb::Entry::typed(kind, 3, index, data);
    let entries: Vec<raftpb::Entry> = log.into_iter().chain(tail).zip(1..).map(entry).collect();
    let last = (3, entries.len() as u64);
    let mut world = World::start(MemDisk::new(), &Recovery { joins: Some(7), ..small() });
    let append = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgApp.into()),
        from: Some(other(1).id),
        to: Some(us.id),
        term: Some(3),
        entries,
        commit: Some(4),
        ..Default::default()
    };
    world.node.step(append).expect("it is valid");
    world.settle();
    assert_eq!((world.node.view().last_entry(), world.node.view().applied()), (last, 4));
    (world.disk.crash(Crash::LoseAll), last)
}

/// Checks that the member leads alone under its old ids, has both keys, and takes a write that survives a crash.
fn assert_recovered(disk: MemDisk) {
    let us = small().new_member.id;
    assert_eq!(small().identity(&disk), Some(crate::Identity { member: us, cluster: 7 }));
    let mut world = lead(disk, &small());
    let state = world.node.state();
    assert_eq!(state.members().voters_and_learners(), (vec![us], vec![]));
    assert!([1, 2].iter().all(|number| state.members().is_removed(other(*number).id)));
    assert_eq!(state.store().compact_revision(), 1_000_000_003);
    assert_eq!(state.members().last_raise().recoveries, 1);
    assert_eq!(stored_keys(&world), ["committed", "uncommitted"]);
    world.put("new", 1);
    world.settle();
    assert!(matches!(&world.answers[..], [(1, Ok(reply))] if reply.revision == 1_000_000_004));
    assert_eq!(lead(world.disk.crash(Crash::LoseAll), &small()).revision(), 1_000_000_004);
}

#[test]
fn a_voter_or_a_learner_continues_alone_with_its_whole_log() {
    for is_learner in [false, true] {
        let (disk, last) = survivor(is_learner, vec![put("uncommitted")]);
        assert_eq!(
            small().recover_alone(&shared(&disk), last, 0).expect("it is whole"),
            1_000_000_003
        );
        // `recover_alone` raises the revision directly in the database, not through a log entry. A new
        // member must therefore receive a snapshot, so the snapshot index must equal the last log index.
        let view = World::start(disk.crash(Crash::LoseAll), &small()).node.view();
        assert_eq!((view.last_entry(), view.snapshot_index()), ((4, 6), 6));
        assert_recovered(disk);
    }
}

#[test]
fn uncommitted_changes_of_the_membership_do_not_prevent_it() {
    let us = small().new_member;
    let remove = ConfChangeType::ConfChangeRemoveNode;
    let add = change(ConfChangeType::ConfChangeAddNode, &other(3));
    for change in [add, change(remove, &us), change(remove, &other(1))] {
        let (disk, last) = survivor(false, vec![change, put("uncommitted")]);
        small().recover_alone(&shared(&disk), last, 0).expect("it is whole");
        assert_recovered(disk);
    }
}

#[test]
fn a_crash_while_recovering_leaves_the_old_member_or_the_recovered_one() {
    let (before, last) = survivor(false, vec![put("uncommitted")]);
    let recover = |disk: &Arc<dyn Disk>| small().recover_alone(disk, last, 0);
    let mut seen = [false; 2];
    interrupt(&before, recover, |disk, is_done| {
        let world = World::start(disk.crash(Crash::KeepAll), &small());
        let is_old = world.node.view().last_entry() == last;
        seen[usize::from(is_old)] = true;
        if is_old {
            assert!(!is_done);
            assert_eq!((world.revision(), world.node.state().members().len()), (2, 3));
            let records = wal::records(&disk, &small().wal_dir, 0, |_, kind, data| {
                let is_first = || etch_api::pb::walpb::Snapshot::decode(data).unwrap().index() == 0;
                assert!(kind != wal::RecordKind::Snapshot || is_first(), "an abandoned snapshot");
            });
            records.expect("the WAL is whole");
            recover(&shared(&disk)).expect("it can be repeated");
        }
        assert_recovered(disk);
    });
    assert_eq!(seen, [true; 2]);
}

#[test]
fn a_second_recovery_raises_the_revision_again() {
    let (disk, last) = survivor(false, vec![put("uncommitted")]);
    small().recover_alone(&shared(&disk), last, 0).expect("it is whole");
    let world = lead(disk, &small());
    let disk = world.disk.crash(Crash::LoseAll);
    let last = world.node.view().last_entry();
    assert_eq!(small().recover_alone(&shared(&disk), last, 0).expect("it is whole"), 2_000_000_003);
    assert_eq!(small().inspect(&disk).expect("it is whole").last_raise.recoveries, 2);
    assert_eq!(lead(disk, &small()).revision(), 2_000_000_003);
}

#[test]
fn a_member_that_is_not_as_it_was_chosen_is_refused() {
    let (disk, last) = survivor(false, vec![put("uncommitted")]);
    let refusal = |disk: &MemDisk, last| match small().recover_alone(&shared(disk), last, 0) {
        Err(error @ (RecoverError::Refused(_) | RecoverError::Found(_))) => error.to_string(),
        other => panic!("{other:?}"),
    };
    for wrong in [(3, 4), (3, 6), (2, 5)] {
        assert!(refusal(&disk, wrong).contains("ends at term 3, index 5"));
    }
    assert!(refusal(&MemDisk::new(), (0, 0)).contains("has no data"));
    small().mark_damaged(&disk, "entries are lost").expect("the disk has room");
    assert!(refusal(&disk, last).contains("entries are lost"));
    small().set_mark(&disk, crate::directory::Mark::Replace, false).expect("the disk works");
    assert_eq!(World::start(disk, &small()).node.view().last_entry(), last);
}

/// A recovery was interrupted, and a program that ignores its database has appended to the log.
#[test]
fn a_recovered_database_that_the_log_has_passed_is_discarded() {
    const STALE: &str = "/data/member/snap/db.recovered";
    let (recovered, last) = survivor(false, vec![]);
    small().recover_alone(&shared(&recovered), last, 0).expect("it is whole");
    let (disk, last) = survivor(false, vec![put("later")]);
    write(&disk, STALE, &read(&recovered, "/data/member/snap/db"));
    let world = World::start(disk, &small());
    assert_eq!((world.node.view().last_entry(), world.node.state().members().len()), (last, 3));
    assert!(!world.disk.exists(STALE.as_ref()).unwrap());
}

#[test]
fn outvoted_data_cannot_be_forced_into_a_new_cluster() {
    let (disk, last) = survivor(false, vec![]);
    write(&disk, "/data/member/outvoted", b"");
    let forced = Recovery { force_new_cluster: true, ..small() };
    let refusal = forced.open(&shared(&disk)).err().expect("it is refused");
    assert!(refusal.to_string().contains("delete /data/member/outvoted"), "{refusal}");
    assert_eq!(World::start(disk, &small()).node.view().last_entry(), last);
}

#[test]
fn a_recovery_keeps_a_log_that_needs_several_commits() {
    let value = vec![0; crate::tuning::TREE_COMMIT_BYTES].into();
    let large = PutRequest { key: "large".into(), value, ..PutRequest::default() }.encode_to_vec();
    let large = etch_api::internal::encode_entry(1, RequestKind::Put, &large);
    let (disk, last) = survivor(false, vec![(EntryType::EntryNormal, large), put("last")]);
    small().recover_alone(&shared(&disk), last, 0).expect("it is whole");
    assert_eq!(stored_keys(&lead(disk, &small())), ["committed", "large", "last"]);
}
