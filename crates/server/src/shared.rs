//! The state that all network threads share for their clients' calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use etch_api::wire::HeaderTemplate;
use etch_cluster::health::Vitals;
use etch_config::{Config, tls};
use etch_member::Member;
use etch_member::background::BackgroundPool;
use etch_member::clock::unix_ms;
use etch_rpc::stop::{Clients, StopLimits};
use etch_state::Reply;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, watch};

use crate::auth::Authenticator;
use crate::health::Health;
use crate::memory::Memory;
use crate::process::replica_state::ReplicaFeedState;
use crate::process::role::Role;
use crate::slow_requests::RecentSlowRequests;
use crate::traces::Tracer;
use crate::usage::UsageTracker;
use crate::vitals;
use crate::watchdog::Watchdog;

/// The requested defragmentations. One runs at a time, and serves all requests that came before its start.
pub struct Defragmentations {
    /// Runs the work on the file.
    pub pool: BackgroundPool,
    /// The number of requests so far.
    pub requested: AtomicU64,
    /// The number of the last request that was served. It is locked while a defragmentation runs.
    pub served: tokio::sync::Mutex<u64>,
    /// What the running defragmentation waits for. It is sent again at each poll of the wait.
    pub waits_for: watch::Sender<&'static str>,
}

/// The limits and thresholds of requests, from the flags.
#[derive(Clone, Debug)]
pub struct RequestLimits {
    /// The space quota in bytes, as it is reported: less than 0 is none (`--quota-backend-bytes`).
    pub quota: i64,
    /// The maximum number of operations in a transaction (`--max-txn-ops`).
    pub max_txn_ops: usize,
    /// The maximum request size in bytes (`--max-request-bytes`).
    pub max_request_bytes: usize,
    /// Time between two progress notifications on a quiet watch (`--watch-progress-notify-interval`).
    pub progress_interval_ms: u64,
    /// `--watch-progress-notify-on-stop`.
    pub notifies_on_stop: bool,
    /// Calls that take longer than this are logged (`--warning-unary-request-duration`).
    pub slow_call: Duration,
    /// Reads that take longer than this are logged (`--warning-apply-duration`).
    pub slow_apply: Duration,
    /// Whether membership changes that would cost the quorum are refused (`--strict-reconfig-check`).
    pub strict_reconfig_check: bool,
}

impl RequestLimits {
    fn new(config: &Config) -> Self {
        let progress_interval_ms = config.watch_progress_notify_interval.as_millis();
        Self {
            quota: config.quota(),
            max_txn_ops: usize::try_from(config.max_txn_ops).unwrap_or(usize::MAX),
            max_request_bytes: usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX),
            progress_interval_ms: u64::try_from(progress_interval_ms).unwrap_or(u64::MAX),
            notifies_on_stop: config.watch_progress_notify_on_stop,
            slow_call: config.warning_unary_request_duration,
            slow_apply: config.warning_apply_duration,
            strict_reconfig_check: config.strict_reconfig_check,
        }
    }
}

/// The threads and slots of clients' snapshot downloads.
pub struct Snapshots {
    /// Limits the jobs that read and hash the database.
    pub reading: Semaphore,
    /// Copies the unsent part of a snapshot to a temporary file for a slow client.
    pub copying: BackgroundPool,
    /// The number of temporary snapshot copies in use.
    pub copies: Arc<AtomicUsize>,
}

/// The last results of `judgment::monitor`. Times are by the member's clock.
#[derive(Clone, Default)]
pub struct MonitorResults {
    /// When the last periodic linearizable read succeeded.
    pub read_ms: u64,
    /// When the last poll of the members began, if it found the cluster healthy.
    pub healthy_ms: Option<u64>,
    /// The peer URLs of the observers that have answered the last health poll.
    pub observers: Vec<String>,
}

/// The server state that all network threads share.
pub struct Shared {
    /// The member.
    pub member: Arc<Member>,
    /// The role of the process, with its state.
    pub role: Role,
    /// The part of a response header that never changes.
    pub header: HeaderTemplate,
    /// Authenticates callers.
    pub guard: Authenticator,
    /// Whether clients must show a certificate.
    pub needs_certificates: bool,
    /// The requested defragmentations.
    pub defragmentations: Defragmentations,
    /// Runs the scans of `etchctl usage`, and the searches and decoding of the console.
    pub scans: BackgroundPool,
    /// The status of gRPC's health service.
    pub health: Health,
    /// Snapshot downloads.
    pub snapshots: Snapshots,
    /// The state for feeding replicas.
    pub source: ReplicaFeedState,
    /// The limits of requests.
    pub limits: RequestLimits,
    /// The memory in use, and its limit.
    pub memory: Arc<Memory>,
    /// The access log, the budgets and the traffic counts.
    pub usage: UsageTracker,
    /// Starts the traces of calls, if distributed tracing is on.
    pub tracer: Option<Tracer>,
    /// The newest slow requests.
    pub slow: RecentSlowRequests,
    /// The sources of the vitals.
    pub vitals: vitals::VitalsInputs,
    /// Detects that the client ports do not answer.
    pub watchdog: Watchdog,
    /// For each network thread, the time up to which it has read its sockets.
    pub read_up_to_ms: Mutex<BTreeMap<usize, u64>>,
    /// The bytes of the writes that wait unstarted on all network threads.
    pub waiting_write_bytes: Arc<AtomicU64>,
    monitored: Mutex<MonitorResults>,
    /// When the last survey for a client ended, and its result in JSON. It is locked while such a survey runs.
    pub last_survey: tokio::sync::Mutex<Option<(Instant, Bytes)>>,
    /// Open connections of clients. During a stop, the transport runs until they are gone.
    pub clients: Arc<Clients>,
    /// Notified if a draining member finds that no other member can take its clients.
    pub nowhere_to_go: Notify,
    /// Each running `MemberRemove` call holds this lock for reading, so that a stop can wait for them.
    pub removal_calls: tokio::sync::RwLock<()>,
    /// The next lease id.
    pub lease_ids: AtomicU64,
}

