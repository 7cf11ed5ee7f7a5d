//! A follower that gets snapshots while it is read, watched and shrunk, and while the machine
//! crashes.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use bytes::{Bytes, BytesMut};
use etch_api::Error;
use etch_api::internal::{RequestKind as K, encode_entry};
use etch_api::pb::authpb::{Permission, permission::Type};
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::raftpb::{ConfChange, ConfChangeType};
use etch_disk::backend::{Backend, Bolt, Options, open_read_only};
use etch_disk::fs::mem::{Crash, Fault};
use etch_disk::fs::{MemDisk, Open};
use etch_disk::snap::{Snapshotter, adopt_database};
use prost::Message;

use super::*;
use crate::members;
use crate::offline::consistent_index;
use crate::watch::{Doorbell, OutMessage, StreamConfig, StreamState, Wake};

const DIR: &str = "/snap";
/// Keys that each round writes in one transaction, all to the number of the round.
const KEYS: usize = 5;

fn options() -> Options {
    Options { grow: 64 << 10, ..Options::default() }
}

/// A member's state over its own disk.
struct Member {
    disk: Arc<MemDisk>,
    backend: Arc<Bolt>,
    state: State,
}

/// The log that all members apply.
#[derive(Default)]
struct Log(Vec<Bytes>);

impl Log {
    fn push(&mut self, kind: K, body: &impl Message) {
        self.0.push(encode_entry(9, kind, &body.encode_to_vec()));
    }

    /// Appends one transaction for each round, which sets all keys to the round's number. If nothing else changes keys,
    /// round `n` is revision `n + 1`.
    fn rounds(&mut self, rounds: std::ops::Range<u64>) {
        for round in rounds {
            let put = |key| {
                let key = format!("key{key}").into();
                let put =
                    pb::PutRequest { key, value: round.to_string().into(), ..Default::default() };
                pb::RequestOp { request: Some(Request::RequestPut(put)) }
            };
            let success = (0..KEYS).map(put).collect();
            self.push(K::Txn, &pb::TxnRequest { success, ..Default::default() });
        }
    }
}

impl Member {
    fn open(disk: &Arc<MemDisk>) -> Self {
        let files = Arc::clone(disk) as Arc<dyn Disk>;
        files.create_dir_all(Path::new(DIR)).unwrap();
        files.sync_dir(Path::new("/")).unwrap();
        let backend = Bolt::open(files, &Path::new(DIR).join("db"), options()).unwrap();
        let state =
            State::open(Arc::clone(&backend) as Arc<dyn Backend>, &StateConfig::default()).unwrap();
        Self { disk: Arc::clone(disk), backend, state }
    }

    fn new() -> Self {
        Self::open(&Arc::new(MemDisk::new()))
    }

    /// Applies what is new in the log.
    fn follow(&mut self, log: &Log) {
        let from = self.state.index();
        let entries = log.0.iter().zip(1..).skip(from as usize).map(|(data, i)| (i, 2, data));
        let mut done = Vec::new();
        self.state.apply(entries, &mut done);
        assert!(done.iter().all(|done| done.result.is_ok()), "{done:?}");
    }

    fn commit(&mut self) {
        let (mut batch, revision) = self.state.take_commit();
        self.backend.commit(&mut batch).unwrap();
        self.state.committed(revision);
    }

    /// Copies the file to another member's disk and syncs it, as the transport does.
    fn send(&mut self, to: &Arc<MemDisk>) -> io::Result<PathBuf> {
        self.commit();
        let path = Snapshotter::new(to.clone(), Path::new(DIR)).db_path(self.state.index());
        let root = self.backend.snapshot();
        let file = to.open(&path, Open::Create)?;
        let mut at = 0;
        let mut buf = vec![0; 10_000];
        loop {
            match root.read_at(at, &mut buf)? {
                0 => break,
                read => {
                    file.write_at(&buf[..read], at)?;
                    at += read as u64;
                }
            }
        }
        file.sync()?;
        to.sync_dir(Path::new(DIR))?;
        Ok(path)
    }

    fn incoming(&self, path: &Path) -> io::Result<Incoming> {
        Incoming::open(
            &(Arc::clone(&self.disk) as Arc<dyn Disk>),
            path,
            options(),
            &StateConfig::default(),
        )
    }

    /// Installs a snapshot of the leader.
    fn install_from(&mut self, leader: &mut Member) -> io::Result<Replaced> {
        let path = leader.send(&self.disk)?;
        let incoming = self.incoming(&path)?;
        self.state.install(incoming)
    }

