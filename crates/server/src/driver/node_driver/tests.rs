//! Network threads that run the node themselves, with a disk in memory: when they may, which results they get, and what
//! is durable then.

use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use bytes::Bytes;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::PutRequest;
use etch_api::pb::raftpb::MessageType;
use etch_api::pb::walpb;
use etch_disk::backend;
use etch_disk::fs::Disk;
use etch_disk::fs::mem::{Crash, MemDisk};
use etch_disk::snap::Snapshotter;
use etch_disk::wal;
use etch_node::{Identity, Recovered, Recovery};
use etch_state::StateConfig;
use etch_state::lease::LessorConfig;
use etch_state::members::Member;
use prost::Message as _;

use super::*;
use crate::config::Config;
use crate::driver::wal_thread::{LogWriter, WalThread};

/// How long a net thread waits for a write.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a node sleeps at the most while a test looks at it.
const LONG_MS: u64 = 60_000;
/// The last of the two net threads.
const PEERS: usize = 1;

fn recovery() -> Recovery {
    Recovery {
        wal_dir: PathBuf::from("/data/member/wal"),
        snap_dir: PathBuf::from("/data/member/snap"),
        new_member: Member::new("one", &["http://127.0.0.1:2380".into()], "token", None),
        others: Vec::new(),
        joins: None,
        may_create: true,
        force_new_cluster: false,
        wal: wal::Options { segment_bytes: 64 << 10, fill: 0 },
        backend: backend::Options::default(),
        state: StateConfig {
            quota_bytes: 0,
            leases: LessorConfig::default(),
            persist_checkpoints: false,
            max_learners: 1,
        },
    }
}

/// The transport of a member without others.
fn nobody_else(identity: Identity) -> Arc<Transport> {
    struct Alone;

    impl etch_peer::Owner for Alone {
        fn receive(&self, _message: Message) {}
        fn unreachable(&self, _member: u64) {}
        fn process_ended(&self, _member: u64) {}
        fn snapshot_sent(&self, _member: u64, _delivered: bool) {}
        fn is_removed(&self, _member: u64) -> bool {
            false
        }
        fn expelled(&self) {}
        fn install<'a>(
            &'a self,
            _message: Message,
            _body: &'a mut etch_peer::SnapshotBody,
        ) -> etch_peer::LocalBoxFuture<'a, Result<(), etch_peer::InstallError>> {
            Box::pin(async { Ok(()) })
        }
        fn in_background(&self, _job: etch_peer::Job) {}
        fn log(&self, _event: etch_peer::Event) {}
    }

    let settings = etch_peer::Settings::new(identity.member, identity.cluster, Vec::new());
    Transport::new(settings, Arc::new(Alone), Arc::new(etch_peer::Plain))
}

struct World {
    disk: MemDisk,
    driver: Arc<SharedDriver>,
    inbox: Arc<Inbox>,
    clock: Clock,
    mailboxes: Vec<Arc<Mailbox>>,
    /// What the two threads behind the node would be told.
    behind: (Receiver<LogWrite>, Receiver<Commit>),
}

impl World {
    /// A member that leads, with two net threads.
    fn new() -> World {
        let world = World::of(recovery());
        assert!(world.with_driver(|driver| driver.node.view().is_lone_leader()));
        world
    }

