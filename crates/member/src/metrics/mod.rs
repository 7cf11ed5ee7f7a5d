//! The metrics, under the names that etcd's dashboards and tests use. A counter is a relaxed
//! atomic; values that other parts own are read when a page is requested ([`Metrics::add_source`]).

mod areas;
mod heartbeats;
mod ops;
mod peers;
#[cfg(test)]
mod reference;

use std::time::{Duration, Instant};

use etch_api::pb::raftpb::Message;
use etch_api::{Code, Method};
use etch_config::{Config, ETCD_VERSION, release};
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_os::metrics::{Counter, Page, label, process};
use parking_lot::Mutex;

pub use self::areas::{Archive, Disk, Elsewhere, Integrity, Lease, Mvcc, Network, Replica, Server};
pub use self::heartbeats::Heartbeats;
pub use self::ops::{Op, Ops};
pub use self::peers::Peers;
pub use etch_os::metrics::Grpc;

type Collector = Box<dyn Fn(&Metrics) + Send + Sync>;

/// All metrics, by area.
pub struct Metrics {
    /// Raft, versions, requests and health.
    pub server: Server,
    /// Keys, revisions, watches, compaction.
    pub mvcc: Mvcc,
    /// Leases.
    pub lease: Lease,
    /// The log, the database, snapshots.
    pub disk: Disk,
    /// Clients, peers, and scrapes.
    pub network: Network,
    /// Traffic to and from the other members.
    pub peers: Peers,
    /// A leader's heartbeats.
    pub heartbeats: Heartbeats,
    /// gRPC calls.
    pub grpc: Grpc,
    /// Requests by type.
    pub ops: Ops,
    /// Checksums, scrubs and comparisons.
    pub integrity: Integrity,
    /// Read replicas and their sources.
    pub replica: Replica,
    /// Continuous backup, if it is on.
    pub archive: Option<Archive>,
    /// Proposals that were applied after their clients had given up.
    pub late_proposals: Counter,
    /// Metrics that are always 0.
    pub elsewhere: Elsewhere,
    sources: Mutex<Vec<Collector>>,
}

impl Metrics {
    /// Creates the metrics that the configuration enables, with all counters at zero.
    pub fn new(config: &Config) -> Metrics {
        let metrics = Metrics {
            server: Server::new(),
            mvcc: Mvcc::new(),
            lease: Lease::new(),
            disk: Disk::new(),
            network: Network::new(),
            peers: Peers::default(),
            heartbeats: Heartbeats::new(Duration::from_millis(config.heartbeat_interval)),
            grpc: Grpc::new(config.metrics == "extensive"),
            ops: Ops::new(),
            integrity: Integrity::new(),
            replica: Replica::new(),
            archive: config.archive.is_on().then(Archive::new),
            late_proposals: Counter::default(),
            elsewhere: Elsewhere::new(),
            sources: Mutex::new(Vec::new()),
        };
        metrics.server.version.set(ETCD_VERSION);
        metrics.server.go_version.set(format!("none ({})", release()));
        metrics.mvcc.compact_revision.set(-1);
        for (gate, open) in config.feature_gates.all() {
            metrics.server.features.set([gate.name, gate.stage], open.into());
        }
        for code in ["200", "500", "503"] {
            metrics.network.scrapes.add([code], 0);
        }
        metrics
    }

    /// Registers a callback that runs before each scrape, to set values that other parts own.
    pub fn add_source(&self, refresh: impl Fn(&Metrics) + Send + Sync + 'static) {
        self.sources.lock().push(Box::new(refresh));
    }

    /// Appends all metrics to `out` in the Prometheus text format 0.0.4.
    pub fn render(&self, out: &mut String) {
        for refresh in self.sources.lock().iter() {
            refresh(self);
        }
        let mut page = Page::default();
        self.server.write(&mut page);
        self.mvcc.write(&mut page);
        self.lease.write(&mut page);
        self.disk.write(&mut page);
        self.network.write(&mut page);
        self.peers.write(&mut page);
        self.grpc.write(&mut page);
        self.ops.write(&mut page);
        self.integrity.write(&mut page);
        self.replica.write(&mut page);
        self.elsewhere.write(&mut page);
        self.archive.iter().for_each(|archive| archive.write(&mut page));
        process::write(&mut page);
        let help = "What this server is, instead of the version of Go.";
        page.family("go_info", "gauge", help).sample(&label("version", release()), 1);
        page.finish(out);
    }

    /// Counts the start of a gRPC call.
    pub fn started(&self, method: Method) {
        self.grpc.started(method);
    }

    /// Counts a finished gRPC call with its duration.
    pub fn handled(&self, method: Method, code: Code, took_ms: u64) {
        self.grpc.handled(method, code, Duration::from_millis(took_ms));
    }

    /// Checks outgoing messages for late heartbeats, which are counted, and logged with etcd's text.
    pub fn messages_leave(&self, messages: &[Message], log: &Logger) {
        for late in self.heartbeats.record_sent(messages, Instant::now()) {
            self.server.heartbeat_send_failures.add(1);
            log_warn!(
                log,
                "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk",
                "to" => format!("{:x}", late.to),
                "heartbeat-interval" => late.interval,
                "expected-duration" => 2 * late.interval,
                "exceeded-duration" => late.exceeded,
            );
        }
    }

    /// Records the durations and the size of one write and flush of a batch of entries to the WAL.
    pub fn wal_synced(&self, writing: Duration, flushing: Duration, bytes: usize) {
        self.disk.wal_write.observe(writing);
        self.disk.wal_fsync.observe(flushing);
        self.disk.wal_bytes.add(bytes.try_into().unwrap_or(i64::MAX));
    }

    /// Records the duration of a database commit.
    pub fn backend_committed(&self, took: Duration) {
        self.disk.backend_commit.observe(took);
        // Merging and splitting pages are part of writing them, and are not timed separately.
        self.disk.backend_rebalance.observe(Duration::ZERO);
        self.disk.backend_spill.observe(Duration::ZERO);
        self.disk.backend_write.observe(took);
    }

    /// Records how long it took to encode and to write a raft snapshot file.
    pub fn snapshot_saved(&self, encoding: Duration, writing: Duration) {
        self.disk.snap_marshal.observe(encoding);
        self.disk.snap_fsync.observe(writing);
        self.disk.snap_save.observe(encoding + writing);
    }

    /// Records the duration of one compaction step, either in the key index (`in_index`) or in the database.
    pub fn compaction_step(&self, in_index: bool, took: Duration) {
        let steps = if in_index {
            &self.mvcc.index_compaction_pause
        } else {
            &self.mvcc.db_compaction_pause
        };
        steps.observe(took);
    }

    /// Records a completed compaction. `took` is the time since its first step.
    pub fn compacted(&self, took: Duration, unix_s: u64) {
        self.mvcc.db_compaction_total.observe(took);
        self.mvcc.db_compaction_last.set_size(unix_s);
    }
}

#[cfg(test)]
mod tests;
