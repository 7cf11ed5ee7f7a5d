//! Tests `doctor --repair` on generated data directories. Data that real etcd releases wrote is
//! tested in `tests/interop`.

use std::cell::{Cell, RefCell};
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::internal::{RequestKind, encode_entry};
use etch_api::pb::etcdserverpb::{Metadata, PutRequest};
use etch_api::pb::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use etch_api::pb::mvccpb::KeyValue;
use etch_api::pb::raftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState};
use etch_api::pb::walpb;
use etch_disk::backend::{self, Backend as _, Bolt, Bucket, open_read_only};
use etch_disk::fs::real::exchange;
use etch_disk::fs::{Open, RealDisk};
use etch_disk::wal::{self, Wal};
use etch_state::members::{Downgrade, Member, Members};
use etch_state::mvcc::Revision;
use etch_state::offline;
use etch_state::version::{ETCD, Version};
use prost::Message as _;

use super::log::{LogSummary, Start};
use super::no_member;
use super::repair::DiscardEntries;
use super::swap::{self, Swap};
use crate::files;

/// A temporary directory that is removed on drop.
struct Dir {
    path: PathBuf,
    _dir: tempfile::TempDir,
}

impl Dir {
    fn new() -> Self {
        // Repairs report canonical paths.
        let dir = tempfile::tempdir().unwrap();
        Self { path: fs::canonicalize(&dir).unwrap(), _dir: dir }
    }

    fn at(&self, path: &str) -> PathBuf {
        self.path.join(path)
    }
}

/// Creates an etcd 3.7 member in the subdirectories `data` and `log`. It has one key whose lease is
/// missing, and a downgrade in progress.
fn member() -> Dir {
    member_of(ETCD.cluster(), &[ConfChangeType::ConfChangeAddNode])
}

/// Like `member`, but for the given etcd version and with these configuration changes in the WAL.
/// The database lists all members as voters.
fn member_of(version: Version, changes: &[ConfChangeType]) -> Dir {
    let dir = Dir::new();
    let disk = files::disk();
    let snap = dir.at("data/member/snap");
    disk.create_dir_all(&snap).unwrap();
    let named = |id| Member { id, name: format!("m{id}"), ..Member::default() };
    let all: Vec<Member> = (1..).zip(changes).map(|(id, _)| named(id)).collect();
    let last = all.len() as u64;
    let bolt =
        Bolt::open(Arc::clone(&disk), &snap.join("db"), backend::Options::default()).unwrap();
    let mut batch = offline::new_cluster(&bolt.snapshot(), &all, last, 1).unwrap();
    batch.set_stamp(Some(backend::Stamp::default()));
    let mut members = Members::default();
    members.set_version(version, &mut batch);
    let downgrade = Downgrade { target_version: "3.6.0".into(), enabled: true };
    members.set_downgrade(downgrade, &mut batch);
    offline::set_storage_version(&mut batch, version);
    let kv = KeyValue {
        key: "k".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        lease: 9,
        ..KeyValue::default()
    };
    batch.put(Bucket::Key, &Revision::new(2, 0).encode()[..], Bytes::from(kv.encode_to_vec()));
    bolt.commit(&mut batch).unwrap();
    drop(bolt);

    let options = wal::Options { segment_bytes: 1 << 20, ..wal::Options::default() };
    let metadata = Metadata::of(1, 1).encode_to_vec();
    let mut log = Wal::create(disk, &dir.at("log"), &metadata, options).unwrap();
    let entry = |(member, kind): (&Member, &ConfChangeType)| {
        let is_learner = *kind == ConfChangeType::ConfChangeAddLearnerNode;
        let context = Member { is_learner, ..member.clone() }.to_json();
        let change = ConfChange::of(0, *kind, member.id, context).encode_to_vec();
        Entry::typed(EntryType::EntryConfChange, 1, member.id, change.into())
    };
    let entries = all.iter().zip(changes).map(entry).collect();
    log.append(&wal::Batch { entries, hard_state: Some(HardState::of(1, 1, last)) }).unwrap();
    log.close().unwrap();
    dir
}