    fn of(recovery: Recovery) -> World {
        let disk = MemDisk::new();
        let door: Arc<dyn Disk> = Arc::new(disk.clone());
        let Recovered { identity, member, wal, .. } = recovery.open(&door).unwrap();
        let config = etch_node::Config {
            id: identity.member,
            heartbeat_ms: 100,
            election_ms: 1000,
            pre_vote: true,
            snapshot_count: 10_000,
            catchup_entries: 5,
            log_bytes: etch_node::Config::LOG_BYTES,
            max_request_bytes: 1 << 20,
            request_timeout_ms: 7000,
            compaction_batch: 10,
            compaction_pause_ms: 10,
            tail_bytes: etch_node::Config::TAIL_BYTES,
            commit_interval_ms: LONG_MS,
            commit_changes: 10_000,
            seed: 7,
        };
        let metrics = Arc::new(Metrics::new(&Config::default()));
        let (log_writes, writes) = mpsc::channel();
        let (commit_sender, commits) = mpsc::channel();
        let mailboxes: Vec<Arc<Mailbox>> = (0..2).map(|_| Arc::default()).collect();
        let clock = Clock::start();
        let writer = SharedWriter::new(LogWriter {
            wal,
            snapshots: Snapshotter::new(door, &PathBuf::from("/data/member/snap")),
            max_wals: 5,
            metrics: Arc::clone(&metrics),
            log: Logger::discard(),
        });
        let driver = NodeDriver {
            node: Node::new(config, member, 1_000_000),
            mailboxes: mailboxes.clone(),
            writer: writer.clone(),
            wal: log_writes,
            backend: commit_sender,
            transport: nobody_else(identity),
            removed: tokio::sync::mpsc::unbounded_channel().0,
            metrics,
            clock,
            log: Logger::discard(),
            slow_apply: Duration::MAX,
            kept: Kept::default(),
        };
        let inbox = Arc::new(Inbox::default());
        let driver = Arc::new(SharedDriver::new(driver, Arc::clone(&inbox)));
        let mut commands = Vec::new();
        for _ in 0..8 {
            while driver.turn(&mut commands) == Turned::Wrote {}
            // Before it leads, its writes are the WAL's thread's.
            while let Ok(write) = writes.try_recv() {
                let durable = writer.write(write, || None);
                commands.push(Command::LogWritten(durable.sequence));
            }
        }
        World { disk, driver, inbox, clock, mailboxes, behind: (writes, commits) }
    }

    fn with_driver<T>(&self, look: impl FnOnce(&mut NodeDriver) -> T) -> T {
        look(self.driver.driver.lock().unwrap().as_mut().unwrap())
    }

    fn rests_for(&self, ms: u64) -> Rest {
        Rest { until: self.clock.now_ms() + ms, ..Rest::default() }
    }

    fn is_at_rest(&self) -> bool {
        self.inbox.spare_wake(&mut vec![Command::LogWritten(0)])
    }

    /// Does something while the node's thread sleeps; says how many commands it woke up to.
    fn at_rest<T>(&self, what: impl FnOnce() -> T) -> (T, usize) {
        let (inbox, clock) = (&self.inbox, self.clock);
        inbox.set_rest(self.rests_for(LONG_MS));
        thread::scope(|threads| {
            let node = threads.spawn(move || {
                let mut commands = Vec::new();
                inbox.take(&mut commands, clock);
                commands.len()
            });
            while !self.is_at_rest() {
                thread::yield_now();
            }
            let done = what();
            self.inbox.set_rest(Rest::default());
            (done, node.join().unwrap())
        })
    }

    /// A net thread takes the turn, and leaves nothing to the node's thread.
    fn run_inline(&self, thread: usize, mut commands: Vec<Command>) {
        let run = || self.driver.try_run_inline(thread, PATIENCE, &mut commands, &mut Vec::new());
        assert_eq!(self.at_rest(run), (true, 0));
    }

    /// Waits for the mailbox of a net thread.
    fn outcomes_of(&self, thread: usize) -> Vec<(usize, Outcome)> {
        let mut outcomes = Vec::new();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(self.mailboxes[thread].receive(&mut outcomes));
        outcomes
    }
}

fn put(key: &'static str, caller: Caller) -> Command {
    let put = PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() };
    Command::Propose(RequestKind::Put, Bytes::from(put.encode_to_vec()), caller)
}

fn revisions(outcomes: Vec<(usize, Outcome)>) -> Vec<(usize, i64)> {
    outcomes.into_iter().map(|(slot, outcome)| (slot, outcome.unwrap().revision)).collect()
}