impl Shared {
    /// Opens the files that the flags name: keys for tokens, the access log, the limits file.
    pub fn new(
        config: &Config,
        member: &Arc<Member>,
        role: Role,
        tracer: Option<Tracer>,
    ) -> anyhow::Result<Self> {
        let log = &member.log;
        let threads = &member.lifecycle.threads;
        let pool = |name| BackgroundPool::new(name, threads);
        let reading = Semaphore::new(etch_os::threads::background());
        let copying = pool("snapshot-copy");
        Ok(Self {
            member: Arc::clone(member),
            role,
            header: HeaderTemplate::new(member.identity.cluster, member.identity.member),
            guard: Authenticator::new(config, log, threads)?,
            needs_certificates: tls::options(&config.client_tls, config)?.demands_certificates(),
            defragmentations: Defragmentations {
                pool: pool("defragment"),
                requested: AtomicU64::new(0),
                served: tokio::sync::Mutex::new(0),
                waits_for: watch::Sender::new(""),
            },
            scans: pool("scan"),
            health: Health::new(config.feature_gates.enabled("StopGRPCServiceOnDefrag"), log),
            snapshots: Snapshots { reading, copying, copies: Arc::default() },
            source: ReplicaFeedState::new(config, member.identity.cluster),
            limits: RequestLimits::new(config),
            memory: Arc::new(Memory::new(config.memory_limit)),
            usage: UsageTracker::new(config, &member.metrics, log, threads)?,
            tracer,
            slow: RecentSlowRequests::default(),
            vitals: vitals::VitalsInputs::default(),
            watchdog: Watchdog::default(),
            read_up_to_ms: Mutex::default(),
            waiting_write_bytes: Arc::default(),
            monitored: Mutex::default(),
            last_survey: tokio::sync::Mutex::default(),
            clients: Clients::new(stop_limits(config)),
            nowhere_to_go: Notify::new(),
            removal_calls: Default::default(),
            lease_ids: AtomicU64::new(first_lease_id(member.identity.member)),
        })
    }

    /// The last results of the monitor. The caller must not keep the guard.
    pub fn monitored(&self) -> MutexGuard<'_, MonitorResults> {
        self.monitored.lock()
    }

    /// The figures of the member for its status.
    pub fn vitals(&self) -> Vitals {
        let read_ms = self.monitored().read_ms;
        let own = self.vitals.read(
            &self.member,
            self.role.process(),
            &self.memory,
            self.quota(),
            read_ms,
        );
        Vitals { client_certificates: vitals::expiring(&self.usage.certificates), ..own }
    }

    /// The quota to report. A replica enforces none, and shows that of its source.
    pub fn quota(&self) -> i64 {
        let of_source = self.role.replica().map(|replica| replica.current().source_quota);
        of_source.filter(|quota| *quota != 0).unwrap_or(self.limits.quota)
    }

    /// Appends a response: its header, then its body.
    pub fn encode(&self, reply: &Reply, out: &mut BytesMut) {
        self.header.encode(reply.revision, self.member.view.term(), out, 1);
        out.extend_from_slice(&reply.body);
    }

    /// The progress interval for one stream: up to a tenth longer, so that the progress
    /// notifications of many streams are not all sent at once.
    pub fn progress_interval_ms(&self, stream: u64) -> u64 {
        let interval = self.limits.progress_interval_ms;
        interval + interval / 10 * (stream % 16) / 16
    }
}

/// Returns the time limits of a stop.
pub fn stop_limits(config: &Config) -> StopLimits {
    let limits = if config.mode().is_member() { StopLimits::member } else { StopLimits::replica };
    limits(config.drain_timeout, Duration::from_millis(config.request_timeout_ms()))
}

/// Lease ids consist of two bytes of the member's id and a counter that begins with the time of the start. The rest of
/// the member's id offsets the counter, since two members' ids may end alike.
fn first_lease_id(member: u64) -> u64 {
    (member & 0xffff) << 48 | ((unix_ms() << 8) + (member >> 16)) & 0xffff_ffff_ffff
}
