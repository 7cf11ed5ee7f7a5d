//! The first start after a restore, with crashes at each step, and logs that do not belong to their database.

use std::path::Path;

use etch_state::offline;

use super::new_cluster::{database, founder, restore, with_snapshot};
use super::steps::{interrupt, lead, read, shared, small, with_keys, write};
use super::*;
use crate::directory::{Kind, Purpose};

const DB: &str = "/data/member/snap/db";

/// Returns a disk with a restored cluster of one, which has three keys.
fn restored() -> MemDisk {
    let disk = with_snapshot(&database(|_, _| ()));
    restore(&disk, None).expect("the snapshot is whole");
    disk
}

fn findings(disk: &MemDisk) -> Vec<Kind> {
    let report = small().examine(disk).expect("the disk works");
    report.findings.iter().map(|finding| finding.kind).collect()
}

/// Interrupts the first start at each step. The next start must serve the restored keys, as the restored member.
fn survives_its_first_start(before: &MemDisk) {
    interrupt(
        before,
        |disk| small().open(disk),
        |disk, _| {
            let world = lead(disk, &small());
            assert_eq!(super::alone::stored_keys(&world), ["key0", "key1", "key2"]);
            assert_eq!((world.node.id(), world.node.view().snapshot_index()), (founder().id, 1));
        },
    );
}

#[test]
fn a_restore_without_a_log_gets_its_log() {
    let disk = restored();
    wal::remove(&disk, &small().wal_dir).expect("the disk works");
    assert_eq!(findings(&disk), [Kind::RestoredWithoutLog]);
    survives_its_first_start(&disk);
}

#[test]
fn a_restore_by_etcdctl_3_4_takes_its_members_from_the_log() {
    let disk = restored();
    // That tool changes only the applied index, and bbolt erases the stamp.
    let backup = database(|_, batch| {
        offline::set_consistent_index(batch, 1);
        batch.set_stamp(None);
    });
    write(&disk, DB, &backup);
    assert_eq!(findings(&disk), [Kind::RestoredByOldTool]);
    survives_its_first_start(&disk);
}

/// The log then has entries of a later term, and the database has none, as with a log from before the restore.
#[test]
fn a_crash_before_the_first_commit_does_not_make_the_log_look_old() {
    let disk = restored();
    let unused = read(&disk, DB);
    drop(small().open(&shared(&disk)).expect("it is whole"));
    let started = read(&disk, DB);
    let mut world = lead(disk, &small());
    world.put("later", 1);
    world.settle();
    let disk = world.disk.crash(Crash::LoseAll);
    write(&disk, DB, &started);
    assert_eq!(findings(&disk), []);
    write(&disk, DB, &unused);
    assert_eq!(findings(&disk), [Kind::OlderThanRestore]);
}

/// Changing the stamp gives the database of a member with the same IDs and terms, but with other requests.
#[test]
fn a_log_with_another_request_at_the_stamp_is_never_replayed() {
    let disk = with_keys(&small(), 9);
    let report = small().examine(&disk).expect("the disk works");
    assert!(report.is_proven);
    let log = report.log.expect("the member has run");
    assert!(log.commit < log.last - 1, "the last entries are not recorded as committed");
    for (index, kind) in [(log.commit, Kind::OtherHistory), (log.last - 1, Kind::LogEndsEarly)] {
        let file = Bolt::open(shared(&disk), Path::new(DB), small().backend).expect("it is whole");
        let mut batch = Batch::new();
        offline::set_consistent_index(&mut batch, index);
        batch.set_stamp(Some(backend::Stamp { index, request: 1 }));
        file.commit(&mut batch).expect("the disk has room");
        drop(file);
        assert_eq!(findings(&disk), [kind]);
        let refusal = small().open(&shared(&disk)).err().expect("the log is foreign");
        assert_eq!(refusal.is_damage(), kind == Kind::LogEndsEarly);
        let report = small().examine(&disk).expect("the disk works");
        assert!(report.allows(Purpose::Salvage).is_ok());
        assert_eq!(report.unapplied(&disk).expect("the disk works"), []);
    }
}
