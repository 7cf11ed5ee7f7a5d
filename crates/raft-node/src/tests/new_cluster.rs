//! Creating a single-member cluster in an empty directory: what it contains, what is refused, and
//! crashes at each step.

use std::path::Path;

use etch_api::pb::authpb;
use etch_state::auth::ROOT;
use etch_state::offline;
use sha2::{Digest as _, Sha256};

use super::steps::{interrupt, layouts, lead, read, shared, small, with_keys, write};
use super::*;
use crate::{RecoverError, SnapshotFile};

const DB: &str = "/data/member/snap/db";
const SNAPSHOT: &str = "/backup.db";

pub(super) fn founder() -> Member {
    Member::new("a", &["http://a.example:2380".into()], "random", None)
}

/// An empty disk with the snapshot file of this database.
pub(super) fn with_snapshot(database: &[u8]) -> MemDisk {
    let disk = MemDisk::new();
    write(&disk, SNAPSHOT, &[database, &Sha256::digest(database)[..]].concat());
    disk
}

/// A database with three keys, at revision 4, and these further changes.
pub(super) fn database(change: impl FnOnce(&backend::Snapshot, &mut Batch)) -> Vec<u8> {
    let disk = with_keys(&small(), 3);
    let file = Bolt::open(shared(&disk), Path::new(DB), small().backend).expect("it is whole");
    let mut batch = Batch::new();
    change(&file.snapshot(), &mut batch);
    file.commit(&mut batch).expect("the disk has room");
    read(&disk, DB)
}

/// Returns the options for restoring the test's snapshot file. Their time is 0, so the restore
/// raises the revision by a billion.
fn snapshot_file() -> SnapshotFile {
    SnapshotFile { path: SNAPSHOT.into(), ..SnapshotFile::default() }
}

pub(super) fn restore(
    disk: &MemDisk,
    root_hash: Option<&[u8]>,
) -> Result<crate::Identity, RecoverError> {
    small().create_cluster(&shared(disk), founder(), Some(&snapshot_file()), root_hash)
}

#[test]
fn a_new_cluster_begins_with_a_raft_snapshot_and_serves() {
    let disk = MemDisk::new();
    let identity =
        small().create_cluster(&shared(&disk), founder(), None, None).expect("it is empty");
    assert_eq!((identity.member, small().identity(&disk)), (founder().id, Some(identity)));
    let mut world = lead(disk, &small());
    assert_eq!((world.node.view().snapshot_index(), world.revision()), (1, 1));
    assert!(!world.node.state().auth().is_enabled());
    world.put("a", 1);
    world.settle();
    assert!(matches!(&world.answers[..], [(1, Ok(reply))] if reply.revision == 2));
}

#[test]
fn a_crash_while_creating_a_cluster_leaves_an_empty_directory_or_the_whole_cluster() {
    let database = database(|_, _| ());
    for recovery in layouts() {
        // The member has begun to join before, and has a blank WAL.
        let before = with_snapshot(&database);
        drop(Recovery { joins: Some(7), ..recovery.clone() }.open(&shared(&before)));
        let found = |disk: &Arc<dyn Disk>| {
            recovery.create_cluster(disk, founder(), Some(&snapshot_file()), Some(b"hash"))
        };
        interrupt(&before, found, |disk, is_done| {
            if recovery.is_empty(&disk) {
                assert!(!is_done);
                let joins = Recovery { joins: Some(8), ..recovery.clone() };
                let joined = joins.open(&shared(&disk.crash(Crash::KeepAll))).expect("it can join");
                assert_eq!((joined.identity.cluster, joined.member.state.index()), (8, 0));
                found(&shared(&disk)).expect("it can found");
            }
            let opened = recovery.open_existing(&shared(&disk)).expect("it is whole");
            let state = &opened.member.state;
            assert_eq!(opened.identity.member, founder().id);
            assert_eq!(state.members().voters_and_learners(), (vec![founder().id], vec![]));
            assert_eq!(
                (state.store().revision(), state.auth().is_enabled()),
                (1_000_000_004, true)
            );
        });
    }
}

