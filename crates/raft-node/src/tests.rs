//! One member on a disk in memory, run step by step: when it may answer, and what survives a crash.

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::Error;
use etch_api::internal::{Header, RequestKind};
use etch_api::pb::etcdserverpb::{CompactionRequest, PutRequest};
use etch_api::pb::membershippb::DowngradeInfoSetRequest;
use etch_api::pb::raftpb;
use etch_disk::backend::{self, Backend, Batch, Bolt, Bucket};
use etch_disk::fs::Disk;
use etch_disk::fs::mem::{Crash, MemDisk};
use etch_disk::wal::{self, Wal};
use etch_state::Reply;
use etch_state::members::{Member, Members};
use prost::Message as _;

use crate::tuning::RAFT_SNAPSHOT_BYTES;
use crate::{CallState, Caller, Config, LogWrite, MemoryShares, Node, Output, Recovered, Recovery};

mod alone;
mod bounds;
mod cluster;
mod commits;
mod damage;
mod directories;
mod elections;
mod failed_lookups;
mod leases;
mod majority;
mod memory;
mod new_cluster;
mod observer;
mod refusals;
mod refusing_disk;
mod restores;
mod steps;

type Answers = Vec<(u32, Result<Reply, Error>)>;

thread_local! {
    /// The callers that have canceled their calls.
    static CANCELED: RefCell<Vec<u32>> = const { RefCell::new(Vec::new()) };
    /// The callers that have hung up, each with the time at which its call began.
    static HUNG_UP: RefCell<Vec<(u32, u64)>> = const { RefCell::new(Vec::new()) };
}

/// The caller whose request must not be proposed again.
const SINGLE_ATTEMPT: u32 = 1 << 30;

impl Caller for u32 {
    fn state(&self) -> CallState {
        if CANCELED.with_borrow(|canceled| canceled.contains(self)) {
            return CallState::Ended;
        }
        let hung_up = HUNG_UP.with_borrow(|all| all.iter().copied().find(|(c, _)| c == self));
        hung_up.map_or(CallState::Waiting, |(_, began_ms)| CallState::HungUp { began_ms })
    }

    fn is_repeatable(&self) -> bool {
        *self != SINGLE_ATTEMPT
    }
}

/// A node with its files, its clock and its output.
pub(crate) struct World {
    disk: MemDisk,
    pub(crate) node: Node<u32>,
    wal: Wal,
    pub(crate) backend: Arc<Bolt>,
    pub(crate) now_ms: u64,
    out: Output<u32>,
    answers: Answers,
    /// While this is set, no WAL write completes.
    log_stalls: bool,
    /// While this is set, no job ends.
    job_stalls: bool,
}

fn recovery() -> Recovery {
    Recovery {
        new_member: Member::new("one", &["http://127.0.0.1:2380".into()], "token", None),
        wal: wal::Options { segment_bytes: 64 << 10, fill: 0, keep_cached: false },
        ..Recovery::new("/data/member/wal", "/data/member/snap")
    }
}

fn config(id: u64) -> Config {
    Config {
        id,
        heartbeat_ms: 100,
        election_ms: 1000,
        pre_vote: true,
        avoids_leadership: false,
        snapshot_count: 20,
        catchup_entries: 5,
        peer_queue_bytes: 64 << 20,
        log_bytes: Config::LOG_BYTES,
        max_request_bytes: 4096,
        request_timeout_ms: 7000,
        compaction_batch: 10,
        compaction_pause_ms: 10,
        tail_bytes: Config::TAIL_BYTES,
        commit_interval_ms: 100,
        commit_changes: 10_000,
        seed: 7,
        is_observer: false,
    }
}

impl World {
    /// Starts on the disk's files, and runs until the member leads.
    pub(crate) fn open(disk: MemDisk) -> World {
        let mut world = World::start(disk, &recovery());
        world.settle();
        assert!(world.node.view().is_sole_leader());
        world
    }

    /// Starts on the disk's files, without running a turn.
    fn start(disk: MemDisk, recovery: &Recovery) -> World {
        World::start_with(disk, recovery, config)
    }

