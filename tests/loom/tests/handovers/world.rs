//! What the tests share: a state and a node over a disk in memory, and a network thread's side of them.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::internal::{Header, RequestKind, encode_entry};
use etch_api::pb::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use etch_disk::fs::{Disk, MemDisk};
use etch_disk::{backend, wal};
use etch_loom::inbox::Caller;
use etch_raft_node::requests::Frontend;
use etch_raft_node::{Config, Node, Output, Recovery};
use etch_state::members::Member;
use etch_state::mvcc::Store;
use etch_state::sync::{Condvar, Mutex};
use etch_state::watch::Wake;
use etch_state::{State, StateConfig};
use loom::thread::JoinHandle;
use prost::Message;

pub const KEY: &str = "key";
/// The time, which stands still.
pub const NOW_MS: u64 = 1;

pub fn caller() -> Caller {
    Caller::Net { thread: 0, slot: 0, ended: None }
}

/// Returns an empty state, at revision 1.
pub fn state() -> State {
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
    let options = backend::Options::default();
    State::open_file(&disk, Path::new("/db"), options, &StateConfig::default()).unwrap().1
}

/// Applies a request, which must succeed.
pub fn apply(state: &mut State, kind: RequestKind, request: &impl Message) {
    let entry = encode_entry(1, kind, &request.encode_to_vec());
    let mut done = Vec::new();
    state.apply([(state.index() + 1, 1, &entry)].into_iter(), &mut done);
    done.remove(0).result.unwrap();
}

pub fn put(state: &mut State, key: &'static str) {
    apply(state, RequestKind::Put, &PutRequest { key: key.into(), ..Default::default() });
}

/// Reads [`KEY`], and returns the revision of its last change if the key exists.
pub fn get(store: &Store) -> Option<i64> {
    let reply = store.range(&RangeRequest { key: KEY.into(), ..Default::default() });
    let body: Result<Bytes, _> = reply.and_then(|reply| Ok(reply.into_bytes()?));
    let response = RangeResponse::decode(body.expect("the read failed")).unwrap();
    response.kvs.first().map(|kv| kv.mod_revision)
}

/// Stands in for tokio's `Notify`: a wake-up is stored until the next wait.
#[derive(Default)]
pub struct Bell {
    has_rung: Mutex<bool>,
    rung: Condvar,
}

impl Bell {
    pub fn wait(&self) {
        let mut has_rung = self.has_rung.lock().unwrap();
        while !std::mem::take(&mut *has_rung) {
            has_rung = self.rung.wait(has_rung).unwrap();
        }
    }
}

impl Wake for Bell {
    fn wake(&self) {
        *self.has_rung.lock().unwrap() = true;
        self.rung.notify_one();
    }
}

/// The node of a cluster's only voter.
pub struct Leader {
    pub node: Node<Caller>,
    out: Output<Caller>,
}

impl Leader {
    pub fn new() -> Self {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
        let recovery = Recovery {
            new_member: Member::new("one", &["http://127.0.0.1:2380".into()], "token", None),
            wal: wal::Options { segment_bytes: 4 << 10, fill: 0, keep_cached: false },
            ..Recovery::new("/data/member/wal", "/data/member/snap")
        };
        let recovered = recovery.open(&disk).unwrap();
        let config = Config {
            id: recovered.identity.member,
            heartbeat_ms: 100,
            election_ms: 1000,
            pre_vote: true,
            avoids_leadership: false,
            snapshot_count: 10_000,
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
        };
        let mut leader =
            Self { node: Node::new(config, recovered.member, 1), out: Output::default() };
        leader.node.advance(NOW_MS);
        // The node campaigns only in the turn after it has applied its own addition.
        leader.settle();
        leader.settle();
        assert!(leader.node.view().is_sole_leader());
        leader
    }

    /// Proposes a request, and runs until the request is committed. [`Leader::settle`] applies it.
    pub fn commit(&mut self, kind: RequestKind, request: &impl Message) {
        self.node.propose(&Header::default(), kind, &request.encode_to_vec(), None);
        self.write_log();
        assert!(self.out.job.is_some());
    }

    /// Runs until all entries are applied.
    pub fn settle(&mut self) {
        loop {
            if let Some(job) = self.out.job.take() {
                self.node.job_done(job.run());
            }
            self.write_log();
            if self.out.job.is_none() {
                return;
            }
        }
    }

    /// Runs turns until the node has nothing more for its WAL.
    fn write_log(&mut self) {
        loop {
            self.node.turn(&mut self.out);
            let Some(write) = self.out.log.drain(..).next_back() else { return };
            self.node.log_written(write.sequence);
        }
    }

    /// Runs `calls` on a network thread.
    pub fn serve(&self, calls: impl FnOnce(&Frontend<'_>) + Send + 'static) -> JoinHandle<()> {
        let member = self.node.id();
        let view = self.node.view();
        let state = self.node.state().clone();
        crate::spawn(move || {
            calls(&Frontend {
                member,
                view: &view,
                store: state.store(),
                lessor: state.lessor(),
                quota: state.quota(),
                auth: state.auth(),
                permissions: &Default::default(),
                lease_ids: &Default::default(),
                max_txn_ops: 1,
            });
        })
    }
}