#[test]
fn a_restored_cluster_has_the_keys_and_no_old_revision() {
    let disk = with_snapshot(&database(|_, _| ()));
    restore(&disk, None).expect("the snapshot is whole");
    let world = lead(disk, &small());
    assert_eq!(world.revision(), 1_000_000_004);
    assert_eq!(world.node.state().store().compact_revision(), 1_000_000_004);
    assert_eq!(super::alone::stored_keys(&world), ["key0", "key1", "key2"]);
}

/// A restore raises the revision from the store's revision, and not from that of the newest key
/// row, which a compaction may have removed.
#[test]
fn the_revision_is_raised_from_that_of_the_store_not_of_its_newest_row() {
    let disk = with_snapshot(&database(|file, batch| {
        offline::bump_revision(file, 5_000_000_000, batch).expect("it is whole");
        batch.delete(Bucket::Key, &etch_state::mvcc::Revision::new(5_000_000_004, 0).encode()[..]);
    }));
    restore(&disk, None).expect("the snapshot is whole");
    assert_eq!(lead(disk, &small()).revision(), 6_000_000_004);
}

#[test]
fn a_restore_is_above_the_archive_and_records_its_source() {
    let disk = with_snapshot(&database(|_, _| ()));
    let file = SnapshotFile { highest_archived: 50, source: "monday".into(), ..snapshot_file() };
    let identity =
        small().create_cluster(&shared(&disk), founder(), Some(&file), None).expect("it is whole");
    let last = small().inspect(&disk).expect("it is whole").last_raise;
    assert_eq!((last.revision, last.recoveries), (1_000_000_050, 0));
    assert_eq!(last.restore_of(identity.cluster).expect("it was restored").source, "monday");
    assert_eq!(last.restore_of(identity.cluster + 1), None);
}

/// Returns the recoveries of a member after it has written 30 keys and compacted its history.
/// Before that, `bumps` were added to the revision 4 without a record, as older releases do.
fn recoveries_after(bumps: &[u64]) -> u64 {
    let disk = with_keys(&small(), 3);
    for bump in bumps {
        let file = Bolt::open(shared(&disk), Path::new(DB), small().backend).expect("it is whole");
        let mut batch = Batch::new();
        offline::bump_revision(&file.snapshot(), *bump, &mut batch).expect("it is whole");
        file.commit(&mut batch).expect("the disk has room");
    }
    let mut world = lead(disk, &small());
    for n in 0..30 {
        world.put("key", n);
        world.settle();
    }
    let compaction = etch_api::pb::etcdserverpb::CompactionRequest {
        revision: world.revision(),
        physical: true,
    };
    world.propose(&Header::default(), RequestKind::Compaction, &compaction.encode_to_vec());
    world.settle();
    world.put("key", 30);
    world.settle();
    let disk = world.disk.crash(Crash::KeepAll);
    let stored = small().inspect(&disk).expect("it is whole");
    assert!(stored.revision > 1_000_000_000, "{}", stored.revision);
    assert_eq!(*lead(disk, &small()).node.state().members().last_raise(), stored.last_raise);
    stored.last_raise.recoveries
}

#[test]
fn writes_across_a_billion_are_no_recovery() {
    assert_eq!(recoveries_after(&[999_999_990]), 0);
}

#[test]
fn recoveries_by_older_releases_are_counted() {
    assert_eq!(recoveries_after(&[1_000_000_000]), 1);
    assert_eq!(recoveries_after(&[1_000_000_000, 1_000_000_000]), 2);
    // The writes after the recovery cross the second billion.
    assert_eq!(recoveries_after(&[1_999_999_990]), 1);
}