    /// Formats the member's whole persistent state as text, for comparisons.
    fn shown(&self) -> String {
        let state = &self.state;
        let store = self.state.store();
        let mut leases = state.lessor().leases(0);
        leases.sort_unstable();
        let leases: Vec<_> = leases.into_iter().map(|id| (id, state.lessor().keys(id))).collect();
        format!(
            "{:?} {:?} {:?} {:?} {:?} {leases:?}",
            (state.index(), state.term(), store.hash_kv(0).unwrap()),
            read(store, 0),
            state.auth().view(),
            *state.members(),
            state.shared_alarms().read(),
        )
    }
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "key".into(), range_end: "kez".into(), ..Default::default() }
}

/// The revision that a read shows, and the values there.
fn read(store: &mvcc::Store, revision: i64) -> (i64, Vec<String>) {
    let reply = store.range(&pb::RangeRequest { revision, ..all() }).unwrap();
    let revision = reply.revision;
    let kvs = pb::RangeResponse::decode(reply.into_bytes().unwrap()).unwrap().kvs;
    (revision, kvs.into_iter().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap()).collect())
}

struct Silent;

impl Wake for Silent {
    fn wake(&self) {}
}

fn stream(state: &State) -> StreamState {
    StreamState::new(state.hub(), &Doorbell::new(Arc::new(Silent)), 1, 0, StreamConfig::default())
}

fn watch(stream: &mut StreamState, state: &State, id: i64, start_revision: i64) {
    let key = "key0".into();
    let range_end = "key1".into();
    let request = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        watch_id: id,
        ..Default::default()
    };
    stream.create(&request, Ok(()), state.store().as_ref());
}

fn poll(stream: &mut StreamState, store: &mvcc::Store) -> Vec<OutMessage> {
    let mut out = Vec::new();
    while stream.poll(store, 1 << 10, &mut out).unwrap() {}
    out
}

/// The revisions of the events that a watcher was sent.
fn revisions(messages: &[OutMessage], id: i64) -> Vec<i64> {
    let of = messages.iter().filter(|message| message.watch_id == id);
    let events = of.flat_map(|message| {
        let mut bytes = BytesMut::new();
        message.pieces().iter().for_each(|piece| bytes.extend_from_slice(piece));
        pb::WatchResponse::decode(bytes.freeze()).unwrap().events
    });
    events.map(|event| event.kv.unwrap().mod_revision).collect()
}

/// Creates a leader that has data in every table.
fn leader(log: &mut Log) -> Member {
    let mut leader = Member::new();
    log.rounds(1..6);
    log.push(K::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 100 });
    let put =
        pb::PutRequest { key: "key0".into(), value: "x".into(), lease: 7, ..Default::default() };
    log.push(K::Put, &put);
    let name = || "ann".to_owned();
    log.push(K::AuthRoleAdd, &pb::AuthRoleAddRequest { name: name() });
    let perm = Permission { perm_type: Type::Read.into(), key: "key".into(), ..Default::default() };
    let grant = pb::AuthRoleGrantPermissionRequest { name: name(), perm: Some(perm) };
    log.push(K::AuthRoleGrantPermission, &grant);
    let user = pb::AuthUserAddRequest { name: name(), ..Default::default() };
    log.push(K::AuthUserAdd, &user);
    let alarm = pb::AlarmRequest { action: 1, member_id: 3, alarm: 1 };
    log.push(K::Alarm, &alarm);
    leader.follow(log);
    let member = members::Member::new("m", &["http://m:1".to_owned()], "t", None);
    let add = ConfChangeType::ConfChangeAddNode;
    let change = ConfChange::of(1, add, member.id, member.change_context(false));
    leader.state.apply_change(leader.state.index() + 1, 3, &change).unwrap();
    log.0.push(Bytes::new());
    leader
}

/// etcd does not attach a stored key to a lease that does not exist, and a later grant does not change that.
#[test]
fn a_key_whose_lease_was_missing_at_the_start_is_attached_by_its_next_put_only() {
    let put = |log: &mut Log, key: &'static str, lease| {
        log.push(K::Put, &pb::PutRequest { key: key.into(), lease, ..Default::default() });
    };
    let mut log = Log::default();
    log.push(K::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 100 });
    for key in ["deleted", "kept", "rewritten", "unleased"] {
        put(&mut log, key, 7);
    }
    let mut member = Member::new();
    member.follow(&log);
    member.commit();
    let mut batch = etch_disk::backend::Batch::new();
    batch.delete(etch_disk::backend::Bucket::Lease, 7_i64.to_be_bytes());
    member.backend.commit(&mut batch).unwrap();
    member.state = State::open(member.backend.clone(), &StateConfig::default()).unwrap();

    log.push(K::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 100 });
    put(&mut log, "rewritten", 7);
    put(&mut log, "unleased", 0);
    let delete = pb::DeleteRangeRequest { key: "deleted".into(), ..Default::default() };
    log.push(K::DeleteRange, &delete);
    member.follow(&log);
    assert_eq!(member.state.lessor().keys(7).unwrap(), ["rewritten"]);
    assert_eq!(member.state.lessor().attached_keys(), 1);
    log.push(K::LeaseRevoke, &pb::LeaseRevokeRequest { id: 7 });
    member.follow(&log);
    let store = member.state.store();
    assert_eq!((store.current_keys(), store.lease_of(b"kept")), (2, 7));
    assert_eq!(member.state.lessor().attached_keys(), 0);
}