    /// Like `start`, with the configuration that `config` returns for the member's id.
    fn start_with(disk: MemDisk, recovery: &Recovery, config: impl Fn(u64) -> Config) -> World {
        let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let Recovered { identity, member, wal, backend, .. } =
            recovery.open(&shared_disk).expect("the directory is whole");
        let node = Node::new(config(identity.member), member, 1_000_000);
        let out = Output::default();
        let answers = Vec::new();
        World {
            disk,
            node,
            wal,
            backend,
            now_ms: 1,
            out,
            answers,
            log_stalls: false,
            job_stalls: false,
        }
    }

    fn turn(&mut self) {
        self.node.advance(self.now_ms);
        self.node.turn(&mut self.out);
        while let Some(job) = self.out.job.take_if(|_| !self.job_stalls) {
            self.node.job_done(job.run());
            self.node.turn(&mut self.out);
        }
        self.answers.append(&mut self.out.replies);
    }

    fn finished_writes(&mut self) -> Vec<LogWrite> {
        if self.log_stalls { Vec::new() } else { std::mem::take(&mut self.out.log) }
    }

    /// Makes the writes that were handed out durable.
    fn sync(&mut self) {
        for write in self.finished_writes() {
            if let Some(installed) = &write.install {
                let index = installed.index;
                let term = installed.term;
                let noted = self.wal.save_snapshot(index, term, &installed.conf_state);
                noted.expect("the disk has room");
            }
            self.wal.append(&write.batch).expect("the disk has room");
            if let Some((index, term, conf_state)) = &write.snapshot {
                self.wal.save_snapshot(*index, *term, conf_state).expect("the disk has room");
            }
            self.wal.sync().expect("the disk syncs");
            self.node.log_written(write.sequence);
        }
    }

    fn commit(&mut self) {
        if let Some(mut commit) = self.out.commit.take() {
            self.backend.commit(&mut commit.batch).expect("the disk has room");
            self.node.committed(commit.index, commit.revision);
        }
    }

    /// Runs until all work is done, including a commit of the B+tree.
    pub(crate) fn settle(&mut self) {
        for _ in 0..8 {
            self.turn();
            self.sync();
            self.commit();
            self.now_ms += 100;
        }
    }

    fn put(&mut self, key: &str, caller: u32) {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let put = PutRequest { key, value: "v".into(), ..PutRequest::default() };
        let body = put.encode_to_vec();
        self.node.propose(&Header::default(), RequestKind::Put, &body, Some(caller));
    }

    /// Proposes a request without a caller.
    pub(crate) fn propose(&mut self, header: &Header<'_>, kind: RequestKind, body: &[u8]) {
        self.node.propose(header, kind, body, None);
    }

    fn revision(&self) -> i64 {
        self.node.state().store().revision()
    }
}

/// invariant I1: the answer waits for the sync, and for nothing else.
#[test]
fn an_answer_waits_for_the_sync() {
    let mut world = World::open(MemDisk::new());
    world.put("a", 1);
    for _ in 0..3 {
        world.turn();
        assert!(world.answers.is_empty(), "answered before the log is durable");
    }
    assert_eq!(world.revision(), 1, "nor is it applied");
    world.sync();
    world.turn();
    assert!(matches!(&world.answers[..], [(1, Ok(reply))] if reply.revision == 2));
}

/// The B+tree is committed while writes keep coming: it does not wait for a pause.
#[test]
fn commits_go_on_under_load() {
    let mut world = World::open(MemDisk::new());
    let mut commits = 0;
    for n in 0..100 {
        world.put("a", n);
        world.now_ms += 10;
        world.turn();
        // The next write is in flight before the last one is applied, as under load.
        world.put("b", n);
        world.sync();
        world.turn();
        commits += u32::from(world.out.commit.is_some());
        world.commit();
    }
    assert!(commits >= 15, "{commits} commits in 1,000 ms");
}