#[test]
fn a_turn_at_rest_answers_what_is_durable() {
    let world = World::new();
    let mut commands = vec![
        put("a", Caller::Net { thread: 0, slot: 3 }),
        put("b", Caller::Net { thread: 1, slot: 8 }),
    ];
    let mut outcomes = Vec::new();
    let (taken, woke_to) =
        world.at_rest(|| world.driver.try_run_inline(0, PATIENCE, &mut commands, &mut outcomes));
    assert!(taken && commands.is_empty());
    assert_eq!(woke_to, 0, "nothing was left to the node's thread");
    assert_eq!(revisions(outcomes), [(3, 2)]);
    assert_eq!(revisions(world.outcomes_of(1)), [(8, 3)], "others hear by their mailboxes");

    // Whatever was not flushed is gone.
    let disk = world.disk.crash(Crash::LoseAll);
    let log = wal::read(&disk, &recovery().wal_dir, &walpb::Snapshot::of(0, 0, None)).unwrap();
    let entries: Vec<_> = log.entries.iter().rev().take(2).map(|entry| entry.data()).collect();
    assert!(holds(entries[1], b"a") && holds(entries[0], b"b"), "{entries:?}");
}

/// Whether an entry is a put of this key.
fn holds(entry: &[u8], key: &[u8; 1]) -> bool {
    entry.windows(6).any(|bytes| bytes == [b"\x0a\x01", &key[..], b"\x12\x01v"].concat())
}

#[test]
fn who_must_not_wait_leaves_the_turn_to_the_node() {
    let world = World::new();
    let (mut commands, mut outcomes) =
        (vec![put("a", Caller::Net { thread: 0, slot: 0 })], Vec::new());
    let mut refused = |world: &World, why: &str| {
        assert!(!world.driver.try_run_inline(0, PATIENCE, &mut commands, &mut outcomes), "{why}");
        assert!(commands.len() == 1 && outcomes.is_empty(), "{why}");
    };
    refused(&world, "the node's thread is awake");
    world.at_rest(|| {
        world.with_driver(|driver| driver.writer.set_write_time(PATIENCE));
        refused(&world, "the disk is slow");
        world.with_driver(|driver| driver.writer.set_write_time(Duration::ZERO));
        let held = world.driver.driver.lock().unwrap();
        refused(&world, "another has the turn");
        drop(held);
    });
    let (_, woke_to) = world.at_rest(|| {
        world.inbox.push(put("b", Caller::Net { thread: 1, slot: 0 }));
        refused(&world, "the node's thread was called");
    });
    assert_eq!(woke_to, 1);
}

/// One of two members, and a heartbeat of the other one in term 9.
fn one_of_two() -> (World, Message) {
    let other = Member::new("two", &["http://127.0.0.1:2381".into()], "token", None);
    let message = Message {
        r#type: Some(MessageType::MsgHeartbeat.into()),
        from: Some(other.id),
        to: Some(recovery().new_member.id),
        term: Some(9),
        ..Message::default()
    };
    (World::of(Recovery { others: vec![other], ..recovery() }), message)
}

#[test]
fn in_a_cluster_with_a_slow_disk_a_turn_is_inline_and_its_write_is_not() {
    let (world, heartbeat) = one_of_two();
    world.with_driver(|driver| driver.writer.set_write_time(PATIENCE));
    world.run_inline(0, vec![Command::Step(Box::new(heartbeat))]);
    let write = world.behind.0.try_recv().expect("the new term goes to the WAL thread");
    assert_eq!(write.batch.hard_state.map(|state| state.term()), Some(9));
}