#[test]
fn i13922_everybody_who_shares_a_part_sees_the_new_content() {
    let mut log = Log::default();
    let mut leader = leader(&mut log);
    let mut follower = Member::new();
    let mut short = Log::default();
    short.push(K::LeaseGrant, &pb::LeaseGrantRequest { id: 5, ttl: 100 });
    short.rounds(1..3);
    follower.follow(&short);
    let backend = Arc::clone(&follower.backend);
    let store = Arc::clone(follower.state.store());
    let lessor = Arc::clone(follower.state.lessor());
    let quota = Arc::clone(follower.state.quota());
    let mut begun = store.range(&all()).unwrap();

    follower.install_from(&mut leader).unwrap();
    assert_eq!(follower.shown(), leader.shown());
    assert_eq!(
        (lessor.exists(5), lessor.keys(7), lessor.granted_ttl(7)),
        (false, Some(vec!["key0".into()]), Some(100))
    );
    assert_eq!((backend.size(), store.revision()), (leader.backend.size(), 7));
    assert_eq!(quota.in_use(), leader.backend.size_in_use());
    assert!(!follower.state.has_pending(), "what waited went with the old file");
    // A response that began before the install is finished from the old state.
    let mut out = BytesMut::new();
    while begun.fill(&mut out, 10).unwrap() {}
    let kvs = pb::RangeResponse::decode(out.freeze()).unwrap().kvs;
    assert!(kvs.len() == KEYS && kvs.iter().all(|kv| kv.value == "2"));

    // Both apply further entries, and the follower's file is valid.
    log.push(K::LeaseRevoke, &pb::LeaseRevokeRequest { id: 7 });
    log.push(K::Alarm, &pb::AlarmRequest { action: 2, member_id: 3, alarm: 1 });
    log.rounds(8..10);
    leader.follow(&log);
    follower.follow(&log);
    assert_eq!(follower.shown(), leader.shown());
    follower.commit();
    follower.backend.snapshot().check().unwrap();
    let again = Member::open(&Arc::new(follower.disk.crash(Crash::LoseAll)));
    assert_eq!(again.shown(), leader.shown());
    assert_eq!(again.disk.list(Path::new(DIR)).unwrap(), ["db"]);
}

#[test]
fn only_a_sound_and_newer_snapshot_is_taken() {
    let mut log = Log::default();
    let mut leader = leader(&mut log);
    let mut follower = Member::new();
    let path = leader.send(&follower.disk).unwrap();
    follower.follow(&log);
    let before = follower.shown();
    let old = follower.incoming(&path).unwrap();
    assert_eq!((old.index(), old.term()), (leader.state.index(), 3));
    assert_eq!(follower.state.install(old).err().unwrap().kind(), io::ErrorKind::InvalidInput);
    let gone = follower.incoming(Path::new("/snap/none.snap.db")).err().unwrap();
    assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    assert!(
        !follower.disk.exists(Path::new("/snap/none.snap.db")).unwrap(),
        "looking makes no file"
    );
    let file = follower.disk.open(&path, Open::Write).unwrap();
    for page in 2..follower.backend.size() / 4096 {
        file.write_at(&[0xff; 4096], page * 4096).unwrap();
    }
    let broken = follower.incoming(&path).err().unwrap();
    assert!(
        broken.kind() == io::ErrorKind::InvalidData && broken.to_string().starts_with("/snap/")
    );
    assert_eq!(follower.shown(), before);
    follower.commit();
}

#[test]
#[should_panic(expected = "invariant I2")]
fn a_batch_for_the_old_file_keeps_a_snapshot_out() {
    let mut log = Log::default();
    let mut leader = leader(&mut log);
    let mut follower = Member::new();
    let _batch = follower.state.take_commit();
    let _ = follower.install_from(&mut leader);
}

