//! What a process with `--auto-join`, `--observer` or `--replica-of` shares with its ports: its state, its list, and the operator's
//! requests. It outlives the members that the process starts. Not here: the decisions (`etch_membership`), carrying
//! them out (`auto_join`), the pages (`ports`).

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use etch_config::Config;
use etch_host::logging::{Level, Logger};
use etch_host::metrics::Counter;
use etch_host::{log_at, log_info, log_warn};
use etch_member::Member;
use etch_member::auto_join::{Probers, member_status};
use etch_member::metrics::Metrics;
use etch_membership::health::Replica;
use etch_membership::health::{Checks, RepairTest};
use etch_membership::{
    ArchivedMoment, CommandError, List, Mode, ReasonKind, Report, State, Status,
};
use etch_state::auth::ROOT;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};

use crate::replica_state::Lag;

/// The list file is read at most this often.
const LIST_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The ports that the member serves. The others are served by `ports::waiting`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberPorts {
    /// No member runs.
    None,
    /// The peer and metrics ports.
    Early,
    /// The client ports too.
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
    pub data: Data,
    /// Root's password, if authentication is to be on.
    pub root_password: Option<String>,
}

/// The data of a new cluster.
pub enum Data {
    /// None. Unless `is_confirmed`, the archive must be empty too.
    Empty {
        /// `--empty`.
        #[cfg_attr(not(feature = "archive"), expect(dead_code))]
        is_confirmed: bool,
    },
    /// That of a snapshot.
    Snapshot(Upload),
    /// That of a moment and a timeline of the archive, which is restored to the file first.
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

/// Takes the result of a [`Request`].
pub type Reply = oneshot::Sender<Result<(), CommandError>>;

/// The queue of the operator's requests.
pub type Requests = mpsc::Receiver<(Request, Reply)>;

/// The state of the process.
pub struct JoinState {
    /// The configuration.
    pub config: Config,
    /// The log.
    pub log: Logger,
    /// The current report.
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
    list: Mutex<ListCache>,
    current: Mutex<Current>,
    /// How often the state has become `Damaged`.
    repairs: Arc<Counter>,
    /// The databases that a replica has copied.
    pub copies: Counter,
    /// The lag of a replica.
    pub lag: Lag,
    /// The quota of a replica's last source; otherwise zero.
    pub source_quota: AtomicI64,
    /// Whether the clients of that source need certificates.
    pub source_needs_certificates: AtomicBool,
}

/// The values that the machine and the ports set.
#[derive(Default)]
pub struct Current {
    /// See [`Status::instance`].
    pub instance: u64,
    /// The member, from its recovery until it is stopped.
    pub member: Option<Arc<Member>>,
    /// The last member that has sent a raft request while no member ran here.
    pub caller: Option<String>,
    /// The processes that have probed this one while no member ran here.
    pub probers: Probers,
    /// Why the last recovery has failed after its request was answered.
    pub failed_recovery: Option<String>,
    /// See [`Status::restored`].
    pub restored: Option<Box<ArchivedMoment>>,
    /// Whether this process has founded its cluster from a snapshot file.
    #[cfg(feature = "archive")]
    pub is_from_snapshot: bool,
    /// The last test of what a repair needs.
    pub tested: Option<Tested>,
    /// The ids of a replica and of those on which it depends.
    pub upstream: Vec<u64>,
    /// The name of a replica's source.
    pub source: String,
    /// A replica has discarded data that must not be served. Those that followed it have the same.
    pub has_withdrawn: bool,
    /// Since when the process is neither a voter nor an observer.
    waiting_since: Option<Instant>,
}

/// The result of `auto_join::repair_test`.
pub struct Tested {
    /// When it was last found to be current.
    pub at: Instant,
    /// The users for which it holds.
    pub admins: Admins,
    /// What would prevent a repair.
    pub obstacles: Vec<String>,
}

/// The part of the users that decides whether a member's credentials are accepted: the names and password hashes of
/// those with the role root. None while authentication is off.
#[derive(Clone, PartialEq, Eq)]
pub struct Admins(pub Option<Vec<(String, Vec<u8>)>>);

impl Admins {
    /// As this member has them now.
    pub fn of(member: &Member) -> Self {
        let view = member.auth.view();
        let admin = |name: &str| {
            let user = view.user(name).filter(|user| user.has_role(ROOT))?;
            Some((name.to_owned(), user.password_hash().to_vec()))
        };
        Self(view.is_enabled().then(|| view.user_names().filter_map(admin).collect()))
    }
}

impl Current {
    fn checks(&self, list_error: Option<String>) -> Checks {
        let age = |at: Instant| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let admins = self.member.as_deref().map(Admins::of);
        let tested = self.tested.as_ref().filter(|tested| Some(&tested.admins) == admins.as_ref());
        Checks {
            list_error,
            waiting_ms: self.waiting_since.map_or(0, age),
            repair: tested
                .map(|t| RepairTest { age_ms: age(t.at), obstacles: t.obstacles.clone() }),
            ..Checks::default()
        }
    }
}

struct ListCache {
    list: List,
    read_at: Instant,
    /// The error of the last read, which was logged.
    error: Option<String>,
}

impl JoinState {
    /// Reads the list. Also returns the queue of requests; while it is full, further ones wait in their connections.
    pub fn new(config: &Config, log: &Logger) -> Result<(Arc<Self>, Requests), String> {
        let list = if config.is_replica() { List::default() } else { config.member_list()? };
        let list = ListCache { list, read_at: Instant::now(), error: None };
        let upload_path = PathBuf::from(&config.data_dir).join("init.snapshot");
        // A crash may have left it.
        let _ = std::fs::remove_file(&upload_path);
        let (requests, queue) = mpsc::channel(1);
        let state = Self {
            config: config.clone(),
            log: log.clone(),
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
            list: Mutex::new(list),
            current: Mutex::new(Current { instance: random(), ..Current::default() }),
        };
        Ok((Arc::new(state), queue))
    }

