//! The state that a process with `--auto-join`, `--observer` or `--replica-of` shares with its
//! request handlers: the join status, the member list and the operator's requests. This state
//! outlives the members that the process starts.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use etch_cluster::health::Replica;
use etch_cluster::health::{Checks, FailedCopies, RepairTest};
use etch_cluster::{
    ArchivedMoment, CommandError, List, Mode, ReasonKind, Report, RestoredCopy, State, Status,
};
use etch_config::Config;
use etch_member::Member;
use etch_member::auto_join::{Credentials, Probers, member_status};
use etch_member::clock::unix_ms;
use etch_member::metrics::Metrics;
use etch_os::logging::{Level, Logger};
use etch_os::metrics::Counter;
use etch_os::{log_at, log_info, log_warn};
use etch_state::auth::ROOT;
use etch_tls::Reloader;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};

use crate::process::repair_log;
use crate::process::replica_state::{Lag, SearchingReplicas};

/// How often the member list in `--auto-join-file` is read.
const LIST_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The ports that the member serves. The others are served by `ports::waiting`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberPorts {
    /// No member runs.
    None,
    /// The peer and metrics ports.
    Early,
    /// All ports, including the client ports.
    All,
}

/// A request of the operator.
pub enum Request {
    /// `cluster init`.
    Init(Init),
    /// `cluster recover`, with the confirmed code.
    Recover(String),
    /// Checks root's password against the data of a removed member.
    CheckRoot(Option<String>),
}

/// The refusal of `cluster recover` without a password.
pub const NEEDS_PASSWORD: &str = "authentication is on: give root's password with --user";

/// The options of `cluster init`.
pub struct Init {
    /// The data that the cluster starts with.
    pub data: InitialData,
    /// The description of `data` that a restored cluster records. See `InitQuery::source`.
    pub source: Option<String>,
    /// Root's password, if authentication is to be on.
    pub root_password: Option<String>,
    /// Whether the operator passed `--confirm-move`.
    #[cfg_attr(not(feature = "archive"), expect(dead_code))]
    pub is_move: bool,
}

/// The data of a new cluster.
pub enum InitialData {
    /// Start without data. Unless `is_confirmed` is set, the archive must be empty too.
    Empty {
        /// Whether the operator passed `--empty`.
        #[cfg_attr(not(feature = "archive"), expect(dead_code))]
        is_confirmed: bool,
    },
    /// Start from an uploaded snapshot.
    Snapshot(Upload),
    /// Start from a point in time in the archive, optionally on a given timeline. The data is first
    /// restored to the upload file.
    #[cfg(feature = "archive")]
    Archive(etch_archive::Moment, Option<u32>, Upload),
}

/// An uploaded file, which is removed on drop. The guard keeps other uploads from using its path.
pub struct Upload(pub OwnedMutexGuard<PathBuf>);

impl Drop for Upload {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&*self.0);
    }
}

/// The channel on which the result of a [`Request`] is sent.
pub type Reply = oneshot::Sender<Result<(), CommandError>>;

/// The queue of the operator's requests.
pub type Requests = mpsc::Receiver<(Request, Reply)>;

/// The state of an auto-join, observer or replica process, which outlives restarts of its member.
pub struct JoinState {
    /// The configuration.
    pub config: Config,
    /// The log.
    pub log: Logger,
    /// The password and the certificates of the `--auto-join-*` flags.
    pub credentials: Arc<Credentials>,
    /// The current join state and the reason for it.
    pub report: watch::Sender<Report>,
    /// The ports that the member serves.
    pub member_ports: watch::Sender<MemberPorts>,
    /// How many groups of ports `ports::waiting` still accepts connections on.
    pub stand_ins: AtomicUsize,
    /// Where a snapshot is uploaded to.
    pub upload_path: Arc<tokio::sync::Mutex<PathBuf>>,
    /// Held while the archive is read for `cluster recover`.
    #[cfg(feature = "archive")]
    pub archive_reader: Arc<tokio::sync::Mutex<()>>,
    requests: mpsc::Sender<(Request, Reply)>,
    list: Reloader<ListState>,
    current: Mutex<ProcessState>,
    /// How often this process has replaced damaged data.
    repairs: Arc<Counter>,
    /// How many times this replica has begun to copy the database of a source.
    pub copies: Counter,
    /// The lag of a replica.
    pub lag: Lag,
    /// The quota of a replica's last source; otherwise zero.
    pub source_quota: AtomicI64,
    /// Whether the replica's source requires client certificates.
    pub source_needs_certificates: AtomicBool,
}