/// Runs `doctor` with the extra arguments `more`, and returns its exit status.
fn doctor(dir: &Dir, more: &[&str]) -> u8 {
    let data = dir.at("data");
    let log = dir.at("log");
    let words = ["doctor", data.to_str().unwrap(), "--wal-dir", log.to_str().unwrap()];
    let words: Vec<String> = words.iter().chain(more).map(|word| (*word).to_owned()).collect();
    crate::run("etchutl", &words)
}

/// All files below a directory, with their content.
fn content(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    let mut open = vec![dir.to_owned()];
    while let Some(next) = open.pop() {
        for path in fs::read_dir(&next).unwrap().map(|entry| entry.unwrap().path()) {
            match path.is_dir() {
                true => open.push(path),
                false => {
                    found.push((path.strip_prefix(dir).unwrap().into(), fs::read(&path).unwrap()));
                }
            }
        }
    }
    found.sort();
    found
}

const REPAIR: &[&str] = &["--target", "3.5", "--repair", "--yes"];

#[test]
fn a_repair_keeps_all_old_files_and_ends_a_downgrade() {
    let dir = member();
    fs::write(dir.at("data/member/snap/0000000000000001-0000000000000000.snap"), "damaged")
        .unwrap();
    let old = (content(&dir.at("data/member")), content(&dir.at("log")));
    // Keep the old database file open, as a server that is waiting for its lock would.
    let waiting = fs::File::open(dir.at("data/member/snap/db")).unwrap();
    assert_eq!(doctor(&dir, &["--target", "3.5"]), 3, "too new");
    assert_eq!(doctor(&dir, REPAIR), 2, "the lost lease is left");
    let kept =
        (content(&dir.at("data/member.before-repair")), content(&dir.at("log.before-repair")));
    assert!(kept == old, "the old files are whole");
    let mut start = [1; 8192];
    waiting.read_exact_at(&mut start, 0).unwrap();
    assert_eq!(start, [0; 8192], "who waited finds no database");
    let repaired = open_read_only(&RealDisk::new(), &dir.at("data/member/snap/db")).unwrap();
    assert!(!Members::load(&repaired).unwrap().downgrade().enabled);
    assert_eq!(offline::storage_version(&repaired).unwrap(), None);
    let aside = "data/member/snap/0000000000000001-0000000000000000.snap.broken";
    assert!(dir.at(aside).exists(), "the damaged file is set aside");
    let names = |path: &str| fs::read_dir(dir.at(path)).unwrap().count();
    assert_eq!((names("data"), names("")), (2, 3), "no copy is left over");
}

#[test]
fn a_learner_that_the_database_takes_for_a_voter_is_one_again() {
    use ConfChangeType::{ConfChangeAddLearnerNode, ConfChangeAddNode};
    let version = Version { major: 3, minor: 6, patch: 0 };
    let dir = member_of(version, &[ConfChangeAddNode, ConfChangeAddLearnerNode]);
    assert_eq!(doctor(&dir, &["--target", "3.6", "--repair", "--yes"]), 2, "learners are told");
    let repaired = open_read_only(&RealDisk::new(), &dir.at("data/member/snap/db")).unwrap();
    assert_eq!(Members::load(&repaired).unwrap().voters_and_learners(), (vec![1], vec![2]));
}

