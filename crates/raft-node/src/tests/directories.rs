//! Whether a member starts on a data directory with an interrupted operation.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use etch_api::pb::raftpb::{ConfChange, ConfChangeType, ConfState, EntryType, HardState};
use etch_api::pb::walpb;
use etch_disk::fs::Open;
use etch_disk::fs::mem::Fault;
use etch_disk::snap::Snapshotter;
use etch_state::offline;

use super::refusing_disk::{Refuses, RefusingDisk};
use super::*;

fn founder() -> Member {
    Member::new("founder", &["http://127.0.0.1:9".into()], "token", None)
}

/// The directory of a member that has joined. Its WAL adds these members; its database has only the founder.
fn joined(added: &[Member]) -> Arc<dyn Disk> {
    join(Arc::new(MemDisk::new()), added)
}

fn join(disk: Arc<dyn Disk>, added: &[Member]) -> Arc<dyn Disk> {
    let joins = Recovery { joins: Some(7), ..recovery() };
    let Recovered { mut wal, backend, .. } = joins.open(&disk).expect("a new directory");
    let add = |(member, index): (&Member, u64)| {
        let kind = ConfChangeType::ConfChangeAddNode;
        let change = ConfChange::of(0, kind, member.id, member.to_json()).encode_to_vec();
        raftpb::Entry::typed(EntryType::EntryConfChange, 1, index, Bytes::from(change))
    };
    let entries: Vec<raftpb::Entry> = added.iter().zip(1..).map(add).collect();
    let last = entries.len() as u64;
    let hard_state = Some(raftpb::HardState::of(1, 0, last));
    wal.append(&wal::Batch { entries, hard_state }).expect("the disk has room");
    wal.sync().expect("the disk syncs");
    let table = offline::new_cluster(&backend.snapshot(), &[founder()], last, 1);
    backend.commit(&mut table.expect("the file is whole")).expect("the disk has room");
    disk
}

#[test]
fn a_directory_that_may_not_be_read_can_be_above_the_data() {
    let disk: Arc<dyn Disk> = Arc::new(RefusingDisk(Arc::new(MemDisk::new()), Refuses::SyncOfRoot));
    assert!(recovery().open(&disk).expect("a new directory").is_new);
    assert!(!recovery().open(&disk).expect("it is there").is_new);
}

/// etcd leaves an empty file if it finds no space for the first pages.
#[test]
fn an_empty_database_is_made_anew_from_the_log() {
    let mut world = World::open(MemDisk::new());
    world.put("a", 1);
    world.settle();
    let disk = world.disk.crash(Crash::KeepAll);
    let db = Path::new("/data/member/snap/db");
    disk.remove(db).expect("it is there");
    drop(disk.open(db, Open::Create).expect("it is gone"));
    assert_eq!(World::open(disk).revision(), world.revision());
}

/// An empty, locked database file is kept: an etcd may have just created the file and be about to
/// write.
#[test]
fn an_empty_database_that_is_in_use_stays() {
    let disk = MemDisk::new();
    let db = Path::new("/data/member/snap/db");
    disk.create_dir_all(&recovery().snap_dir).expect("the disk has room");
    let file = disk.open(db, Open::Create).expect("a new file");
    assert!(file.try_lock().expect("a lock"));
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let refused = recovery().open(&shared_disk).err().expect("another process has it").to_string();
    assert!(refused.contains("in use by another process"), "{refused}");
    assert!(file.is_at(db).expect("it is there"));
    drop(file);
    assert!(recovery().open(&shared_disk).expect("a new directory").is_new);
}

/// A start removes the temporary file of an interrupted defragmentation, which is as large as the
/// database.
#[test]
fn i11613_files_of_an_interrupted_defragmentation_are_removed() {
    let world = World::open(MemDisk::new());
    let disk = world.disk.crash(Crash::KeepAll);
    let snap = Path::new("/data/member/snap");
    for name in ["db.tmp.123", "0000000000000002-0000000000000009.snap.tmp"] {
        drop(disk.open(&snap.join(name), Open::Create).expect("a new file"));
    }
    World::open(disk.clone());
    assert_eq!(disk.list(snap).expect("a directory"), ["db"]);
}

#[test]
fn a_directory_with_the_name_of_a_temporary_file_stays() {
    let disk = World::open(MemDisk::new()).disk.crash(Crash::KeepAll);
    let snap = Path::new("/data/member/snap");
    disk.create_dir_all(&snap.join("tmp")).expect("a new directory");
    drop(disk.open(&snap.join("tmp123"), Open::Create).expect("a new file"));
    World::open(disk.clone());
    assert_eq!(disk.list(snap).expect("a directory"), ["db", "tmp"]);
}