/// However many proposals wait, the size and the number of writes in flight are bounded.
#[test]
fn a_write_of_the_log_is_bounded() {
    let mut world = World::open(MemDisk::new());
    let long = "k".repeat(4000);
    for n in 0..5000 {
        world.put(&long, n);
    }
    while world.answers.len() < 5000 {
        world.turn();
        assert!((1..=2).contains(&world.out.log.len()), "{} writes at once", world.out.log.len());
        for write in &world.out.log {
            let bytes: usize = write.batch.entries.iter().map(|e| e.data().len()).sum();
            assert!(bytes <= (4 << 20) + 4096, "{bytes} bytes in one write");
        }
        world.sync();
        world.turn();
    }
    assert!(world.answers.iter().all(|(_, answer)| answer.is_ok()));
}

/// invariant I5: after any crash, all acknowledged writes exist and the revision has not fallen.
#[test]
fn acknowledged_writes_survive_a_crash_at_any_step() {
    for steps in 0..40 {
        let mut world = World::open(MemDisk::new());
        let mut revision = 1;
        for step in 0..steps {
            world.put(&format!("key-{step}"), step);
            world.turn();
            match step % 3 {
                0 => {}
                1 => world.sync(),
                _ => {
                    world.sync();
                    world.now_ms += 60;
                    world.turn();
                    world.commit();
                }
            }
            world.turn();
        }
        for (_, answer) in &world.answers {
            revision = revision.max(answer.as_ref().expect("puts succeed").revision);
        }
        let acknowledged = world.answers.len();
        let crashed = world.disk.crash(if steps % 2 == 0 {
            Crash::LoseAll
        } else {
            Crash::Seed(u64::from(steps))
        });
        let after = World::open(crashed);
        assert!(after.revision() >= revision, "{steps}: {} < {revision}", after.revision());
        assert!(after.node.state().store().current_keys() >= acknowledged as u64);
    }
}

/// Upstream raft 105: after a crash, an acknowledged write may not be known as committed. Reads must wait until it is.
#[test]
fn r105_no_read_before_the_own_term_has_begun() {
    let mut world = World::open(MemDisk::new());
    world.settle();
    world.put("a", 1);
    world.turn();
    world.sync();
    world.turn();
    assert!(matches!(&world.answers[..], [(1, Ok(_))]), "the commit index is not recorded yet");
    let mut after = World::start(world.disk.crash(Crash::LoseAll), &recovery());
    after.node.read(7);
    for _ in 0..20 {
        after.turn();
        // A read from before the election may fail, but must not be served early.
        let let_through = after.answers.iter().any(|(_, answer)| answer.is_ok());
        let may_read = after.node.view().is_sole_leader() || let_through;
        assert!(!may_read || after.revision() == 2, "a stale read: {}", after.revision());
        after.sync();
    }
    assert!(after.node.view().is_sole_leader());
    after.answers.clear();
    after.node.read(8);
    after.turn();
    assert!(matches!(&after.answers[..], [(8, Ok(_))]));
}

#[test]
fn a_raft_snapshot_lets_the_log_begin_later() {
    let mut world = World::open(MemDisk::new());
    for n in 0..50 {
        world.put("a", n);
    }
    world.settle();
    assert!(world.node.view().snapshot_index() > 40);
    let again = World::open(world.disk.crash(Crash::LoseAll));
    assert_eq!(again.revision(), 51);
    assert_eq!(again.node.view().snapshot_index(), world.node.view().snapshot_index());
}

/// A start loads the log after the newest snapshot, and 10,000 large entries may not fit in memory.
#[test]
fn a_raft_snapshot_is_due_after_many_bytes_as_well() {
    let mut world = World::open(MemDisk::new());
    world.node.config.snapshot_count = 10_000;
    let before = world.node.view().snapshot_index();
    world.put("a", 1);
    world.settle();
    assert_eq!(world.node.view().snapshot_index(), before);
    let counted = world.node.tree.bytes_since_snapshot();
    world.node.tree.count_entries(RAFT_SNAPSHOT_BYTES - 1 - counted, None);
    world.put("a", 2);
    world.settle();
    assert!(world.node.view().snapshot_index() > before);
    assert!(world.node.tree.bytes_since_snapshot() < 1000, "it counts from there");
    world.put(&"k".repeat(3000), 3);
    world.settle();
    let again = World::start(world.disk.crash(Crash::KeepAll), &recovery());
    assert!(
        again.node.tree.bytes_since_snapshot() > 3000,
        "what was there before the start counts"
    );
}

