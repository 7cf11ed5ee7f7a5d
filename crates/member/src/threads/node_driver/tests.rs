//! Inline turns over a disk in memory: when they are taken, and which work they leave to other threads.

use std::sync::mpsc::{self, Receiver};
use std::thread;

use bytes::Bytes;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest};
use etch_api::pb::raftpb::Message;
use etch_config::Config;
use etch_disk::fs::Disk;
use etch_disk::fs::mem::MemDisk;
use etch_disk::wal;
use etch_os::logging::Logger;
use etch_raft_node::{Identity, Recovered, Recovery};
use etch_state::members::Member;
use prost::Message as _;

use super::*;
use crate::clock::Clock;
use crate::lifecycle::Lifecycle;
use crate::metrics::Metrics;
use crate::threads::shared_driver::SharedDriver;

/// A timer that does not fire during a test.
const LONG_MS: u64 = 60_000;

fn recovery() -> Recovery {
    Recovery {
        new_member: Member::new("one", &["http://127.0.0.1:2380".into()], "token", None),
        wal: wal::Options { segment_bytes: 64 << 10, fill: 0, keep_cached: false },
        ..Recovery::new("/data/member/wal", "/data/member/snap")
    }
}

/// The transport of a member without others.
fn without_peers(identity: Identity) -> Arc<Transport> {
    struct Alone;

    impl etch_raft_transport::Owner for Alone {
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
            _body: &'a mut etch_raft_transport::SnapshotBody,
        ) -> etch_raft_transport::LocalBoxFuture<'a, Result<(), etch_raft_transport::InstallError>>
        {
            Box::pin(async { Ok(()) })
        }
        fn in_background(&self, _job: etch_raft_transport::Job) {}
        fn log(&self, _event: etch_raft_transport::Event) {}
    }

    let settings =
        etch_raft_transport::Settings::new(identity.member, identity.cluster, Vec::new());
    Transport::new(settings, Arc::new(Alone), Arc::new(etch_raft_transport::Plain))
}

struct World {
    driver: Arc<SharedDriver>,
    inbox: Arc<Inbox>,
    clock: Clock,
    mailboxes: Vec<Arc<Mailbox>>,
    writes: Receiver<LogWrite>,
    jobs: Receiver<Job>,
    _commits: Receiver<Commit>,
}

impl World {
    /// A member that leads, with two network threads.
    fn new() -> World {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
        let Recovered { identity, member, .. } = recovery().open(&disk).unwrap();
        let config = etch_raft_node::Config {
            id: identity.member,
            heartbeat_ms: 100,
            election_ms: 1000,
            pre_vote: true,
            avoids_leadership: false,
            snapshot_count: 10_000,
            catchup_entries: 5,
            peer_queue_bytes: 64 << 20,
            log_bytes: etch_raft_node::Config::LOG_BYTES,
            max_request_bytes: 1 << 20,
            request_timeout_ms: 7000,
            compaction_batch: 10,
            compaction_pause_ms: 10,
            tail_bytes: etch_raft_node::Config::TAIL_BYTES,
            is_observer: false,
            commit_interval_ms: LONG_MS,
            commit_changes: 10_000,
            seed: 7,
        };
        let metrics = Arc::new(Metrics::new(&Config::default()));
        let (log_writes, writes) = mpsc::channel();
        let (commit_sender, commits) = mpsc::channel();
        let mailboxes: Vec<Arc<Mailbox>> = (0..2).map(|_| Arc::default()).collect();
        let clock = Clock::start();
        let (apply, jobs) = mpsc::channel();
        let inbox = Arc::new(Inbox::default());
        let transport = without_peers(identity);
        let to = Outputs {
            mailboxes: mailboxes.clone(),
            apply,
            links: Arc::default(),
            leader_changed: Arc::default(),
            wal: log_writes,
            backend: commit_sender,
            transport,
        };
        let log = Logger::discard();
        let lifecycle = Lifecycle::new(&inbox, &log);
        let context = Context {
            identity,
            inbox: Arc::clone(&inbox),
            lifecycle,
            metrics,
            disk_work: Arc::default(),
            clock,
            log,
        };
        let node = Node::new(config, member, 1_000_000);
        let view = node.view();
        let driver = NodeDriver::new(node, to, context, Duration::MAX);
        let driver = SharedDriver::new(driver, &inbox, clock);
        let mut commands = Vec::new();
        for _ in 0..8 {
            driver.turn(&mut commands);
            commands.extend(writes.try_iter().map(|write| Command::LogWritten(write.sequence)));
            commands.extend(jobs.try_iter().map(run));
        }
        assert!(view.is_sole_leader());
        World { driver, inbox, clock, mailboxes, writes, jobs, _commits: commits }
    }