/// The mutable part of [`JoinState`], which the auto-join or replica thread and the request
/// handlers update.
#[derive(Default)]
pub struct ProcessState {
    /// A random ID for this incarnation of the process. See [`Status::instance`].
    pub instance: u64,
    /// The member, from its recovery until it is stopped.
    pub member: Option<Arc<Member>>,
    /// The last member that has sent a raft request while no member ran here.
    pub caller: Option<String>,
    /// The processes that have probed this one while no member ran here.
    pub probers: Probers,
    /// Why the last recovery has failed after its request was answered.
    pub failed_recovery: Option<String>,
    /// The point in time that was restored from the archive. See [`Status::restored`].
    pub restored: Option<Box<ArchivedMoment>>,
    /// See [`Status::restored_copy`].
    pub restored_copy: Option<Box<RestoredCopy>>,
    /// The result of the last dry run of self-repair.
    pub tested: Option<RepairCheckResult>,
    /// The IDs of this replica and of its upstream sources, used to detect replication cycles.
    pub upstream: Vec<u64>,
    /// The name of a replica's source.
    pub source: String,
    /// The copies of the database that have failed since the replica last caught up.
    pub failed_copies: Option<FailedCopies>,
    /// The snapshot files in which the replica keeps discarded databases.
    pub kept_files: Vec<String>,
    /// The replicas that have asked this process whether it can be their source.
    pub searching_replicas: SearchingReplicas,
    /// Whether this replica has discarded data that must not be served. Its downstream replicas
    /// hold the same data, and must discard it too.
    pub has_withdrawn: bool,
    /// When the process has replaced damaged data. See [`Checks::repaired_at`].
    repaired_at: Vec<u64>,
    /// Since when the process is neither a voter nor an observer.
    waiting_since: Option<Instant>,
}

/// The result of a dry run of self-repair (`auto_join::repair_check`).
pub struct RepairCheckResult {
    /// When the result was last confirmed.
    pub at: Instant,
    /// The administrators at the time of the test. The result is stale once they change.
    pub admins: Admins,
    /// What would prevent a repair.
    pub obstacles: Vec<String>,
}

/// The names and password hashes of the users with the root role, which determine whether a
/// member's auto-join credentials are accepted. `None` while authentication is off.
#[derive(Clone, PartialEq, Eq)]
pub struct Admins(pub Option<Vec<(String, Vec<u8>)>>);

impl Admins {
    /// Reads the current administrators from the member's auth store.
    pub fn of(member: &Member) -> Self {
        let view = member.auth.view();
        let admin = |name: &str| {
            let user = view.user(name)?;
            Some((name.to_owned(), user.password_hash().to_vec()))
        };
        Self(view.is_enabled().then(|| view.users_with(ROOT).filter_map(admin).collect()))
    }
}

impl ProcessState {
    fn checks(&self, list_error: Option<String>) -> Checks {
        let age = |at: Instant| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let admins = self.member.as_deref().map(Admins::of);
        let tested = self.tested.as_ref().filter(|tested| Some(&tested.admins) == admins.as_ref());
        Checks {
            list_error,
            repaired_at: self.repaired_at.clone(),
            searching_replicas: self.searching_replicas.list(),
            waiting_ms: self.waiting_since.map_or(0, age),
            repair: tested
                .map(|t| RepairTest { age_ms: age(t.at), obstacles: t.obstacles.clone() }),
            ..Checks::default()
        }
    }
}

/// The last valid member list.
#[derive(Clone)]
struct ListState {
    list: List,
    /// The error of the last read of the member list file. This error has already been logged.
    error: Option<String>,
}

impl ListState {
    /// Reads the member list. If the list is a file, a background thread keeps reading it.
    fn watch(config: &Config, log: &Logger) -> anyhow::Result<Reloader<Self>> {
        let has_list = config.mode().joins_by_itself();
        let list = if has_list { config.member_list()? } else { List::default() };
        let mut state = Self { list, error: None };
        if !has_list || config.auto_join.file.is_empty() {
            return Ok(Reloader::constant(state));
        }
        let (config, log) = (config.clone(), log.clone());
        Reloader::start(state.clone(), Some(LIST_POLL_INTERVAL), move || {
            state.reload(&config, &log);
            state.clone()
        })
    }

