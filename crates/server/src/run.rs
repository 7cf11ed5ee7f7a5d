//! Starts, runs and stops the server, in this order: configure, bind, recover, serve, drain. Not here: what the flags
//! mean (`config`), and what the threads do (`driver`, `net`).

mod end;
mod parts;
mod publish;
mod report;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use etch_api::Error;
use etch_config::Config;
use etch_disk::fs::{Disk, RealDisk};
use etch_disk::snap::Snapshotter;
use etch_disk::{backend, wal};
use etch_host::logging::Logger;
use etch_host::{log_info, log_warn, notify};
use etch_node::{Identity, MemoryShares, RecoverError, Recovered, Recovery};
use etch_peer::Client;
use etch_rpc::{Limits, Permits, Stats};
use etch_state::StateConfig;
use etch_state::lease::LessorConfig;
use etch_state::members::{Member as MemberRow, cluster_id};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::SignalKind;
use tokio::sync::{mpsc as channel, oneshot, watch};

use self::end::{End, Signals};
use self::parts::{Core, Parts, Shared, Watched};
use crate::background::BackgroundPool;
use crate::driver::auto_compact;
use crate::driver::clock::{Clock, unix_ms};
use crate::driver::inbox::{Command, Inbox};
use crate::driver::mailbox::Mailbox;
use crate::join::{self, Origin, SoleFounder};
use crate::member::{Member, RequestLimits};
use crate::metrics::Metrics;
use crate::net::NetThread;
use crate::net::accept::{self, Listener, NetThreadHandle, NetThreads};
use crate::net::bind::{self, Served};
use crate::net::port::PortKind;
use crate::peers::{self, Link, MemberDialer, Monitors, Peers, Received, Receiver, Taker};
use crate::{account, bootstrap_defrag, gauges, lease_times, memory};

/// The quota that 0 stands for, as in etcd.
const DEFAULT_QUOTA: u64 = 2 << 30;
/// What passes at the most between the end of a transfer's time and its end.
const GIVEN_UP: Duration = Duration::from_millis(200);
/// Time between two looks at whether leadership was handed over, and clients are gone.
const STOP_LOOK: Duration = Duration::from_millis(5);
/// Proposals wait this long at the most, and two election timeouts more.
const REQUEST_TIMEOUT_MS: u64 = 5000;

/// Why the server has ended before it was told to.
pub struct Failure {
    /// The log's message: etcd's own for every failed start.
    pub message: &'static str,
    /// What went wrong.
    pub error: String,
}

/// Runs the server until it is told to stop, and gives the number of the signal that did. From when `answered` is called,
/// the server answers SIGINT and SIGTERM itself.
pub fn run(config: &Config, log: &Logger, answered: fn()) -> Result<Option<i32>, Failure> {
    let failure = |message| move |error| Failure { message, error };
    let (server, served) = start(config, log).map_err(failure("discovery failed"))?;
    server.serve(&served, answered).map_err(failure("the server has failed"))
}

fn start(config: &Config, log: &Logger) -> Result<(Server, Vec<Served>), String> {
    allow_files();
    let data_dir = PathBuf::from(&config.data_dir);
    let disk = open_disk(config);
    let mut recovery = recovery(config, &data_dir)?;
    let is_new = recovery.is_unfounded(disk.as_ref()).map_err(|e| explain(&e, &recovery))?;
    etch_config::log_starting(config, log, !is_new);
    if !is_new {
        peers::check_not_diverged(&recovery.snap_dir)?;
    }
    let dialer = peers::dialer(config, log)?;
    let listeners = bind::bind(config, log)?;
    let served = Served::of(&listeners);
    let mut remotes = Vec::new();
    if is_new {
        let found = join::find_cluster(config, &Client::new(dialer.clone()), log);
        match found? {
            Origin::Founded { us, others } => {
                // Before the directory is made, which would be in the way of joining the cluster that calls.
                if others.is_empty() {
                    let cluster = cluster_id(std::slice::from_ref(&us));
                    let identity = Identity { member: us.id, cluster };
                    let founder = SoleFounder { identity, is_empty: true };
                    join::check_not_called(config, founder, &listeners, log)?;
                }
                (recovery.new_member, recovery.others) = (us, others);
            }
            Origin::Joined { cluster, us, others } => {
                (recovery.new_member, recovery.joins, remotes) = (us, Some(cluster), others);
            }
        }
    }
    let recovered = recovery.open(&disk).map_err(|e| explain(&e, &recovery))?;
    report::recovered(&recovered, log);
    let us = recovered.identity.member;
    if !is_new && recovered.founders == [us] {
        let founder = SoleFounder { identity: recovered.identity, is_empty: false };
        join::check_not_called(config, founder, &listeners, log)?;
    }
    if recovered.founders.len() > 1 {
        let others = recovered.founders.iter().copied().filter(|id| *id != us);
        peers::save_uncompared(&recovery.snap_dir, others, log);
    }
    let state = &recovered.member.state;
    lease_times::resume(&recovery.snap_dir, state.index(), state.lessor());
    let threshold = config.bootstrap_defrag_threshold_megabytes;
    bootstrap_defrag::run(recovered.backend.as_ref(), threshold, log).map_err(|e| e.to_string())?;
    let files = Files { disk: &disk, recovery: &recovery };
    let server =
        Server::start(config, log, &files, recovered, listeners, Others { dialer, remotes })?;
    Ok((server, served))
}