    fn idle_for(&self, ms: u64) -> Idle {
        Idle { until: self.clock.now_ms() + ms, ..Idle::default() }
    }

    fn is_idle(&self) -> bool {
        self.inbox.claim_inline_turn(&mut vec![Command::LogWritten(0)])
    }

    /// Runs `what` while the node's thread sleeps. Returns the result, and the number of commands
    /// that the thread gets when it wakes.
    fn while_idle<T>(&self, what: impl FnOnce() -> T) -> (T, usize) {
        let inbox = &self.inbox;
        let clock = self.clock;
        inbox.set_idle(self.idle_for(LONG_MS));
        thread::scope(|threads| {
            let node = threads.spawn(move || {
                let mut commands = Vec::new();
                inbox.take(&mut commands, clock);
                commands.len()
            });
            while !self.is_idle() {
                thread::yield_now();
            }
            let done = what();
            self.inbox.set_idle(Idle::default());
            (done, node.join().unwrap())
        })
    }

    /// Submits commands while the node's thread sleeps; returns how many of them were left to it.
    fn submit(&self, mut commands: Vec<Command>) -> usize {
        self.while_idle(|| self.driver.submit(&mut commands)).1
    }

    /// Proposes in an inline turn, and reports the write as durable.
    fn propose_and_write(&self, commands: Vec<Command>) {
        assert_eq!(self.submit(commands), 0);
        let write = self.writes.try_recv().expect("the write is left to the WAL thread");
        self.driver.turn(&mut vec![Command::LogWritten(write.sequence)]);
    }

    /// Waits for the mailbox of a network thread.
    fn outcomes_of(&self, thread: usize) -> Vec<(usize, Outcome)> {
        let mut outcomes = Vec::new();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(self.mailboxes[thread].receive(&mut outcomes));
        outcomes
    }
}

fn call(thread: usize, slot: usize) -> Caller {
    Caller::Net { thread, slot, ended: None }
}

fn put(key: &'static str, caller: Caller) -> Command {
    let put = PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() };
    Command::Propose(RequestKind::Put, Bytes::from(put.encode_to_vec()), caller)
}

fn revisions(outcomes: Vec<(usize, Outcome)>) -> Vec<(usize, i64)> {
    outcomes.into_iter().map(|(slot, outcome)| (slot, outcome.unwrap().revision)).collect()
}

#[test]
fn puts_are_applied_within_a_turn() {
    let world = World::new();
    world.propose_and_write(vec![put("a", call(0, 3)), put("b", call(1, 8))]);
    assert!(world.jobs.try_recv().is_err());
    assert_eq!(revisions(world.outcomes_of(0)), [(3, 2)]);
    assert_eq!(revisions(world.outcomes_of(1)), [(8, 3)]);
}

#[test]
fn a_range_is_deleted_on_the_apply_thread() {
    let world = World::new();
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    let body = delete.encode_to_vec().into();
    world.propose_and_write(vec![Command::Propose(RequestKind::DeleteRange, body, call(0, 3))]);
    let done = run(world.jobs.try_recv().expect("a job"));
    world.driver.turn(&mut vec![done]);
    assert_eq!(revisions(world.outcomes_of(0)), [(3, 1)]);
}

#[test]
fn no_turn_is_inline_unless_the_node_sleeps_and_is_unlocked() {
    let world = World::new();
    let submit = || world.driver.submit(&mut vec![put("a", call(0, 0))]);
    let (_, queued) = world.while_idle(|| {
        let _held = world.driver.driver.lock().unwrap();
        submit();
    });
    assert_eq!(queued, 1, "another thread has the turn");
    submit();
    let mut queued = Vec::new();
    world.inbox.take(&mut queued, world.clock);
    assert_eq!(queued.len(), 1, "the node's thread is awake");
    assert!(world.writes.try_recv().is_err());
}

#[test]
fn an_inline_turn_wakes_the_node_for_an_earlier_timer() {
    let world = World::new();
    let ((), _) = world.while_idle(|| {
        world.inbox.set_idle(world.idle_for(2 * LONG_MS));
        assert!(world.is_idle(), "a later time changes nothing");
        world.driver.submit(&mut vec![put("a", call(0, 0))]);
        assert!(!world.is_idle(), "the next tick comes before that");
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
    assert_eq!(world.submit(vec![put("a", call(0, 0))]), 1);
    world.driver.turn(&mut Vec::new());
}