#[test]
fn nothing_begins_beside_half_a_restore() {
    let disk = MemDisk::new();
    let half = Path::new("/data/member.restoring");
    disk.create_dir_all(&half.join("snap")).expect("the disk has room");
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let refused = recovery().open(&shared_disk).err().expect("the data are not there yet");
    assert!(refused.to_string().contains("repeat the restore"), "{refused}");
    assert_eq!(disk.list(Path::new("/data")).expect("a directory"), ["member.restoring"]);
    disk.remove_dir_all(half).expect("it is there");
    assert!(recovery().open(&shared_disk).expect("a new directory").is_new);
}

/// A restore with `--wal-dir` creates the WAL first. This WAL is still blank, so a member would
/// replace it.
#[test]
fn nothing_begins_beside_half_a_restore_with_its_log_elsewhere() {
    let disk = MemDisk::new();
    let half = Path::new("/data/member.restoring");
    disk.create_dir_all(half).expect("the disk has room");
    let shared_disk: Arc<dyn Disk> = Arc::new(disk);
    let recovery = Recovery { wal_dir: "/log".into(), ..recovery() };
    let log = Wal::create(Arc::clone(&shared_disk), &recovery.wal_dir, b"", recovery.wal);
    drop(log.expect("the disk has room"));
    let refused = recovery.open(&shared_disk).err().expect("the data are not there yet");
    assert!(refused.to_string().contains("repeat the restore"), "{refused}");
}

/// A joining member replays the log from the first entry on, which may take a while.
#[test]
fn a_member_that_joins_may_stop_before_it_comes_to_its_own_addition() {
    let again = recovery().open(&joined(&[founder()])).expect("it goes on");
    assert_eq!((again.identity.member, again.identity.cluster), (recovery().new_member.id, 7));
    assert_eq!((again.is_new, again.member.state.index()), (false, 1));
}

#[test]
fn a_forced_member_that_lacks_its_own_addition_adds_itself() {
    let disk = MemDisk::new();
    let shared_disk = join(Arc::new(disk.clone()), &[founder()]);
    let forced = Recovery { force_new_cluster: true, ..recovery() };
    let without_urls = Recovery { new_member: Member::default(), ..forced.clone() };
    let refused = without_urls.open(&shared_disk).err().expect("its URLs are unknown");
    assert!(refused.to_string().contains("its own addition"), "{refused}");
    let mut world = World::start(disk, &forced);
    world.settle();
    let members = world.node.state().members().clone();
    assert_eq!(members.voters_and_learners(), (vec![forced.new_member.id], vec![]));
    assert!(members.iter().all(|member| member.peer_urls == forced.new_member.peer_urls));
}

#[test]
fn a_database_without_a_member_that_its_log_has_is_refused() {
    let disk = joined(&[founder(), recovery().new_member]);
    let refused = recovery().open(&disk).err().expect("files of two members");
    assert!(refused.to_string().contains("files of two members"), "{refused}");
}

/// The process ended before the snapshot's WAL record was synced, so it is only in the page cache.
/// The power fails during the next start.
#[test]
fn the_leaders_database_comes_into_use_once_its_record_is_durable() {
    const LAST: u64 = 9;
    let first = MemDisk::new();
    let us = recovery().new_member;
    let shared_disk: Arc<dyn Disk> = Arc::new(first.clone());
    drop(recovery().open(&shared_disk).expect("a new directory"));
    let sent = Snapshotter::new(Arc::clone(&shared_disk), &recovery().snap_dir).db_path(LAST);
    let sent = Bolt::open(shared_disk, &sent, backend::Options::default()).expect("a new file");
    let table = offline::new_cluster(&sent.snapshot(), std::slice::from_ref(&us), LAST, 2);
    sent.commit(&mut table.expect("the file is whole")).expect("the disk has room");
    drop(sent);
    for call in 0.. {
        let disk = first.crash(Crash::KeepAll);
        let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let Recovery { wal_dir, wal: options, .. } = recovery();
        let start = walpb::Snapshot::of(0, 0, None);
        let log = Wal::open(Arc::clone(&shared_disk), &wal_dir, &start, options);
        let mut log = log.expect("the log is whole").0;
        let voters = ConfState::simple(vec![us.id], vec![]);
        log.save_snapshot(LAST, 2, &voters).expect("the disk has room");
        let hard_state = Some(HardState::of(2, 0, LAST));
        log.append(&wal::Batch { entries: vec![], hard_state }).expect("the disk has room");
        log.flush().expect("the disk has room");
        drop(log);
        let call = disk.calls() + call;
        disk.set_fault(Some(Fault { call, kind: io::ErrorKind::Other, forever: true }));
        let has_started = recovery().open(&shared_disk).is_ok();
        let after = World::start(disk.crash(Crash::LoseAll), &recovery());
        assert!(matches!(after.node.view().applied(), 0 | LAST));
        if has_started {
            return;
        }
    }
}

