//! One member on an in-memory disk, driven step by step as the server's threads would drive it,
//! together with a model of its expected state.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use bytes::Bytes;
use etch_api::Error;
use etch_api::internal::{Header, RequestKind};
use etch_api::pb::etcdserverpb::{AlarmType, RangeRequest, RangeResponse};
use etch_api::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etch_disk::backend::{self, Backend, Bolt, Erased};
use etch_disk::fs::Disk;
use etch_disk::fs::mem::MemDisk;
use etch_disk::snap::Snapshotter;
use etch_disk::wal;
use etch_raft_node::driver::{self, Command, Committer, LogStep, LogWriter};
use etch_raft_node::{Commit, Config, Node, Output, Recovered, Recovery};
use etch_state::members::Member;
use etch_state::{Reply, SharedState};
use prost::Message as _;

use crate::crash::Watched;
use crate::model::{Model, Request, Seen};

/// A segment of the log: a few large requests fill it.
pub const SEGMENT: u64 = 8192;
/// Entries between two raft snapshots.
const SNAPSHOT_COUNT: u64 = 12;
/// Raft snapshots kept.
const SNAPSHOTS: usize = 2;

/// Identifies the request that a reply belongs to.
pub struct Caller(usize);

impl etch_raft_node::Caller for Caller {
    fn state(&self) -> etch_raft_node::CallState {
        etch_raft_node::CallState::Waiting
    }
}

/// A member, its disk, and the expected state after each of its requests.
pub struct World {
    pub disk: Watched,
    pub node: Node<Caller>,
    pub log: LogWriter,
    pub backend: Arc<Bolt>,
    committer: Committer,
    inbox: Vec<Command<Caller>>,
    out: Output<Caller>,
    now_ms: u64,
    /// The sync that was held back, so that a crash can come before it.
    sync: Option<LogStep>,
    /// The expected state at the start and after each request.
    pub models: Vec<Model>,
    /// How many requests were answered.
    pub answered: usize,
    /// The highest revision that clients could read before the last restart. The store's revision must not fall below
    /// it.
    floor: i64,
    /// The crash images, each with what clients knew at the time of the crash.
    crashed: Vec<(Rc<Known>, MemDisk)>,
}

/// What the clients of a member know.
pub struct Known {
    /// The states that are valid after a crash, oldest first: the acknowledged state, then the
    /// state after each pending request.
    pub models: Vec<Model>,
    /// The highest revision that clients could read before the crash. The recovered store must have at least this
    /// revision.
    pub revision: i64,
}

impl Known {
    /// Expects exactly the state of `model`, with no pending requests.
    pub fn all(model: &Model) -> Known {
        Known { models: vec![model.clone()], revision: model.revision }
    }
}

pub fn wal_dir() -> PathBuf {
    PathBuf::from("/data/member/wal")
}

pub fn snap_dir() -> PathBuf {
    PathBuf::from("/data/member/snap")
}

pub fn recovery() -> Recovery {
    Recovery {
        new_member: Member::new("one", &["http://127.0.0.1:2380".into()], "token", None),
        wal: wal::Options { segment_bytes: SEGMENT, fill: 1024, keep_cached: false },
        backend: backend::Options { page_size: 1024, grow: 16 << 10, ..Default::default() },
        ..Recovery::new(wal_dir(), snap_dir())
    }
}

fn config(id: u64) -> Config {
    Config {
        id,
        heartbeat_ms: 100,
        election_ms: 1000,
        pre_vote: true,
        avoids_leadership: false,
        snapshot_count: SNAPSHOT_COUNT,
        catchup_entries: 5,
        peer_queue_bytes: 64 << 20,
        log_bytes: Config::LOG_BYTES,
        max_request_bytes: 1 << 20,
        request_timeout_ms: 7000,
        compaction_batch: 2,
        compaction_pause_ms: 10,
        tail_bytes: Config::TAIL_BYTES,
        is_observer: false,
        // Make periodic backend commits so rare that a commit happens only when a test requests one, or a raft snapshot
        // is due.
        commit_interval_ms: 3_600_000,
        commit_changes: 10_000,
        seed: 7,
    }
}

impl World {
    /// Starts a member on `disk`, and runs it until it is leader. Fails if it cannot start, or its
    /// state contradicts `known`.
    pub fn open(disk: Watched, known: &Known) -> anyhow::Result<World> {
        let door: Arc<dyn Disk> = Arc::new(disk.clone());
        let Recovered { identity, member, wal, backend, .. } = recovery().open(&door)?;
        // Advance the start time, so that request IDs increase across restarts.
        let start_ms = 1_000_000 + disk.disk.calls() * 1000;
        let snapshots = Snapshotter::new(door, &snap_dir());
        let mut world = World {
            node: Node::new(config(identity.member), member, start_ms),
            disk,
            log: LogWriter::new(wal, snapshots.clone(), 1),
            committer: Committer {
                member: identity.member,
                backend: Arc::clone(&backend),
                snapshots,
                max_snapshots: SNAPSHOTS,
            },
            inbox: Vec::new(),
            backend,
            out: Output::default(),
            now_ms: 1,
            sync: None,
            models: known.models.clone(),
            answered: 0,
            floor: known.revision,
            crashed: Vec::new(),
        };
        for _ in 0..20 {
            world.step();
            if world.node.view().is_sole_leader() {
                return world.compare(known);
            }
        }
        Err(anyhow!("the member does not become leader"))
    }