#[test]
fn a_log_that_begins_in_the_middle_gets_its_snapshot_file() {
    const LAST: u64 = 6;
    let version = Version { major: 3, minor: 6, patch: 0 };
    let dir = member_of(version, &[ConfChangeType::ConfChangeAddNode]);
    let database = dir.at("data/member/snap/db");
    let bolt = Bolt::open(files::disk(), &database, backend::Options::default()).unwrap();
    let mut batch = backend::Batch::new();
    offline::set_consistent_index(&mut batch, LAST);
    bolt.commit(&mut batch).unwrap();
    drop(bolt);
    let options = wal::Options { segment_bytes: 1 << 20, ..wal::Options::default() };
    let start = walpb::Snapshot::of(0, 0, None);
    let log = dir.at("log");
    let (mut wal, _) =
        Wal::open_with(files::disk(), &log, &start, options, &mut DiscardEntries).unwrap();
    let put =
        PutRequest { key: "k".into(), value: vec![7; 400 << 10].into(), ..Default::default() };
    let data = encode_entry(1, RequestKind::Put, &put.encode_to_vec());
    for index in 2..=LAST {
        let entries = vec![Entry::normal(1, index, data.clone())];
        wal.append(&wal::Batch { entries, hard_state: Some(HardState::of(1, 1, index)) }).unwrap();
    }
    wal.save_snapshot(LAST, 1, &ConfState::simple(vec![1], vec![])).unwrap();
    wal.close().unwrap();
    let mut segments: Vec<PathBuf> =
        fs::read_dir(&log).unwrap().map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|ending| ending == "wal"));
    segments.sort();
    segments.pop();
    assert!(!segments.is_empty());
    segments.iter().for_each(|old| fs::remove_file(old).unwrap());
    assert_eq!(doctor(&dir, &["--target", "3.6"]), 3, "etcd 3.6 needs the file");
    assert_eq!(
        doctor(&dir, &["--target", "3.6", "--repair", "--yes"]),
        2,
        "the lost lease is left"
    );
}

/// The member stopped after recording the leader's snapshot in the WAL, but before installing the
/// received database.
#[test]
fn a_database_that_the_next_start_replaces_is_not_repaired() {
    let version = Version { major: 3, minor: 6, patch: 0 };
    let dir = member_of(version, &[ConfChangeType::ConfChangeAddNode]);
    let snap = dir.at("data/member/snap");
    fs::copy(snap.join("db"), snap.join("0000000000000009.snap.db")).unwrap();
    fs::write(snap.join("0000000000000001-0000000000000000.snap"), "damaged").unwrap();
    let options = wal::Options { segment_bytes: 1 << 20, ..wal::Options::default() };
    let start = walpb::Snapshot::of(0, 0, None);
    let opened =
        Wal::open_with(files::disk(), &dir.at("log"), &start, options, &mut DiscardEntries);
    let mut log = opened.unwrap().0;
    log.save_snapshot(9, 2, &ConfState::simple(vec![1], vec![])).unwrap();
    let hard_state = Some(HardState::of(2, 1, 9));
    log.append(&wal::Batch { entries: Vec::new(), hard_state }).unwrap();
    log.close().unwrap();
    let old = (content(&dir.at("data")), content(&dir.at("log")));
    assert_eq!(doctor(&dir, &["--target", "3.6", "--repair", "--yes"]), 1);
    assert!((content(&dir.at("data")), content(&dir.at("log"))) == old);
}

/// Appends an entry with the index 2, which is neither committed nor applied.
fn append_unapplied(dir: &Dir, kind: RequestKind, body: &[u8]) {
    let options = wal::Options { segment_bytes: 1 << 20, ..wal::Options::default() };
    let start = walpb::Snapshot::of(0, 0, None);
    let opened =
        Wal::open_with(files::disk(), &dir.at("log"), &start, options, &mut DiscardEntries);
    let mut log = opened.unwrap().0;
    let entries = vec![Entry::normal(2, 2, encode_entry(1, kind, body))];
    log.append(&wal::Batch { entries, hard_state: Some(HardState::of(2, 1, 1)) }).unwrap();
    log.close().unwrap();
}

#[test]
fn a_repair_keeps_an_unapplied_write_and_does_not_commit_it() {
    let dir = member();
    append_unapplied(&dir, RequestKind::Put, &PutRequest::default().encode_to_vec());
    assert_eq!(doctor(&dir, REPAIR), 2, "the lost lease is left");
    let start = Start::find(&files::disk(), &dir.at("log"), &dir.at("data/member/snap")).unwrap();
    let mut summary = LogSummary::default();
    let found = wal::replay(&RealDisk::new(), &dir.at("log"), &start.note, &mut summary).unwrap();
    assert_eq!((start.note.index(), start.note.term(), summary.len()), (1, 1, 1));
    assert_eq!(found.hard_state, HardState::of(2, 1, 1));
}