#[test]
fn a_physical_compaction_is_answered_once_it_is_committed() {
    let mut world = World::open(MemDisk::new());
    for n in 0..30 {
        world.put("a", n);
    }
    world.settle();
    world.answers.clear();
    let body = CompactionRequest { revision: 20, physical: true }.encode_to_vec();
    // A client retries after a timeout, and relies on the freed space once it has an answer.
    for caller in [99, 100] {
        world.node.propose_physical_compaction(&Header::default(), &body, caller);
    }
    world.turn();
    world.sync();
    world.turn();
    assert!(world.answers.is_empty(), "the compaction has not done its work");
    world.settle();
    assert!(matches!(&world.answers[..], [(99, Ok(_)), (100, Err(Error::Compacted))]));
    world.node.propose_physical_compaction(&Header::default(), &body, 101);
    world.settle();
    assert_eq!(world.answers.last(), Some(&(101, Err(Error::Compacted))));
    assert!(!world.node.deferred.has_physical(), "a refused one is not remembered");
}

#[test]
fn a_request_that_is_too_large_or_comes_after_the_stop_is_refused() {
    let mut world = World::open(MemDisk::new());
    world.put(&"k".repeat(5000), 1);
    world.settle();
    assert_eq!(world.answers, [(1, Err(Error::RequestTooLarge))]);
    world.put("a", 2);
    world.node.stop();
    world.put("b", 3);
    world.turn();
    assert_eq!(world.answers[1..], [(2, Err(Error::Stopped)), (3, Err(Error::Stopped))]);
}

#[test]
fn i14110_a_write_that_times_out_is_still_applied() {
    let mut world = World::open(MemDisk::new());
    world.put("a", 1);
    world.turn();
    world.now_ms += 8000;
    world.turn();
    assert_eq!(world.answers, [(1, Err(Error::Timeout))]);
    world.settle();
    assert_eq!(world.revision(), 2);
}

#[test]
fn a_database_that_is_gone_is_refused_untouched() {
    let mut world = World::open(MemDisk::new());
    for n in 0..50 {
        world.put("a", n);
    }
    world.settle();
    let disk = world.disk.crash(Crash::KeepAll);
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    disk.remove(&PathBuf::from("/data/member/snap/db")).expect("it is there");
    let calls = disk.calls();
    let refused = recovery().open(&shared_disk).err().expect("the database is gone");
    assert!(refused.to_string().contains("failed to find database snapshot file"), "{refused}");
    assert_eq!(disk.calls(), calls, "something was touched");
}

/// The WAL decides a member's identity, not the flags: a host may get another name and address.
#[test]
fn i381_a_member_starts_under_another_name_and_url() {
    let mut world = World::open(MemDisk::new());
    world.put("kept", 1);
    world.settle();
    let id = world.node.id();
    let revision = world.revision();
    let moved = Member::new("moved", &["http://127.0.0.1:9".into()], "token", None);
    assert_ne!(moved.id, id);
    let moved = Recovery { new_member: moved, ..recovery() };
    let after = World::start(world.disk.crash(Crash::KeepAll), &moved);
    assert_eq!((after.node.id(), after.revision()), (id, revision));
}