    /// Finds the valid state in `known` that the member recovered to, and continues from that
    /// state.
    fn compare(mut self, known: &Known) -> anyhow::Result<World> {
        self.collect();
        let revision = self.node.state().store().revision();
        if revision < known.revision {
            bail!("the revision fell from {} to {revision}", known.revision);
        }
        let seen = self.seen();
        let found = known.models.iter().position(|m| m.seen() == seen);
        let Some(found) = found else {
            let last = known.models.len() - 1;
            bail!(
                "neither what was acknowledged nor anything up to what was asked:\n  found: {seen:?}\n  \
                 acknowledged: {:?}\n  asked: {:?}",
                known.models[0].seen(),
                known.models[last].seen()
            );
        };
        self.models = vec![known.models[found].clone()];
        Ok(self)
    }

    /// What the clients know now.
    pub fn known(&self) -> Known {
        let revision = self.floor.max(self.node.state().store().revision());
        Known { models: self.models[self.answered..].to_vec(), revision }
    }

    /// Collects the disk images that power failures since the last call would have left. No request is answered between
    /// two calls.
    fn collect(&mut self) {
        let crashes = self.disk.crashes();
        if !crashes.is_empty() {
            let known = Rc::new(self.known());
            self.crashed.extend(crashes.into_iter().map(|disk| (Rc::clone(&known), disk)));
        }
    }

    /// Takes the recorded crash images, each with what clients knew at the time.
    pub fn crashes(&mut self) -> Vec<(Rc<Known>, MemDisk)> {
        self.collect();
        std::mem::take(&mut self.crashed)
    }

    /// Ends the member's process, and starts the member again on the disk image `left`.
    pub fn restart(mut self, left: MemDisk) -> anyhow::Result<World> {
        let known = self.known();
        let crashed = self.crashes();
        let disk = Watched::new(left);
        if let Some(ways) = self.disk.ways() {
            disk.start(ways);
        }
        drop(self);
        let mut world = World::open(disk, &known)?;
        world.crashed.splice(..0, crashed);
        Ok(world)
    }

    /// A member that has told the cluster its name and holds a few keys and one lease. Its B+tree's file is
    /// mostly free pages, with live ones at the end, as it is after a compaction.
    pub fn new() -> World {
        let disk = Watched::new(MemDisk::new());
        let mut world = World::open(disk, &Known::all(&Model::default())).expect("a new directory");
        let id = world.node.state().members().iter().next().map(|m| m.id).expect("one member");
        let attributes = ClusterMemberAttrSetRequest {
            member_id: id,
            member_attributes: Some(Attributes {
                name: "one".into(),
                client_urls: vec!["http://127.0.0.1:2379".into()],
            }),
        };
        let body = attributes.encode_to_vec();
        world.node.propose(&Header::default(), RequestKind::ClusterMemberAttrSet, &body, None);
        world.put("always", b"here".to_vec());
        for key in ["a", "b", "c"] {
            world.put(key, key.as_bytes().to_vec());
        }
        world.put("a", b"again".to_vec());
        world.ask(Request::Grant(5));
        world.ask(Request::Put { key: "leased", value: b"x".to_vec(), lease: 5 });
        world.commit();
        world.fragment();
        world.save_snapshot();
        world.commit();
        let last = world.models.len() - 1;
        world.models.drain(..last);
        world.answered = 0;
        world
    }

    fn fragment(&mut self) {
        for n in 0..14 {
            self.put("b", vec![n; 6000]);
            self.commit();
        }
        self.ask(Request::Compact(self.model().revision));
        self.put("b", b"short".to_vec());
        for _ in 0..20 {
            self.step();
        }
        self.commit();
        self.put("c", vec![9; 1000]);
    }

    pub fn model(&self) -> &Model {
        self.models.last().expect("never empty")
    }

    /// Proposes a request.
    pub fn propose(&mut self, request: Request) {
        let (kind, body) = request.encode();
        let mut next = self.model().clone();
        next.apply(&request);
        self.models.push(next);
        let caller = self.models.len() - 1;
        self.inbox.push(Command::Propose(kind, body.into(), Caller(caller)));
    }

    /// Proposes a request, and waits for its answer.
    pub fn ask(&mut self, request: Request) {
        self.propose(request);
        self.rest();
    }

    pub fn put(&mut self, key: &'static str, value: Vec<u8>) {
        self.ask(Request::Put { key, value, lease: 0 });
    }