#[test]
fn an_unapplied_version_or_downgrade_prevents_a_repair() {
    let set = |ver: &str| ClusterVersionSetRequest { ver: ver.into() }.encode_to_vec();
    let downgrade = DowngradeInfoSetRequest { enabled: true, ver: "3.6.0".into() };
    for (minor, kind, body, status) in [
        (7, RequestKind::ClusterVersionSet, set("3.6.0"), 1),
        (7, RequestKind::DowngradeInfoSet, downgrade.encode_to_vec(), 1),
        // The database has the target's version, but the log raises it.
        (5, RequestKind::ClusterVersionSet, set("3.7.0"), 1),
        (5, RequestKind::ClusterVersionSet, set("3.5.0"), 2),
    ] {
        let version = Version { major: 3, minor, patch: 0 };
        let dir = member_of(version, &[ConfChangeType::ConfChangeAddNode]);
        append_unapplied(&dir, kind, &body);
        let old = content(&dir.path);
        assert_eq!(doctor(&dir, REPAIR), status, "3.{minor}, {kind:?}");
        assert!(content(&dir.path) == old);
    }
}

#[test]
fn a_hard_link_to_the_database_stays_whole() {
    let dir = member();
    let database = dir.at("data/member/snap/db");
    let link = dir.at("backup");
    fs::hard_link(&database, &link).unwrap();
    let old = fs::read(&database).unwrap();
    assert_eq!(doctor(&dir, REPAIR), 2);
    assert!(fs::read(&link).unwrap() == old);
}

#[test]
fn no_repair_goes_through_a_link() {
    let dir = member();
    let database = dir.at("data/member/snap/db");
    let elsewhere = dir.at("elsewhere");
    fs::rename(&database, &elsewhere).unwrap();
    std::os::unix::fs::symlink(&elsewhere, &database).unwrap();
    let old = fs::read(&elsewhere).unwrap();
    assert_eq!(doctor(&dir, REPAIR), 1);
    assert!(fs::read(&elsewhere).unwrap() == old);
}

/// Creates a member and a WAL directory whose files contain `old`, and repair copies whose files
/// contain `new`.
fn swaps(dir: &Dir) -> Vec<Swap> {
    for (path, text) in [("member", "old"), ("member.repair-copy", "new")] {
        fs::create_dir_all(dir.at(path).join("snap")).unwrap();
        fs::write(dir.at(path).join("snap/db"), text).unwrap();
    }
    fs::write(dir.at("member.repair-copy/snap/db.before-repair"), "old").unwrap();
    for (path, text) in [("log", "old"), ("log.repair-copy", "new")] {
        fs::create_dir_all(dir.at(path)).unwrap();
        fs::write(dir.at(path).join("0.wal"), text).unwrap();
    }
    swap::plan(&dir.at("member/snap"), &dir.at("log")).unwrap()
}

fn text(path: PathBuf) -> String {
    let mut text = String::new();
    fs::File::open(path).and_then(|mut file| file.read_to_string(&mut text)).unwrap();
    text
}

#[test]
fn an_exchange_that_fails_half_way_is_taken_back() {
    let dir = Dir::new();
    let swaps = swaps(&dir);
    let calls = RefCell::new(Vec::new());
    let fails = |one: &Path, other: &Path| {
        calls.borrow_mut().push(one.file_name().unwrap().to_owned());
        if one.ends_with("member") {
            Err(io::Error::other("refused"))
        } else {
            exchange(one, other)
        }
    };
    let why = swap::take_place(&swaps, fails).unwrap_err().to_string();
    assert!(why.ends_with("refused"), "{why}");
    assert_eq!(
        calls.into_inner(),
        ["log", "member", "log"],
        "the old member starts with either log"
    );
    assert_eq!(
        (text(dir.at("member/snap/db")), text(dir.at("log/0.wal"))),
        ("old".into(), "old".into())
    );
    assert_eq!(text(dir.at("log.repair-copy/0.wal")), "new", "what is removed then is the copy");
    assert!(!dir.at("log.before-repair").exists() && !dir.at("member.before-repair").exists());
}