    fn reload(&mut self, config: &Config, log: &Logger) {
        let read = config.member_list().map_err(|e| e.to_string());
        match &read {
            Ok(list) if *list != self.list => {
                log_info!(log, "the list of members has changed", "list" => list.to_string());
                self.list = list.clone();
            }
            Err(why) if self.error.as_ref() != Some(why) => {
                log_warn!(
                    log,
                    "cannot use the list of members; keeping the last one",
                    "path" => config.auto_join.file,
                    "error" => why,
                );
            }
            _ => {}
        }
        self.error = read.err();
    }
}

impl JoinState {
    /// Creates the state and reads the member list. Also returns the queue of operator requests.
    /// While the queue is full, further requests wait.
    pub fn new(config: &Config, log: &Logger) -> anyhow::Result<(Arc<Self>, Requests)> {
        let list = ListState::watch(config, log)?;
        let upload_path = PathBuf::from(&config.data_dir).join("init.snapshot");
        // Remove an uploaded snapshot that a crash may have left behind.
        let _ = std::fs::remove_file(&upload_path);
        let (requests, queue) = mpsc::channel(1);
        let state = Self {
            config: config.clone(),
            log: log.clone(),
            credentials: Arc::new(Credentials::new(config)?),
            report: watch::Sender::default(),
            member_ports: watch::Sender::new(MemberPorts::None),
            stand_ins: AtomicUsize::new(0),
            upload_path: Arc::new(tokio::sync::Mutex::new(upload_path)),
            #[cfg(feature = "archive")]
            archive_reader: Arc::default(),
            requests,
            repairs: Arc::default(),
            copies: Counter::default(),
            lag: Lag::default(),
            source_quota: AtomicI64::new(0),
            source_needs_certificates: AtomicBool::new(false),
            list,
            current: Mutex::new(ProcessState {
                instance: random(),
                repaired_at: repair_log::read(&config.data_dir),
                ..ProcessState::default()
            }),
        };
        Ok((Arc::new(state), queue))
    }

    /// Locks the mutable state. The caller must release the guard promptly.
    pub fn current(&self) -> MutexGuard<'_, ProcessState> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the member list. If `--auto-join-file` is unreadable, invalid or hangs, returns the
    /// last valid list.
    pub fn list(&self) -> List {
        self.list.latest().list
    }

    /// Replaces the report, and logs it if its state or reason is new.
    pub fn set_report(&self, report: Report) {
        let last = self.report.send_replace(report.clone());
        let Report { state, reason, .. } = report;
        if (last.state, &last.reason) == (state, &reason) {
            return;
        }
        let waits =
            !matches!(state, State::Voter | State::Observer | State::Replica | State::Empty);
        let since = self.current().waiting_since.unwrap_or_else(Instant::now);
        self.current().waiting_since = waits.then_some(since);
        let is_wrong = matches!(state, State::Damaged | State::Removed | State::Held);
        let level = if is_wrong { Level::Warn } else { Level::Info };
        let message = match self.config.mode() {
            Mode::Replica => "replica state",
            Mode::Manual | Mode::AutoJoin | Mode::Observer => "auto-join state",
        };
        log_at!(self.log, level, message, "state" => state.name(), "reason" => reason.unwrap_or_default());
    }

    /// Records that the process is replacing damaged data now. Blocks while it writes a file.
    pub fn record_repair(&self) {
        self.repairs.add(1);
        let mut repairs = self.current().repaired_at.clone();
        repair_log::add(&mut repairs, unix_ms() / 1000);
        if let Err(error) = repair_log::write(&self.config.data_dir, &repairs) {
            log_warn!(self.log, "cannot record the repair in the data directory", "error" => error.to_string());
        }
        self.current().repaired_at = repairs;
    }

    /// Whether `ports::waiting` still accepts connections, and refuses their calls.
    pub fn has_stand_in(&self) -> bool {
        self.stand_ins.load(Ordering::Acquire) > 0
    }

    /// The state and its reason in one line.
    pub fn describe(&self) -> String {
        let Report { state, reason, .. } = &*self.report.borrow();
        match reason {
            Some(reason) => format!("{}: {reason}", state.name()),
            None => state.name().to_owned(),
        }
    }

