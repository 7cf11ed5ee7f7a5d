//! The state that a process with `--auto-join` or `--observer` shares with its request handlers: the
//! member list, the results of its self-checks, and the queue of the operator's requests.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_cluster::health::RepairTest;
use etch_cluster::{ArchivedMoment, CommandError, List, ReasonKind, RestoredCopy, Status};
use etch_config::Config;
use etch_member::Member;
use etch_member::auto_join::{Credentials, Probers};
use etch_member::clock::unix_ms;
use etch_os::logging::Logger;
use etch_os::metrics::Counter;
use etch_os::{log_info, log_warn};
use etch_state::auth::ROOT;
use etch_tls::Reloader;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

use crate::process::commands::{Reply, Request, Requests};
use crate::process::repair_log;
use crate::process::replica_state::SearchingReplicas;
use crate::process::state::Process;

/// How often the member list in `--auto-join-file` is read.
const LIST_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state of an auto-join or observer process, which outlives restarts of its member.
pub struct JoinState {
    /// The state that every role has.
    pub process: Arc<Process>,
    /// The password and the certificates of the `--auto-join-*` flags.
    pub credentials: Arc<Credentials>,
    /// Where a snapshot is uploaded to.
    pub upload_path: Arc<tokio::sync::Mutex<PathBuf>>,
    /// Held while the archive is read for `cluster recover` or a check.
    #[cfg(feature = "archive")]
    pub archive_reader: Arc<tokio::sync::Mutex<()>>,
    requests: mpsc::Sender<(Request, Reply)>,
    list: Reloader<ListState>,
    current: Mutex<JoinProgress>,
    /// How often this process has replaced damaged data.
    pub repairs: Arc<Counter>,
}

/// The mutable part of [`JoinState`], which the auto-join thread and the request handlers update.
#[derive(Default)]
pub struct JoinProgress {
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
    /// The replicas that have asked this process whether it can be their source.
    pub searching_replicas: SearchingReplicas,
    /// When the process has replaced damaged data. The times are seconds since 1970.
    repaired_at: Vec<u64>,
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
        let mut state = Self { list: config.member_list()?, error: None };
        if config.auto_join.file.is_empty() {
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
    pub fn new(process: Arc<Process>) -> anyhow::Result<(Arc<Self>, Requests)> {
        let config = &process.config;
        let list = ListState::watch(config, &process.log)?;
        let upload_path = PathBuf::from(&config.data_dir).join("init.snapshot");
        // Remove an uploaded snapshot that a crash may have left behind.
        let _ = std::fs::remove_file(&upload_path);
        let (requests, queue) = mpsc::channel(1);
        let state = Self {
            credentials: Arc::new(Credentials::new(config, process.tls.caller.clone())?),
            upload_path: Arc::new(tokio::sync::Mutex::new(upload_path)),
            #[cfg(feature = "archive")]
            archive_reader: Arc::default(),
            requests,
            repairs: Arc::default(),
            list,
            current: Mutex::new(JoinProgress {
                repaired_at: repair_log::read(&config.data_dir),
                ..JoinProgress::default()
            }),
            process,
        };
        Ok((Arc::new(state), queue))
    }

    /// Locks the mutable state. The caller must release the guard promptly.
    pub fn current(&self) -> MutexGuard<'_, JoinProgress> {
        self.current.lock()
    }

    /// Returns the member list. If `--auto-join-file` is unreadable, invalid or hangs, returns the
    /// last valid list.
    pub fn list(&self) -> List {
        self.list.latest().list
    }

    /// Records that the process is replacing damaged data now. Blocks while it writes a file.
    pub fn record_repair(&self) {
        self.repairs.add(1);
        let mut repairs = self.current().repaired_at.clone();
        repair_log::add(&mut repairs, unix_ms() / 1000);
        if let Err(error) = repair_log::write(&self.process.config.data_dir, &repairs) {
            log_warn!(self.process.log, "cannot record the repair in the data directory", "error" => error.to_string());
        }
        self.current().repaired_at = repairs;
    }

    /// Adds the fields that only auto-join has to the status of this process.
    pub fn complete(&self, status: &mut Status) {
        let config = &self.process.config;
        let ListState { list, error } = self.list.latest();
        let hang = || format!("{}: the file system does not respond", config.auto_join.file);
        let age = |at: Instant| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let admins = self.process.member().as_deref().map(Admins::of);
        let mut current = self.current();
        let has_leader = status.member.as_ref().is_some_and(|us| us.leader != 0);
        current.failed_recovery.take_if(|_| has_leader);
        if let Some(why) = &current.failed_recovery {
            status.reason_kind = ReasonKind::RecoveryFailed;
            status.reason = Some(format!("{}: {why}", status.reason_kind.prefix()));
        }
        status.list = list;
        status.url = etch_config::urls::join(&config.initial_advertise_peer_urls);
        status.restored.clone_from(&current.restored);
        status.restored_copy.clone_from(&current.restored_copy);
        let checks = &mut status.checks;
        checks.list_error = self.list.hangs().then(hang).or(error);
        checks.has_password_file = !config.auto_join.password_file.is_empty();
        checks.repaired_at.clone_from(&current.repaired_at);
        checks.searching_replicas = current.searching_replicas.list();
        checks.waiting_ms = self.process.current().waiting_since.map_or(0, age);
        let tested = current.tested.as_ref().filter(|test| Some(&test.admins) == admins.as_ref());
        checks.repair = tested
            .map(|test| RepairTest { age_ms: age(test.at), obstacles: test.obstacles.clone() });
    }

    /// Passes an operator request to the auto-join thread, and waits for its result.
    pub async fn ask(&self, request: Request) -> Result<(), CommandError> {
        let (reply, result) = oneshot::channel();
        // If the auto-join thread has exited, `reply` is dropped and the wait below fails.
        let _ = self.requests.send((request, reply)).await;
        result.await.unwrap_or_else(|_| Err("the server stops".into()))
    }
}