    /// The values now. The caller must not keep the guard.
    pub fn current(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The list. A file that cannot be used leaves it as it was.
    pub fn list(&self) -> List {
        let mut cache = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        let path = &self.config.auto_join.file;
        if !path.is_empty() && cache.read_at.elapsed() >= LIST_POLL_INTERVAL {
            let read = self.config.member_list();
            match &read {
                Ok(list) if *list != cache.list => {
                    log_info!(self.log, "the list of members has changed", "list" => list.to_string());
                    cache.list = list.clone();
                }
                Err(why) if cache.error.as_ref() != Some(why) => {
                    log_warn!(self.log, "cannot use the list of members; keeping the last one", "path" => path, "error" => why);
                }
                _ => {}
            }
            (cache.read_at, cache.error) = (Instant::now(), read.err());
        }
        cache.list.clone()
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
        self.repairs.add((state == State::Damaged && last.state != state).into());
        let is_wrong = matches!(state, State::Damaged | State::Removed | State::Held);
        let level = if is_wrong { Level::Warn } else { Level::Info };
        let message = if self.config.is_replica() { "replica state" } else { "auto-join state" };
        log_at!(self.log, level, message, "state" => state.name(), "reason" => reason.unwrap_or_default());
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
        if self.config.is_replica() {
            // Without a member, so that no decision of the members counts it.
            let Report { state, reason, .. } = self.report.borrow().clone();
            let checks = Some(Checks { replicas: self.replicas(), ..Checks::default() });
            return Status {
                mode: Mode::Replica,
                state,
                reason,
                checks,
                ..bare_status(&self.config)
            };
        }
        let list = self.list();
        let list_error = self.list.lock().unwrap_or_else(PoisonError::into_inner).error.clone();
        // The lock holds back a new instance, so that it is never shown with the state of the one before.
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
        let is_observer = self.config.auto_join.is_observer;
        Status {
            instance: current.instance,
            mode: if is_observer { Mode::Observer } else { Mode::AutoJoin },
            state,
            reason,
            reason_kind: Some(reason_kind),
            list,
            is_recovering,
            member,
            stored,
            url: etch_config::urls::join(&self.config.initial_advertise_peer_urls),
            restored: current.restored.clone(),
            checks: Some(current.checks(list_error)),
            ..bare_status(&self.config)
        }
    }

    /// This replica, and those that follow it.
    pub fn replicas(&self) -> Vec<Replica> {
        let Status { name, version, .. } = bare_status(&self.config);
        let (client_urls, lag_ms) = (
            etch_config::urls::strings(&self.config.advertise_client_urls),
            self.lag.get().as_millis() as u64,
        );
        let source = self.current().source.clone();
        let id = self.current().instance;
        let mut us =
            Replica { id, name, source, client_urls, version, lag_ms, ..Replica::default() };
        let Some(member) = self.current().member.clone() else { return vec![us] };
        let known = member.view.source_heartbeat().map_or(0, |heartbeat| heartbeat.applied);
        us.lag_entries = known.max(member.view.committed()).saturating_sub(member.view.applied());
        us.revision = member.store.revision();
        [us].into_iter().chain(member.peers.links.replicas()).collect()
    }

    /// The name of its check in `/readyz`.
    pub fn check_name(&self) -> &'static str {
        if self.config.is_replica() { "replica" } else { "auto_join" }
    }

    /// Passes a request to the machine, and waits for its result.
    pub async fn ask(&self, request: Request) -> Result<(), CommandError> {
        let (reply, result) = oneshot::channel();
        // If the machine is gone, so is the reply.
        let _ = self.requests.send((request, reply)).await;
        result.await.unwrap_or_else(|_| Err("the server stops".into()))
    }

    /// Has `metrics` show the state.
    pub fn add_source(self: &Arc<Self>, metrics: &Metrics) {
        // Weak: it holds the member, and that the metrics.
        let weak = Arc::downgrade(self);
        metrics.add_source(move |metrics| {
            let Some(join) = weak.upgrade().filter(|join| join.config.is_replica()) else { return };
            let us = join.replicas().swap_remove(0);
            metrics.replica.copies.set(join.copies.get());
            metrics.replica.lag.set_size(us.lag_ms);
            metrics.replica.lag_entries.set_size(us.lag_entries);
        });
        let (report, repairs) = (self.report.subscribe(), Arc::clone(&self.repairs));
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
        version: env!("CARGO_PKG_VERSION").into(),
        ..Status::default()
    }
}

/// A random number. It has 53 bits, which every JSON parser keeps.
pub fn random() -> u64 {
    let mut bytes = [0; 8];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has random numbers");
    u64::from_le_bytes(bytes) >> 11
}