/// After a leader's snapshot the log has a gap. That is neither a first start nor damage.
#[test]
fn a_log_that_continues_after_a_leaders_snapshot_is_not_blank() {
    let disk = MemDisk::new();
    let shared_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let member = Recovery { joins: Some(1), ..recovery() };
    let mut wal = member.open(&shared_disk).expect("a new directory").wal;
    assert!(matches!(recovery().has_no_cluster(shared_disk.as_ref()), Ok(true)));
    let conf_state = raftpb::ConfState::default();
    wal.save_snapshot(500, 3, &conf_state).expect("the disk has room");
    let next = raftpb::Entry::typed(raftpb::EntryType::EntryNormal, 3, 501, Bytes::new());
    let hard_state = Some(raftpb::HardState::of(3, 0, 501));
    wal.append(&wal::Batch { entries: vec![next], hard_state }).expect("the disk has room");
    wal.sync().expect("the disk syncs");
    assert!(matches!(recovery().has_no_cluster(shared_disk.as_ref()), Ok(false)));
}

#[test]
fn the_last_segment_alone_shows_that_a_log_is_not_blank() {
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
    let mut wal = recovery().open(&disk).expect("a new directory").wal;
    for index in 2..6 {
        let entries = vec![raftpb::Entry::normal(1, index, vec![7; 40 << 10].into())];
        wal.append(&wal::Batch { entries, hard_state: None }).expect("the disk has room");
        wal.sync().expect("the disk syncs");
    }
    drop(wal);
    let first = &wal::segments(disk.as_ref(), &recovery().wal_dir).expect("a log")[0].path;
    let first = disk.open(first, etch_disk::fs::Open::Write).expect("a segment");
    first.write_at(b"damage", 20 << 10).expect("the disk has room");
    assert!(matches!(recovery().has_no_cluster(disk.as_ref()), Ok(false)));
    let refused = recovery().open(&disk).err().expect("the start finds the damage");
    assert!(refused.to_string().contains("checksum"), "{refused}");
}

/// A downgrade lowers the version of the cluster and of the files. The older release can read the log, since it begins
/// after the entry with the lower version. Canceling raises both versions again.
#[test]
fn i19439_a_downgrade_lowers_the_version_until_it_is_cancelled() {
    let mut world = World::open(MemDisk::new());
    let set = |world: &mut World, enabled, ver: &str| {
        let body = DowngradeInfoSetRequest { enabled, ver: ver.into() }.encode_to_vec();
        world.node.propose(&Header::default(), RequestKind::DowngradeInfoSet, &body, None);
        world.now_ms += 10_000;
        world.settle();
    };
    let versions = |world: &World| {
        let agreed = world.node.state().members().version().map(|v| v.to_string());
        let root = world.backend.snapshot();
        let stored = root.get(backend::Bucket::Meta, b"storageVersion");
        (
            agreed,
            stored.expect("the file is whole").map(|v| String::from_utf8_lossy(v).into_owned()),
        )
    };
    let both = |version: &str| (Some(version.to_owned()), Some(version.to_owned()));
    world.now_ms += 10_000;
    world.settle();
    assert_eq!(versions(&world), both("3.7.0"));
    assert_eq!(world.node.view().snapshot_index(), 0);
    set(&mut world, true, "3.6.0");
    assert_eq!(versions(&world), both("3.6.0"));
    let lowered = world.node.view().snapshot_index();
    assert!(lowered > 0, "entries of the newer version are before the snapshot");
    set(&mut world, false, "");
    assert_eq!(versions(&world), both("3.7.0"));
    assert_eq!(world.node.view().snapshot_index(), lowered);
}

/// etcd 3.5 took the membership from the log, and did not always store promotions and removals in the database.
#[test]
fn i19557_i20967_the_log_says_who_votes_where_the_file_is_old() {
    let world = World::open(MemDisk::new());
    let us = world.node.id();
    let mut batch = Batch::new();
    for (id, is_learner) in [(us, true), (9, false)] {
        let member = Member { id, is_learner, ..Member::default() };
        batch.put(Bucket::Members, Bytes::from(format!("{id:x}")), member.to_json());
    }
    batch.put(Bucket::Cluster, b"clusterVersion", Bytes::from_static(b"3.5.0"));
    world.backend.commit(&mut batch).expect("the disk has room");
    // The member leads alone, because the log has it as the only voter.
    let after = World::open(world.disk.crash(Crash::KeepAll));
    assert_eq!(after.node.state().members().voters_and_learners(), (vec![us], vec![]));
    let stored = Members::load(&after.backend.snapshot()).expect("the file is whole");
    assert_eq!(stored.voters_and_learners(), (vec![us], vec![]));
    assert!(stored.is_removed(9));
}