/// What the member's files are opened with.
struct Files<'a> {
    disk: &'a Arc<dyn Disk>,
    recovery: &'a Recovery,
}

/// The rest of the cluster at the start.
struct Others {
    dialer: Arc<MemberDialer>,
    /// The members of the cluster that this one joins. It knows them from the log later, and has to answer them before.
    remotes: Vec<MemberRow>,
}

/// A connection is a file. Systems allow few by default and many to who asks; Go's runtime asks, so etcd may.
fn allow_files() {
    let limit = getrlimit(Resource::Nofile);
    // Where it is refused we serve as many as we may.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

fn open_disk(config: &Config) -> Arc<dyn Disk> {
    Arc::new(if config.unsafe_no_fsync { RealDisk::without_flush() } else { RealDisk::new() })
}

/// Where the files are, and what they are opened with.
fn recovery(config: &Config, data_dir: &Path) -> Result<Recovery, String> {
    let member_dir = data_dir.join("member");
    let wal_dir = if config.wal_dir.is_empty() {
        member_dir.join("wal")
    } else {
        PathBuf::from(&config.wal_dir)
    };
    let peer_urls = etch_config::urls::strings(&config.initial_advertise_peer_urls);
    let new_member = MemberRow::new(&config.name, &peer_urls, &config.initial_cluster_token, None);
    let quota_bytes = match config.quota_backend_bytes {
        0 => DEFAULT_QUOTA,
        bytes => u64::try_from(bytes).unwrap_or(0),
    };
    // One and a half election timeouts in whole heartbeats, and these in whole seconds, as in etcd: members must agree.
    let heartbeat = config.heartbeat_interval.max(1);
    let min_ttl = (config.election_timeout / heartbeat * 3 / 2 * heartbeat).div_ceil(1000);
    let checkpoints = config.feature_gates.enabled("LeaseCheckpoint");
    Ok(Recovery {
        wal_dir,
        snap_dir: member_dir.join("snap"),
        new_member,
        others: Vec::new(),
        joins: None,
        may_create: config.initial_cluster_state != "existing",
        force_new_cluster: config.force_new_cluster,
        memory: memory_shares(config),
        wal: wal::Options::default(),
        backend: backend::Options::default(),
        state: StateConfig {
            quota_bytes,
            leases: LessorConfig {
                min_ttl: i64::try_from(min_ttl).map_err(|e| e.to_string())?,
                checkpoint_interval_ms: checkpoints.then_some(5 * 60 * 1000),
                ..LessorConfig::default()
            },
            persist_checkpoints: config.feature_gates.enabled("LeaseCheckpointPersist"),
            max_learners: usize::try_from(config.max_learners).unwrap_or(0),
        },
    })
}

fn explain(error: &RecoverError, recovery: &Recovery) -> String {
    match error {
        RecoverError::Wal(e) => {
            format!("cannot open the WAL in {}: {e}", recovery.wal_dir.display())
        }
        other => other.to_string(),
    }
}

/// The running threads.
struct Server {
    member: Arc<Member>,
    log: Logger,
    stop: watch::Sender<bool>,
    nets: Vec<JoinHandle<()>>,
    accept: Vec<JoinHandle<()>>,
    compact: (Sender<()>, JoinHandle<()>),
    core: Vec<JoinHandle<()>>,
    ended: channel::UnboundedReceiver<String>,
    removed: channel::UnboundedReceiver<()>,
}

impl Server {
    fn start(
        config: &Config,
        log: &Logger,
        files: &Files<'_>,
        recovered: Recovered,
        listeners: Vec<Listener>,
        others: Others,
    ) -> Result<Self, String> {
        let clock = Clock::start();
        let inbox = Arc::new(Inbox::default());
        let metrics = Arc::new(Metrics::new(config));
        gauges::add_authorities(&metrics, &listeners, &others.dialer);
        let threads = thread::available_parallelism().map_or(1, usize::from);
        // One more, for the other members.
        let mailboxes: Vec<Arc<Mailbox>> = (0..=threads).map(|_| Arc::default()).collect();
        let (died, ended) = channel::unbounded_channel();
        let watched = Watched { died, log: log.clone() };

        let parts = Parts::take(config, recovered);
        let snapshots = Snapshotter::new(Arc::clone(files.disk), &files.recovery.snap_dir);
        let (left, mut removed) = channel::unbounded_channel();
        let received = Arc::new(Received::default());
        let link = Link {
            member: parts.identity.member,
            inbox: Arc::clone(&inbox),
            received: Arc::clone(&received),
            members: Arc::clone(parts.node.state().shared_members()),
            receiver: receiver(files, &snapshots, &inbox, &metrics),
            removed: left.clone(),
            log: log.clone(),
        };
        let transport = parts.transport(config, link, &others);
        let peers = Peers { transport: Arc::clone(&transport), client: Client::new(others.dialer) };
        let shared = Shared { inbox: &inbox, clock, log, metrics: &metrics };
        let member = Arc::new(parts.member(config, &files.recovery.snap_dir, &shared, peers)?);
        if member.members().len() > 1 && config.feature_gates.enabled("InitialCorruptCheck") {
            let time = Duration::from_millis(member.limits.request_timeout_ms);
            peers::check_at_start(&member, time)?;
        }
        account::keep(&member, &config.limits_file)?;
        let (driver, core) = parts.spawn(Core {
            inbox: &inbox,
            mailboxes: &mailboxes,
            clock,
            slow_apply: config.warning_apply_duration,
            snapshots,
            transport: &transport,
            removed: left,
            max_wals: usize::try_from(config.max_wals).unwrap_or(usize::MAX),
            metrics: &metrics,
            log,
            watched: &watched,
        })?;
        let (stop, stopped) = watch::channel(false);
        let limits = limits(config);
        let stats: Vec<Arc<Stats>> = mailboxes.iter().map(|_| Arc::default()).collect();
        gauges::add_sources(&member, stats.clone());
        let mut handles = Vec::new();
        let mut nets = Vec::new();
        for (number, mailbox) in mailboxes.iter().enumerate() {
            let (sender, accepted) = channel::unbounded_channel();
            let connections = Arc::new(AtomicUsize::new(0));
            handles.push(NetThreadHandle { sender, connections: Arc::clone(&connections) });
            let net = NetThread {
                number,
                member: Arc::clone(&member),
                driver: Arc::clone(&driver),
                mailbox: Arc::clone(mailbox),
                accepted,
                stats: Arc::clone(&stats[number]),
                connections,
                limits: limits.clone(),
                stop: stopped.clone(),
            };
            nets.push(if number < threads {
                watched.spawn(&format!("net-{number}"), move || net.run(async |_| {}))?
            } else {
                let (received, monitors) = (Arc::clone(&received), monitors(config));
                let beside = async move |net| peers::run(net, received, monitors).await;
                watched.spawn("peers", move || net.run(beside))?
            });
        }
        let peers = handles.pop().ok_or("no thread for other members")?;
        let threads = Arc::new(NetThreads { clients: handles, peers });
        // Probes and scrapers are answered from the start; clients once we are part of the cluster.
        let (early, clients): (Vec<_>, Vec<_>) = listeners
            .into_iter()
            .partition(|l| matches!(l.port.offer, PortKind::Metrics | PortKind::Peer));
        let mut accept = Vec::new();
        for (name, listeners) in [("accept-pages", early), ("accept", clients)] {
            if name == "accept" {
                bind::log_open(config, member.identity.member, log);
                publish::run(config, &member, &mut removed)?;
                report::ignored_flags(config, &member);
            }
            let (threads, log, stopped) = (Arc::clone(&threads), log.clone(), stopped.clone());
            let run = move || accept::run(listeners, threads, log, stopped);
            accept.push(watched.spawn(name, run)?);
        }
        let mode = config.auto_compaction()?;
        let (compact_stop, compact_stopped) = mpsc::channel();
        let compacted = Arc::clone(&member);
        let compact = thread::Builder::new()
            .name("auto-compact".into())
            .spawn(move || auto_compact::run(mode, &compacted, &compact_stopped))
            .map_err(|e| e.to_string())?;
        Ok(Self {
            member,
            log: log.clone(),
            stop,
            nets,
            accept,
            compact: (compact_stop, compact),
            core,
            ended,
            removed,
        })
    }

    /// Waits for a signal, then stops in order: calls first, the node and its files last.
    fn serve(mut self, served: &[Served], answered: fn()) -> Result<Option<i32>, String> {
        // Before the line in the log that supervisors wait for: a signal may follow it at once.
        let mut signals = Signals::new()?;
        answered();
        bind::log_serving(served, &self.log);
        log_info!(self.log, "ready to serve client requests");
        let _ = notify::ready();
        let signal = match signals.wait(&mut self.ended, &mut self.removed)? {
            End::Signal(signal) => {
                let name =
                    if signal == SignalKind::interrupt() { "interrupt" } else { "terminated" };
                log_info!(self.log, "received signal; shutting down", "signal" => name);
                let _ = notify::stopping();
                self.hand_over_leadership();
                Some(signal.as_raw_value())
            }
            End::Removed => {
                log_removed(&self.log);
                let _ = notify::stopping();
                None
            }
        };
        self.member.accounts.budgets.stop();
        // The receivers are gone only if everything has stopped already.
        let _ = self.stop.send(true);
        drop(self.compact.0);
        // What clients are still told may need the other members. Their connections end with the transport.
        while self.member.clients.load(Ordering::Relaxed) > 0 {
            thread::sleep(STOP_LOOK);
        }
        self.member.peers.transport.stop();
        for thread in self.accept.into_iter().chain(self.nets) {
            let _ = thread.join();
        }
        let _ = self.compact.1.join();
        self.member.inbox.push(Command::Stop);
        for thread in self.core {
            let _ = thread.join();
        }
        save_lease_times(&self.member);
        self.member.accounts.close();
        log_info!(self.log, "closed etcd server");
        Ok(signal)
    }

    /// A leader that stops gives its place to another voter first, so that the cluster need not wait for an election.
    fn hand_over_leadership(&self) {
        let member = &self.member;
        let us = member.identity.member;
        let voters = member.members().voters_and_learners().0;
        if !member.is_leader() || voters.len() < 2 {
            return;
        }
        let to = member.peers.connected_longest(voters.into_iter().filter(|id| *id != us));
        let Some(to) = to else {
            log_warn!(self.log, "leadership transfer failed", "error" => Error::Unhealthy.message());
            return;
        };
        let ids = (format!("{us:x}"), format!("{to:x}"));
        log_info!(self.log, "leadership transfer starting", "current-leader-member-id" => ids.0, "transferee-member-id" => ids.1);
        let (answer, answered) = oneshot::channel();
        member.inbox.push(Command::TransferLeader(to, answer));
        let began = Instant::now();
        // Raft gives a transfer up after an election timeout, and then it will not come about any more.
        let limit = Duration::from_millis(member.limits.election_ms) + GIVEN_UP;
        if !matches!(answered.blocking_recv(), Ok(Ok(()))) {
            return;
        }
        while member.is_leader() || member.view.leader() == 0 {
            if began.elapsed() > limit {
                log_warn!(self.log, "leadership transfer failed", "error" => Error::Timeout.message());
                return;
            }
            thread::sleep(STOP_LOOK);
        }
        log_info!(self.log, "leadership transfer finished", "took" => began.elapsed());
    }
}

/// Where other members go on, they count the time of the leases.
fn save_lease_times(member: &Member) {
    if !member.lessor.is_primary() || member.members().len() > 1 {
        return;
    }
    let (index, now_ms) = (member.view.applied(), member.clock.now_ms());
    if let Err(error) = lease_times::save(&member.snap_dir, index, &member.lessor, now_ms) {
        log_warn!(member.log, "leases will get their whole time again", "error" => error.to_string());
    }
}

fn log_removed(log: &Logger) {
    const REMOVED: &str = "the member has been permanently removed from the cluster";
    log_warn!(log, "server error", "error" => REMOVED);
    log_warn!(log, "data-dir used by this member must be removed");
}

/// Takes in the leader's snapshots.
fn receiver(
    files: &Files<'_>,
    snapshots: &Snapshotter,
    inbox: &Arc<Inbox>,
    metrics: &Arc<Metrics>,
) -> Receiver {
    Receiver {
        snap_dir: files.recovery.snap_dir.clone(),
        pool: BackgroundPool::new("snapshot-peer"),
        taker: Arc::new(Taker {
            disk: Arc::clone(files.disk),
            snapshots: snapshots.clone(),
            backend: files.recovery.backend.clone(),
            state: files.recovery.state.clone(),
            inbox: Arc::clone(inbox),
            metrics: Arc::clone(metrics),
            taken: Default::default(),
        }),
    }
}

fn monitors(config: &Config) -> Monitors {
    let compactions = config.feature_gates.enabled("CompactHashCheck");
    // A member that has just started need not wait for a whole election timeout, once it hears the others.
    let ticks = config.election_timeout / config.heartbeat_interval.max(1);
    Monitors {
        skip_ticks: Some(ticks.saturating_sub(2)).filter(|_| config.initial_election_tick_advance),
        downgrade: config.downgrade_check_time,
        corruption: Some(config.corrupt_check_time).filter(|every| !every.is_zero()),
        compaction_hashes: Some(config.compact_hash_check_time).filter(|_| compactions),
    }
}

fn memory_shares(config: &Config) -> MemoryShares {
    let bytes = usize::try_from(memory::available(config.memory_limit)).ok();
    bytes.filter(|bytes| *bytes > 0).map_or(MemoryShares::UNLIMITED, MemoryShares)
}

fn node_config(config: &Config, id: u64) -> etch_node::Config {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    etch_node::Config {
        id,
        heartbeat_ms: config.heartbeat_interval,
        election_ms: config.election_timeout,
        pre_vote: config.pre_vote,
        snapshot_count: config.snapshot_count,
        catchup_entries: config.snapshot_catchup_entries,
        log_bytes: memory_shares(config).catch_up(),
        max_request_bytes: usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX),
        request_timeout_ms: REQUEST_TIMEOUT_MS + 2 * config.election_timeout,
        compaction_batch: usize::try_from(config.compaction_batch_limit).unwrap_or(1000).max(1),
        compaction_pause_ms: ms(config.compaction_sleep_interval),
        tail_bytes: etch_node::Config::TAIL_BYTES,
        commit_interval_ms: match ms(config.backend_batch_interval) {
            0 => 100,
            given => given,
        },
        commit_changes: match usize::try_from(config.backend_batch_limit) {
            Ok(given) if given > 0 => given,
            _ => 10_000,
        },
        seed: unix_ms() ^ id,
    }
}