/// Covers etcd's issues 15271, 20221, 19487 and 9775.
#[test]
fn i15271_watchers_go_on_without_a_gap_a_repeat_or_a_step_back() {
    let mut log = Log::default();
    let mut leader = Member::new();
    let mut follower = Member::new();
    log.rounds(1..4);
    leader.follow(&log);
    follower.follow(&log);
    let store = Arc::clone(follower.state.store());
    let mut stream = stream(&follower.state);
    watch(&mut stream, &follower.state, 1, 0);
    watch(&mut stream, &follower.state, 2, 3);
    watch(&mut stream, &follower.state, 3, 12);
    poll(&mut stream, &store);
    log.rounds(4..5);
    follower.follow(&log);
    log.rounds(5..9);
    leader.follow(&log);
    follower.install_from(&mut leader).unwrap();
    stream.request_progress();
    let messages = poll(&mut stream, &store);
    assert_eq!(revisions(&messages, 1), [5, 6, 7, 8, 9]);
    assert_eq!(revisions(&messages, 2), [5, 6, 7, 8, 9]);
    assert!(revisions(&messages, 3).is_empty());
    assert!(messages.iter().all(|message| message.revision <= 9 && !message.canceled));
    log.rounds(9..13);
    follower.follow(&log);
    let messages = poll(&mut stream, &store);
    assert_eq!(revisions(&messages, 1), [10, 11, 12, 13]);
    assert_eq!(revisions(&messages, 3), [12, 13]);
}

#[test]
fn watchers_below_the_snapshots_compaction_are_told_so() {
    let mut log = Log::default();
    let mut leader = Member::new();
    let mut follower = Member::new();
    log.rounds(1..4);
    follower.follow(&log);
    let store = Arc::clone(follower.state.store());
    let mut stream = stream(&follower.state);
    watch(&mut stream, &follower.state, 1, 0);
    watch(&mut stream, &follower.state, 2, 9);
    watch(&mut stream, &follower.state, 3, 20);
    poll(&mut stream, &store);
    log.rounds(4..12);
    log.push(K::Compaction, &pb::CompactionRequest { revision: 8, physical: false });
    leader.follow(&log);
    follower.install_from(&mut leader).unwrap();
    let messages = poll(&mut stream, &store);
    let ended: Vec<_> = messages.iter().filter(|message| message.canceled).collect();
    assert_eq!((ended.len(), ended[0].watch_id, ended[0].compact_revision), (1, 1, 8));
    assert_eq!(revisions(&messages, 2), [9, 10, 11, 12]);
    assert!(revisions(&messages, 3).is_empty() && stream.len() == 2);
    assert!(matches!(
        store.range(&pb::RangeRequest { revision: 7, ..all() }),
        Err(mvcc::ReadError::Request(Error::Compacted))
    ));
    assert!(follower.state.is_compacting(), "a compaction that the file has not finished goes on");
}

/// Runs readers, a watcher and a defragmentation while a follower installs many snapshots. Covers etcd's issue 20271.
#[test]
fn nobody_sees_an_empty_an_older_or_a_mixed_state() {
    let mut log = Log::default();
    let mut leader = Member::new();
    let mut follower = Member::new();
    log.rounds(1..3);
    follower.follow(&log);
    let stop = AtomicBool::new(false);
    let store = Arc::clone(follower.state.store());
    let hub = Arc::clone(follower.state.hub());
    let backend = Arc::clone(&follower.backend);
    let mut stream = stream(&follower.state);
    watch(&mut stream, &follower.state, 1, 2);
    thread::scope(|scope| {
        let reader = || {
            let mut last = 0;
            let mut reads = 0;
            while !stop.load(Ordering::Acquire) || reads == 0 {
                let (revision, values) = read(&store, 0);
                assert!(revision >= last, "{revision} after {last}");
                assert_eq!(values, vec![(revision - 1).to_string(); KEYS], "at {revision}");
                (last, reads) = (revision, reads + 1);
            }
        };
        scope.spawn(reader);
        scope.spawn(reader);
        scope.spawn(|| {
            while !stop.load(Ordering::Acquire) {
                backend.shrink(4).unwrap();
            }
        });
        let watcher = scope.spawn(|| {
            let mut seen = Vec::new();
            loop {
                let last = stop.load(Ordering::Acquire);
                seen.extend(revisions(&poll(&mut stream, &store), 1));
                if last {
                    return (seen, hub.notified());
                }
            }
        });
        for round in 0..40 {
            let next = 3 + round * 6;
            log.rounds(next..next + 4);
            leader.follow(&log);
            follower.install_from(&mut leader).unwrap();
            log.rounds(next + 4..next + 6);
            follower.follow(&log);
            if round % 3 == 0 {
                follower.commit();
            }
        }
        stop.store(true, Ordering::Release);
        let (seen, notified) = watcher.join().unwrap();
        assert_eq!(seen, (2..=notified).collect::<Vec<_>>());
    });
    follower.commit();
    follower.backend.snapshot().check().unwrap();
    leader.follow(&log);
    assert_eq!(follower.shown(), leader.shown());
}