    /// The body of `/etch/status`.
    pub fn status(&self) -> Status {
        if !self.config.mode().is_member() {
            // Report no member, so that membership decisions never count a replica.
            let Report { state, reason, .. } = self.report.borrow().clone();
            let checks = Checks { replicas: self.replicas(), ..Checks::default() };
            return Status { state, reason, checks, ..bare_status(&self.config) };
        }
        let ListState { list, error } = self.list.latest();
        let hang = || format!("{}: the file system does not respond", self.config.auto_join.file);
        let list_error = self.list.hangs().then(hang).or(error);
        // Hold the lock while reading the report, so that a new instance ID is never paired with
        // the previous instance's state.
        let mut current = self.current();
        let Report { state, mut reason, mut reason_kind, is_recovering, stored, .. } =
            self.report.borrow().clone();
        let runs = *self.member_ports.borrow() > MemberPorts::None;
        let member = current.member.as_deref().filter(|_| runs).map(member_status);
        current.failed_recovery.take_if(|_| member.as_ref().is_some_and(|us| us.leader != 0));
        if let Some(why) = &current.failed_recovery {
            reason_kind = ReasonKind::RecoveryFailed;
            reason = Some(format!("{}: {why}", reason_kind.prefix()));
        }
        Status {
            instance: current.instance,
            state,
            reason,
            reason_kind,
            list,
            is_recovering,
            member,
            stored,
            url: etch_config::urls::join(&self.config.initial_advertise_peer_urls),
            restored: current.restored.clone(),
            restored_copy: current.restored_copy.clone(),
            checks: Checks {
                has_password_file: !self.config.auto_join.password_file.is_empty(),
                ..current.checks(list_error)
            },
            ..bare_status(&self.config)
        }
    }

    /// Returns the status of this replica, followed by that of its downstream replicas.
    pub fn replicas(&self) -> Vec<Replica> {
        let Status { name, version, .. } = bare_status(&self.config);
        let client_urls = etch_config::urls::strings(&self.config.advertise_client_urls);
        let lag_ms = self.lag.get().as_millis() as u64;
        let source = self.current().source.clone();
        let id = self.current().instance;
        let mut us =
            Replica { id, name, source, client_urls, version, lag_ms, ..Replica::default() };
        us.failed_copies.clone_from(&self.current().failed_copies);
        us.kept_files.clone_from(&self.current().kept_files);
        let Some(member) = self.current().member.clone() else { return vec![us] };
        let known = member.view.source_heartbeat().map_or(0, |heartbeat| heartbeat.applied);
        us.lag_entries = known.max(member.view.committed()).saturating_sub(member.view.applied());
        us.revision = member.store.revision();
        us.is_stopping = member.lifecycle.progress().is_ending();
        [us].into_iter().chain(member.peers.links.replicas()).collect()
    }

    /// The name of the `/readyz` check that reports the join or replica state.
    pub fn check_name(&self) -> &'static str {
        match self.config.mode() {
            Mode::Replica => "replica",
            Mode::Manual | Mode::AutoJoin | Mode::Observer => "auto_join",
        }
    }

    /// Passes an operator request to the auto-join thread, and waits for its result.
    pub async fn ask(&self, request: Request) -> Result<(), CommandError> {
        let (reply, result) = oneshot::channel();
        // If the auto-join thread has exited, `reply` is dropped and the wait below fails.
        let _ = self.requests.send((request, reply)).await;
        result.await.unwrap_or_else(|_| Err("the server stops".into()))
    }

    /// Registers the callbacks that export the join state and the replica lag at each scrape.
    pub fn add_source(self: &Arc<Self>, metrics: &Metrics) {
        // A weak reference avoids a cycle: this state owns the member, which owns the metrics.
        let weak = Arc::downgrade(self);
        metrics.add_source(move |metrics| {
            let Some(join) = weak.upgrade().filter(|join| join.config.mode() == Mode::Replica)
            else {
                return;
            };
            let us = join.replicas().swap_remove(0);
            metrics.replica.copies.set(join.copies.get());
            metrics.replica.lag.set_size(us.lag_ms);
            metrics.replica.lag_entries.set_size(us.lag_entries);
        });
        let report = self.report.subscribe();
        let repairs = Arc::clone(&self.repairs);
        metrics.add_source(move |metrics| {
            let now = report.borrow().state;
            metrics.integrity.repairs.set(repairs.get());
            for state in State::ALL {
                metrics.server.join_state.set([state.name()], i64::from(state == now));
            }
        });
    }
}

/// The fields of the status that follow from the flags.
pub fn bare_status(config: &Config) -> Status {
    Status {
        name: config.name.clone(),
        mode: config.mode(),
        version: env!("CARGO_PKG_VERSION").into(),
        ..Status::default()
    }
}

/// Returns a random number of 53 bits, which every JSON parser can represent exactly.
pub fn random() -> u64 {
    let mut bytes = [0; 8];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has random numbers");
    u64::from_le_bytes(bytes) >> 11
}