#[test]
fn the_peers_thread_does_not_wait_for_the_disk_with_appends_that_it_has_not_sent() {
    let (world, message) = one_of_two();
    let step = |kind: MessageType, term, index| {
        let (r#type, term, index) = (Some(kind.into()), Some(term), Some(index));
        Command::Step(Box::new(Message { r#type, term, index, ..message.clone() }))
    };
    let settle = |command| {
        let mut commands = vec![command];
        while !commands.is_empty() {
            while world.driver.turn(&mut commands) == Turned::Wrote {}
            commands.extend(world.behind.0.try_iter().map(|w| Command::LogWritten(w.sequence)));
        }
        world.with_driver(|driver| driver.writer.set_write_time(Duration::ZERO));
    };
    let acknowledge = || {
        let status = world.with_driver(|driver| driver.node.raft_status());
        let last = status.progress.iter().map(|progress| progress.matched).max().unwrap();
        settle(step(MessageType::MsgAppResp, 10, last));
    };
    // This member becomes the leader of term 10.
    settle(step(MessageType::MsgHeartbeat, 9, 0));
    settle(step(MessageType::MsgTimeoutNow, 9, 0));
    settle(step(MessageType::MsgVoteResp, 10, 0));
    for (thread, is_left) in [(0, false), (PEERS, true)] {
        acknowledge();
        acknowledge();
        world.run_inline(thread, vec![put("a", Caller::Net { thread: 0, slot: 0 })]);
        assert_eq!(world.behind.0.try_recv().is_ok(), is_left, "thread {thread}");
    }
}

#[test]
fn the_wal_thread_times_a_small_write_and_runs_the_node_after_it() {
    let world = World::new();
    let writer = world.with_driver(|driver| driver.writer.clone());
    writer.set_write_time(PATIENCE);
    let mut commands = vec![put("a", Caller::Net { thread: 0, slot: 3 })];
    world.with_driver(|driver| driver.turn(&mut commands, None, false));
    let (sender, writes) = mpsc::channel();
    sender.send(world.behind.0.try_recv().expect("the put's write")).unwrap();
    drop(sender);
    let (inbox, driver) = (Arc::clone(&world.inbox), Arc::clone(&world.driver));
    let wal = WalThread { writer: writer.clone(), writes, inbox, driver };
    let ((), woke_to) = world.at_rest(|| wal.run());
    assert_eq!(woke_to, 0, "nothing was left to the node's thread");
    assert_eq!(revisions(world.outcomes_of(0)), [(3, 2)]);
    assert!(writer.write_time() < PATIENCE, "the disk is quick again");
}

#[test]
fn writes_that_were_slow_are_quick_again() {
    let world = World::new();
    world.with_driver(|driver| driver.writer.set_write_time(Duration::from_secs(1)));
    for slot in 0..200 {
        let mut commands = vec![put("a", Caller::Net { thread: 1, slot })];
        while world.driver.turn(&mut commands) == Turned::Wrote {}
    }
    let write = world.with_driver(|driver| driver.writer.write_time());
    assert!(write < Duration::from_secs(1) / 2, "{write:?}");
}

#[test]
fn a_turn_sets_the_node_an_earlier_alarm() {
    let world = World::new();
    let ((), _) = world.at_rest(|| {
        world.inbox.set_rest(world.rests_for(2 * LONG_MS));
        assert!(world.is_at_rest(), "a later time changes nothing");
        let mut commands = vec![put("a", Caller::Net { thread: 0, slot: 0 })];
        assert!(world.driver.try_run_inline(0, PATIENCE, &mut commands, &mut Vec::new()));
        assert!(!world.is_at_rest(), "the next tick comes before that");
    });
}

#[test]
#[should_panic(expected = "a turn of the node panicked")]
fn a_node_that_panicked_goes_no_further() {
    let world = World::new();
    let driver = &world.driver;
    let broken = thread::scope(|threads| {
        let turn = move || {
            let _held = driver.driver.lock();
            panic!("as a broken invariant does");
        };
        threads.spawn(turn).join()
    });
    assert!(broken.is_err());
    assert!(
        !world
            .at_rest(|| world.driver.try_run_inline(0, PATIENCE, &mut Vec::new(), &mut Vec::new()))
            .0
    );
    world.driver.turn(&mut Vec::new());
}