#[test]
fn the_old_files_have_their_last_name_from_the_exchange_on() {
    let dir = Dir::new();
    let swaps = swaps(&dir);
    let seen = Cell::new(0);
    let look = |one: &Path, other: &Path| {
        exchange(one, other)?;
        seen.set(seen.get() + 1);
        let file = if one.ends_with("log") { "0.wal" } else { "snap/db" };
        assert_eq!((text(one.join(file)), text(other.join(file))), ("new".into(), "old".into()));
        assert!(other.to_string_lossy().ends_with(".before-repair"));
        Ok(())
    };
    swap::take_place(&swaps, look).unwrap();
    assert_eq!(seen.get(), 2);
}

#[test]
fn without_an_exchange_in_one_step_the_user_has_the_last_word() {
    let dir = Dir::new();
    let swaps = swaps(&dir);
    let why = swap::take_place(&swaps, |_, _| Err(io::ErrorKind::Unsupported.into()))
        .unwrap_err()
        .to_string();
    assert_eq!(text(dir.at("member/snap/db")), "old");
    let commands: Vec<&str> = why.lines().skip(1).collect();
    assert_eq!(commands.len(), 2, "{why}");
    // Do not run a shell: until its `exec`, a child process holds the file locks of other tests.
    for command in commands.iter().flat_map(|line| line.trim().split(" && ")) {
        let parts: Vec<&str> = command.split('\'').collect();
        let ["mv ", from, " ", to, ""] = parts[..] else { panic!("{why}") };
        fs::rename(from, to).unwrap();
    }
    assert_eq!(
        (text(dir.at("member/snap/db")), text(dir.at("log/0.wal"))),
        ("new".into(), "new".into())
    );
    assert_eq!(text(dir.at("member.before-repair/snap/db")), "old");
}

#[test]
fn directories_share_the_room_of_their_file_system_only() {
    let sizes = [(1, 10), (2, 100), (1, 1000)];
    let more = |device| swap::needed(&sizes, device) - wal::SEGMENT_BYTES;
    assert_eq!((more(1), more(2)), (1010, 100));
}

/// A defragmenting server replaces the database file while the command waits for the old file's
/// lock.
#[test]
fn the_lock_is_that_of_the_file_with_the_name() {
    let dir = Dir::new();
    let path = dir.at("db");
    let other = dir.at("other");
    fs::write(&path, "old").unwrap();
    fs::write(&other, "new").unwrap();
    let server = files::disk().open(&path, Open::Read).unwrap();
    assert!(server.try_lock().unwrap());
    let times_open = || {
        let open = fs::read_dir("/proc/self/fd").unwrap().flatten();
        open.filter(|fd| fs::read_link(fd.path()).is_ok_and(|to| to == path)).count()
    };
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| files::hold_for(&path, None).map(|file| file.is_at(&path)));
        while times_open() < 2 && !waiting.is_finished() {
            std::thread::yield_now();
        }
        fs::rename(&other, &path).unwrap();
        drop(server);
        assert!(waiting.join().unwrap().is_ok_and(|found| found.unwrap()));
    });
}

/// Readers take a shared lock. Several may read a backup at once, and network file systems allow
/// only shared locks on files opened read-only.
#[test]
fn readers_share_the_lock_and_servers_wait() {
    let dir = Dir::new();
    let path = dir.at("db");
    fs::write(&path, "data").unwrap();
    let hold = || files::hold_for(&path, Some(Duration::ZERO));
    let readers = (hold(), hold());
    assert!(readers.0.is_ok() && readers.1.is_ok());
    let server = files::disk().open(&path, Open::Write).unwrap();
    assert!(!server.try_lock().unwrap());
    drop(readers);
    assert!(server.try_lock().unwrap() && hold().is_err());
}

#[test]
fn the_directory_above_the_data_is_told_where_they_are() {
    let dir = member();
    let why = no_member(&dir.path);
    assert!(why.ends_with(&format!("; {} has one", dir.at("data").display())), "{why}");
    assert!(no_member(&dir.at("data/member")).ends_with("/data has one"));
    assert!(no_member(&dir.at("data/member/snap")).ends_with("`member`"));
}