/// Covers etcd's issue 13922. The power fails at each call that changes the disk, from the first byte that comes in to
/// the first commit after the snapshot.
#[test]
fn i13922_a_crash_leaves_the_old_state_or_the_new_one() {
    let mut log = Log::default();
    let mut leader = leader(&mut log);
    let new = leader.shown();
    let mut follower = Member::new();
    let mut short = Log::default();
    short.rounds(1..3);
    follower.follow(&short);
    follower.commit();
    let old = follower.shown();
    let index = leader.state.index();
    let mut seen = [0; 2];
    for call in 0.. {
        let disk = Arc::new(follower.disk.crash(Crash::KeepAll));
        let mut member = Member::open(&disk);
        disk.set_fault(Some(Fault {
            call: disk.calls() + call,
            kind: io::ErrorKind::Other,
            forever: true,
        }));
        // Raft records the snapshot in the WAL once the file is durable.
        let sent = leader.send(&disk);
        let noted = sent.is_ok();
        let installed = sent.and_then(|path| {
            let incoming = member.incoming(&path)?;
            member.state.install(incoming)?;
            member.state.set_conf_state(&[1], &[]);
            let (mut batch, _) = member.state.take_commit();
            member.backend.commit(&mut batch)
        });
        for how in (0..8).map(Crash::Seed).chain([Crash::LoseAll, Crash::KeepAll]) {
            let disk = Arc::new(disk.crash(how));
            let there = open_read_only(disk.as_ref(), &Path::new(DIR).join("db")).unwrap();
            if noted && consistent_index(&there).unwrap() < index {
                assert!(
                    adopt_database(disk.as_ref(), Path::new(DIR), index).unwrap(),
                    "call {call}"
                );
            }
            drop(there);
            let shown = Member::open(&disk).shown();
            assert!(shown == new || (shown == old && !noted), "call {call}, {how:?}: {shown}");
            seen[usize::from(shown == new)] += 1;
        }
        if installed.is_ok() {
            break;
        }
    }
    assert!(seen.iter().all(|times| *times > 20), "{seen:?}");
}

#[test]
fn a_snapshot_or_a_lack_of_space_overrides_the_hold_of_a_read() {
    for gets_snapshot in [true, false] {
        let mut log = Log::default();
        let mut leader = Member::new();
        let mut member = Member::new();
        let config = StateConfig { quota_bytes: 1 << 20, ..StateConfig::default() };
        member.state = State::open(member.backend.clone(), &config).unwrap();
        for key in 1..30 {
            log.push(K::Put, &pb::PutRequest { key: vec![key].into(), ..Default::default() });
        }
        member.follow(&log);
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let mut chunks = member.state.store().range_stream(&all, 1000);
        chunks.next_chunk(mvcc::Paging::Wait).unwrap();
        log.rounds(0..1);
        log.push(K::Compaction, &pb::CompactionRequest { revision: 31, physical: false });
        if gets_snapshot {
            leader.follow(&log);
            let incoming = member.incoming(&leader.send(&member.disk).unwrap()).unwrap();
            member.state.install(incoming).unwrap();
        } else {
            let put = pb::PutRequest {
                key: "k".into(),
                value: vec![0; 300_000].into(),
                ..Default::default()
            };
            for expected in [mvcc::Step::Held, mvcc::Step::Yields] {
                log.push(K::Put, &put);
                member.follow(&log);
                assert_eq!(member.state.compaction_step(10).unwrap(), expected);
            }
        }
        let next = chunks.next_chunk(mvcc::Paging::Wait);
        assert!(matches!(next, Err(mvcc::ReadError::Request(Error::Compacted))));
    }
}

#[test]
fn a_snapshot_that_would_lower_the_revision_is_refused() {
    let mut leader = leader(&mut Log::default());
    let mut diverged = Log::default();
    diverged.rounds(1..leader.state.index());
    let mut follower = Member::new();
    follower.follow(&diverged);
    let before = follower.shown();
    let error = follower.install_from(&mut leader).err().unwrap();
    assert!(error.to_string().contains("is reached before it"), "{error}");
    assert_eq!(follower.shown(), before);
}