/// A member whose database has the entry 1, and whose WAL goes on with these steps. The entries are of term 1.
fn with_log(steps: &[Step]) -> Arc<dyn Disk> {
    let disk = joined(&[founder()]);
    let mut wal = recovery().open(&disk).expect("the directory is whole").wal;
    let voters = ConfState::simple(vec![founder().id], vec![]);
    for step in steps {
        let mut batch = wal::Batch::default();
        match step.clone() {
            Step::Entries(indexes) => {
                let entry = |index| raftpb::Entry::normal(1, index, Bytes::new());
                batch.entries.extend(indexes.map(entry));
            }
            Step::Commit(index) => batch.hard_state = Some(HardState::of(2, 0, index)),
            Step::Snapshot { index, term } => {
                wal.save_snapshot(index, term, &voters).expect("the disk has room");
            }
        }
        wal.append(&batch).expect("the disk has room");
    }
    wal.sync().expect("the disk syncs");
    disk
}

#[derive(Clone, Debug)]
enum Step {
    Entries(RangeInclusive<u64>),
    Commit(u64),
    Snapshot { index: u64, term: u64 },
}

/// The database was replaced by an older copy. The WAL reaches back to the copy's index, but
/// nothing shows that the copy belongs to this log; and before a leader's snapshot, the log has
/// entries that the cluster has discarded.
#[test]
fn a_database_that_is_older_than_a_snapshot_is_refused() {
    use Step::*;
    let own = [Entries(2..=9), Commit(9), Snapshot { index: 7, term: 1 }];
    let installed = [Entries(2..=9), Snapshot { index: 7, term: 2 }, Commit(7)];
    let abandoned = [Snapshot { index: 12, term: 1 }, Entries(10..=12), Commit(12)];
    for steps in [&own[..], &installed, &[&own[..], &abandoned].concat()] {
        let refused = recovery().open(&with_log(steps)).err().map(|why| why.to_string());
        let refused = refused.unwrap_or_else(|| panic!("it starts on {steps:?}"));
        assert!(refused.contains("does not match with snapshot (index 7)"), "{refused}");
    }
}

/// A crash has kept the record of a leader's snapshot and lost its hard state. The leader has sent entries instead.
#[test]
fn a_snapshot_that_was_never_installed_does_not_stop_a_start() {
    use Step::*;
    let steps = [Entries(2..=3), Snapshot { index: 7, term: 1 }, Entries(4..=9), Commit(9)];
    let member = recovery().open(&with_log(&steps)).expect("the log is whole").member;
    assert_eq!((member.state.index(), member.snapshot_index, member.log.last()), (1, 0, 9));
}

/// The first segment is made unreadable, so the start would fail if it read that segment.
#[test]
fn a_start_does_not_read_the_segments_before_the_newest_snapshot() {
    let mut world = World::open(MemDisk::new());
    for caller in 0..100 {
        world.put(&"k".repeat(3000), caller);
        world.settle();
    }
    let disk = world.disk.crash(Crash::KeepAll);
    let files = recovery();
    let newest = wal::newest_snapshot(&disk, &files.wal_dir).expect("the log is whole");
    let newest = newest.expect("the log has snapshots");
    let segments = wal::segments(&disk, &files.wal_dir).expect("the log is whole");
    assert!(segments[1].index <= newest.index(), "{segments:?}, {newest:?}");
    let first = disk.open(&segments[0].path, Open::Write).expect("the segment exists");
    first.write_at(&[0xff; 64], 1000).expect("the disk has room");
    // Only the names of the snapshot files matter. The second file has no record in the WAL.
    for index in [newest.index(), newest.index() + 1] {
        let name = format!("{:016x}-{index:016x}.snap", newest.term());
        disk.open(&files.snap_dir.join(name), Open::Create).expect("the disk has room");
        assert_eq!(World::open(disk.crash(Crash::KeepAll)).revision(), world.revision());
    }
}