fn request_limits(config: &Config) -> RequestLimits {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    RequestLimits {
        quota: match config.quota_backend_bytes {
            0 => DEFAULT_QUOTA as i64,
            given => given,
        },
        max_txn_ops: usize::try_from(config.max_txn_ops).unwrap_or(usize::MAX),
        max_request_bytes: usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX),
        progress_interval_ms: ms(config.watch_progress_notify_interval),
        slow_call: config.warning_unary_request_duration,
        slow_apply: config.warning_apply_duration,
        max_learners: usize::try_from(config.max_learners).unwrap_or(0),
        strict_reconfig_check: config.strict_reconfig_check,
        election_ms: config.election_timeout,
        request_timeout_ms: REQUEST_TIMEOUT_MS + 2 * config.election_timeout,
    }
}

/// What a connection may cost. A message may be somewhat larger than a request, so that one that is too
/// large is told so by us and not by gRPC.
fn limits(config: &Config) -> Limits {
    // gRPC tells lengths in 32 bits.
    let largest = config.max_request_bytes.min(u32::MAX.into()) as usize;
    // Less than the node's share for proposals, so that large puts wait in the client instead of being refused.
    let admitted = (memory_shares(config).0 / 16).clamp(4 << 20, 64 << 20);
    Limits {
        max_concurrent_streams: config
            .max_concurrent_streams
            .min(Limits::default().max_concurrent_streams),
        keepalive_min_time: config.grpc_keepalive_min_time,
        keepalive_interval: Some(config.grpc_keepalive_interval).filter(|t| !t.is_zero()),
        keepalive_timeout: config.grpc_keepalive_timeout,
        // As long as a request may take, as in etcd.
        drain_grace: Duration::from_millis(REQUEST_TIMEOUT_MS + 2 * config.election_timeout),
        admitted_in_process: Permits::new(admitted),
        ..Limits::for_messages(largest + (512 << 10))
    }
}

/// Lease ids that we give out: two bytes of the member, then a counter from the time of the start.
fn first_lease_id(member: u64) -> u64 {
    (member & 0xffff) << 48 | (unix_ms() << 8) & 0xffff_ffff_ffff
}

#[cfg(test)]
mod tests;