#[test]
fn root_gets_the_rows_that_the_requests_write() {
    use etch_api::pb::etcdserverpb as pb;
    let name = ROOT.to_owned();
    let options = Some(authpb::UserAddOptions { no_password: false });
    let hashed_password = "aGFzaA==".into();
    let user = pb::AuthUserAddRequest { name, options, hashed_password, ..Default::default() };
    let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
    let mut by_requests = lead(MemDisk::new(), &small());
    for (kind, body) in [
        (RequestKind::AuthUserAdd, user.encode_to_vec()),
        (RequestKind::AuthRoleAdd, pb::AuthRoleAddRequest { name: ROOT.into() }.encode_to_vec()),
        (RequestKind::AuthUserGrantRole, grant.encode_to_vec()),
        (RequestKind::AuthEnable, Vec::new()),
    ] {
        by_requests.propose(&Header::default(), kind, &body);
    }
    by_requests.settle();
    let disk = MemDisk::new();
    small().create_cluster(&shared(&disk), founder(), None, Some(b"hash")).expect("it is empty");
    let founded = lead(disk, &small());
    assert!(founded.node.state().auth().is_enabled());
    for bucket in [Bucket::Auth, Bucket::AuthUsers, Bucket::AuthRoles] {
        assert_eq!(super::alone::rows(&founded, bucket), super::alone::rows(&by_requests, bucket));
    }
}

#[test]
fn a_root_in_the_snapshot_gets_the_new_password_and_keeps_its_roles() {
    let root = authpb::User {
        name: ROOT.into(),
        roles: vec!["writer".into()],
        options: Some(authpb::UserAddOptions { no_password: true }),
        ..Default::default()
    };
    let disk = with_snapshot(&database(|_, batch| {
        batch.put(Bucket::AuthUsers, ROOT.as_bytes(), root.encode_to_vec().into());
    }));
    restore(&disk, Some(b"new")).expect("the snapshot is whole");
    let users = lead(disk, &small()).node.state().auth().view();
    let root = users.user(ROOT).expect("it exists");
    assert_eq!((root.password_hash(), root.has_no_password()), (&b"new"[..], false));
    assert_eq!(root.role_names(), [ROOT, "writer"]);
}

#[test]
fn a_bad_snapshot_is_refused_and_leaves_nothing() {
    let whole = database(|_, _| ());
    let with_file = |change: fn(&mut Vec<u8>)| {
        let disk = with_snapshot(&whole);
        let mut file = read(&disk, SNAPSHOT);
        change(&mut file);
        write(&disk, SNAPSHOT, &file);
        disk
    };
    let newer = database(|_, batch| offline::set_storage_version(batch, "9.0.0".parse().unwrap()));
    let bad_row = database(|_, batch| batch.put(Bucket::Lease, &b"12345678"[..], "?".into()));
    for (disk, why) in [
        (with_file(|file| file[9000] ^= 1), "expected sha256"),
        (with_file(|file| file.truncate(8192)), "does not end with a hash"),
        (with_file(Vec::clear), "does not end with a hash"),
        (with_snapshot(&[7; 8192]), "no usable meta page"),
        (with_snapshot(&newer), "newer than"),
        (with_snapshot(&bad_row), "a lease's row"),
    ] {
        let refused = restore(&disk, None);
        assert!(
            matches!(&refused, Err(RecoverError::Refused(text)) if text.contains(why)),
            "{refused:?}"
        );
        assert_eq!(disk.list(Path::new("/data")).expect("a directory"), [""; 0]);
    }
}

#[test]
fn a_directory_with_data_gets_no_new_cluster() {
    let disk = with_keys(&small(), 1);
    let refused = small().create_cluster(&shared(&disk), founder(), None, None);
    assert!(matches!(refused, Err(RecoverError::Refused(_))), "{refused:?}");
    assert_eq!(disk.calls(), 0);
}

#[test]
fn an_empty_directory_is_not_opened_as_an_existing_one() {
    let disk = MemDisk::new();
    assert!(matches!(small().open_existing(&shared(&disk)).err(), Some(RecoverError::Refused(_))));
    assert_eq!(disk.calls(), 0);
}