/// etcd 3.4 does not store the term of the last applied entry, and takes fewer raft snapshots. So one may be due before
/// any entry is applied.
#[test]
fn a_raft_snapshot_of_a_file_of_etcd_3_4_has_the_term_of_its_entry() {
    let mut world = World::open(MemDisk::new());
    world.put("a", 1);
    world.settle();
    let mut batch = Batch::new();
    batch.delete(Bucket::Meta, b"term");
    world.backend.commit(&mut batch).expect("the disk has room");
    let mut after = World::start(world.disk.crash(Crash::KeepAll), &recovery());
    after.node.config.snapshot_count = 0;
    after.turn();
    after.node.config.snapshot_count = 20;
    after.settle();
    assert!(after.node.view().snapshot_index() > 0);
    let again = World::open(after.disk.crash(Crash::KeepAll));
    assert_eq!(again.revision(), world.revision());
}

/// Uncommitted changes are held in memory, so a large amount does not wait for the interval.
#[test]
fn many_bytes_are_committed_at_once() {
    let mut world = World::open(MemDisk::new());
    let value = Bytes::from(vec![b'v'; 4000]);
    let put = PutRequest { key: "k".into(), value, ..PutRequest::default() }.encode_to_vec();
    // No raft snapshot triggers a commit here. The interval starts with the following commit.
    world.node.config.snapshot_count = 10_000;
    world.put("a", 1);
    for _ in 0..3 {
        world.turn();
        world.sync();
    }
    world.commit();
    let mut bytes = 0;
    while world.out.commit.is_none() {
        for _ in 0..10 {
            world.node.propose(&Header::default(), RequestKind::Put, &put, None);
            bytes += put.len();
        }
        for _ in 0..3 {
            world.turn();
            world.sync();
        }
        assert!(bytes < 5 << 20, "{bytes} bytes wait");
    }
    assert!(bytes > 4 << 20, "a commit of {bytes} bytes");
}

/// A cluster of one keeps no applied entries, also while a commit is running.
#[test]
fn a_commit_under_way_keeps_no_entries() {
    let mut world = World::open(MemDisk::new());
    for caller in 0..20 {
        world.put("a", caller);
        world.node.hurry_commit();
        world.turn();
        world.sync();
        world.turn();
    }
    assert!(world.out.commit.is_some(), "the commit is under way");
    // The last put may still wait for the write before it.
    for _ in 0..3 {
        world.sync();
        world.turn();
    }
    assert_eq!(world.node.raft.log().bytes(), 0);
}

/// A killed member may leave a B+tree that is ahead of the commit index in its WAL. A member that starts on it and finds
/// no leader can still commit and stop.
#[test]
fn a_log_that_is_behind_the_file_holds_up_no_commit() {
    let mut world = World::open(MemDisk::new());
    for caller in 0..30 {
        world.put("a", caller);
    }
    world.turn();
    world.sync();
    world.turn();
    let mut staged = world.node.tree.take_staged().or(world.out.commit.take());
    while staged.is_none() {
        world.now_ms += 100;
        world.node.advance(world.now_ms);
        world.node.tree.request();
        world.node.turn(&mut world.out);
        staged = world.node.tree.take_staged().or(world.out.commit.take());
    }
    let mut staged = staged.expect("a commit");
    world.backend.commit(&mut staged.batch).expect("the disk has room");
    // With a second voter the member cannot elect itself.
    let mut after = World::start(world.disk.crash(Crash::LoseAll), &recovery());
    assert!(after.node.wal.durable_commit() < after.node.view().applied());
    let mut conf_state = after.node.membership.conf_state().clone();
    conf_state.voters.push(9);
    after.node.membership.install(conf_state);
    after.node.stop();
    after.node.hurry_commit();
    for _ in 0..5 {
        after.turn();
        after.sync();
        after.commit();
    }
    assert!(after.node.is_settled());
}