    /// Commits all applied entries to the backend database.
    pub fn commit(&mut self) {
        if !self.node.is_settled() {
            self.node.hurry_commit();
        }
        self.rest();
        self.rest();
    }

    /// Runs the member until all requests are answered.
    pub fn rest(&mut self) {
        for _ in 0..3 {
            self.step();
        }
        assert_eq!(self.answered, self.models.len() - 1, "somebody waits in vain");
    }

    /// Runs one iteration of the node, then its WAL sync and backend commit.
    pub fn step(&mut self) {
        self.turn();
        self.flush();
        self.write_tree();
    }

    /// Runs one iteration of the node, and checks its replies against the model.
    pub fn turn(&mut self) {
        self.collect();
        self.now_ms += 10;
        loop {
            let (commands, refused) = (self.inbox.drain(..), |_, why| panic!("{why}"));
            driver::turn(&mut self.node, self.now_ms, commands, &mut self.out, refused);
            let Some(job) = self.out.job.take() else { break };
            self.inbox.push(Command::JobDone(Box::new(job.run()), Duration::ZERO));
        }
        for (Caller(caller), answer) in std::mem::take(&mut self.out.replies) {
            self.answered += 1;
            assert_eq!(caller, self.answered, "answers come in order");
            self.check_answer(caller, &answer);
        }
    }

    fn check_answer(&self, caller: usize, answer: &Result<Reply, Error>) {
        if let Ok(reply) = answer {
            assert_eq!(reply.revision, self.models[caller].revision, "an answer's revision");
        }
        // Errors are not checked here. A wrong refusal shows when the member's state is compared
        // with the model.
    }

    /// Appends the node's pending writes to the WAL without syncing.
    pub fn write_log(&mut self) {
        self.out.log.drain(..).for_each(|write| self.log.push(write));
        while let Some(step) = self.log.next_step() {
            match step {
                LogStep::Sync(..) => self.sync = Some(step),
                _ => self.inbox.extend(self.log.run(&step).expect("there is room")),
            }
        }
    }

    /// Makes the log durable.
    pub fn flush(&mut self) {
        self.write_log();
        if let Some(sync) = self.sync.take() {
            self.inbox.extend(self.log.run(&sync).expect("the disk flushes"));
            // After a sync, the WAL writer may have old segments to purge.
            self.write_log();
        }
    }

    /// Runs the backend commit that the node has requested, if any.
    pub fn write_tree(&mut self) {
        let Some(commit) = self.out.commit.take() else { return };
        for mut step in self.committer.steps(commit) {
            let report = self.committer.run(&mut step, |_, _| panic!("there is no other member"));
            self.inbox.extend(report.expect("there is room"));
        }
    }

    /// Shrinks the B+tree's file as far as it goes, and erases its free pages. Returns how many pages were moved.
    pub fn defragment(&mut self) -> u64 {
        self.commit();
        let mut moved = 0;
        loop {
            let step = self.backend.shrink(2).expect("there is room");
            moved += step.moved;
            if !step.more {
                break;
            }
        }
        let mut erasure = self.backend.begin_erasure();
        loop {
            match self.backend.erase(&mut erasure, 2).expect("there is room") {
                Erased::Part(_) => {}
                Erased::Held | Erased::All => return moved,
            }
        }
    }

    /// Proposes requests without effect until a raft snapshot is due, and saves the snapshot.
    pub fn save_snapshot(&mut self) {
        let view = self.node.view();
        let due = view.snapshot_index() + SNAPSHOT_COUNT + 1;
        for _ in view.applied()..due {
            self.propose(Request::Revoke(99));
        }
        self.rest();
        self.rest();
    }

    /// What a client of this member can see.
    pub fn seen(&self) -> Seen {
        seen(self.node.state())
    }

    /// Takes the pending backend commit, so that a test can run it itself.
    pub fn take_commit(&mut self) -> Option<Commit> {
        self.out.commit.take()
    }
}

/// What a client can see of a state.
pub fn seen(state: &SharedState) -> Seen {
    let store = state.store();
    let lessor = state.lessor();
    let all = Bytes::from_static(b"\0");
    let range = RangeRequest { key: all.clone(), range_end: all, ..RangeRequest::default() };
    let keys = store.range(&range).expect("a plain range").into_bytes().expect("it is read");
    let mut ids = lessor.leases(0);
    ids.sort_unstable();
    let lease = |id| {
        let ttl = lessor.granted_ttl(id).unwrap_or_default();
        (id, ttl, lessor.keys(id).unwrap_or_default())
    };
    let alarms = state.shared_alarms().read();
    Seen {
        revision: store.revision(),
        compacted: store.compact_revision(),
        hash: store.hash_kv(0).expect("it can be hashed").hash,
        keys: RangeResponse::decode(keys).expect("our own").kvs,
        leases: ids.into_iter().map(lease).collect(),
        alarm: alarms.is_up(AlarmType::Nospace),
    }
}
