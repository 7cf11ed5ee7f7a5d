//! Starts and stops a member, in this order: bind, recover, publish, serve, stop.
//!
//! The program and the embedding API share all of these phases. They begin in `process::start`.
//!
//! The ports are bound first, so that a wrong address fails before any data is read. A member that
//! is about to create a cluster alone then listens for a running cluster that already has it
//! (`ports::founder`).
//!
//! Recovery opens the database file, finds the newest snapshot that the log knows, and reads the
//! log after that snapshot. It removes an incomplete last write, and loads the key index with one
//! scan. A sole voter then asks the other members that its flags list. During that check and the
//! initial corruption check, the peer ports answer only the same checks of other members
//! (`ports::early`). Raft then commits and applies the remaining entries through the same code as
//! live entries.
//!
//! Next, the member publishes its name and client URLs by proposing an entry. Clients are served
//! once the cluster has a version and that entry is applied, which ensures that no acknowledged
//! write is missing. Metrics and health pages on separate ports are served earlier.
//!
//! To stop, the server transfers its leadership and sends its clients away (`stop`). It then closes
//! the connections with the other members and commits the database.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use etch_config::{Config, Mode};
use etch_member::cluster::ClusterTasks;
use etch_member::lifecycle::{End, Finished, Lifecycle, Progress};
use etch_member::mailbox::Mailbox;
use etch_member::stage::Stage;
use etch_member::start::{Running, StartError, Startup, Stopped};
use etch_member::{Member, damage};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_raft_node::MemoryShares;
use etch_rpc::stop::Clients;
use etch_rpc::{Limits, Permits, Stats};
use tokio::sync::mpsc;

#[cfg(feature = "archive")]
use crate::archive::Archiver;
use crate::ports::accept::{self, Listener, NetThreadHandle, NetThreads};
use crate::ports::bind::{self, ServedPort};
use crate::ports::early;
use crate::ports::port::PortKind;
use crate::ports::router::HttpApis;
use crate::ports::thread::NetThread;
use crate::process::role::Role;
use crate::process::tls::TlsFiles;
use crate::shared::{Shared, stop_limits};
#[cfg(feature = "tracing")]
use crate::traces::export::{self, ExportThread};
use crate::{gauges, judgment, limits_thread, memory, resources, stop};

/// How long a removed member keeps its connections to the other members, as in etcd. The others may
/// still have to learn from it that the removal is committed.
const REMOVAL_GRACE: Duration = Duration::from_secs(1);

/// A lifecycle event for the program that owns the process, which may install signal handlers or
/// notify systemd.
pub enum Event<'a> {
    /// A graceful stop is possible from now on. This event precedes the line in which the log says
    /// that clients are served, since a supervisor may answer that line with a signal at once.
    Stoppable(&'a Arc<Lifecycle>),
    /// A graceful stop begins.
    Stopping,
}

/// The callback for [`Event`]s. It is boxed because a generic parameter would make each caller of
/// `start` compile the server's start again.
pub type OnEvent = Box<dyn FnMut(Event<'_>) + Send>;

/// The kind of cluster that a server belongs to.
#[derive(Clone, Copy)]
pub enum Deployment {
    /// A regular cluster, configured by flags.
    General,
    /// A temporary cluster that this process has just created. No running cluster can know its
    /// members' ids, and each member has one network thread: a program's tests may run many such
    /// clusters, within one limit of open files.
    Temporary,
}

/// The threads of a server. Dropping this halts and joins them.
pub struct Threads(pub Arc<Lifecycle>);

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.halt();
        self.0.threads.join_all();
    }
}

/// Inspects the data directory of a member that is about to start.
pub fn inspect<'a>(
    config: &'a Config,
    tls: &TlsFiles,
    log: &'a Logger,
) -> Result<Startup<'a>, StartError> {
    Startup::new(config, memory_shares(config), Arc::clone(&tls.dialer), log)
}

/// Runs the initial corruption check of a recovered member, and starts all of its threads. The
/// member then publishes itself in the background, which needs a quorum.
///
/// The member drops the listeners when it stops. A listener stays bound for the next member if the
/// caller keeps a clone.
pub fn serve(
    config: &Config,
    stopped: Stopped<'_>,
    listeners: Vec<Arc<Listener>>,
    role: Role,
    deployment: Deployment,
    on_event: OnEvent,
) -> Result<Threads, StartError> {
    role.add_metrics(&stopped.member.metrics);
    role.process().current().member = Some(Arc::clone(&stopped.member));
    match role {
        Role::Manual(_) => early::check_hashes(config, &stopped.member, &listeners)?,
        // `ports::waiting` answers the hash requests of other members.
        Role::AutoJoin(_) => early::check_hashes(config, &stopped.member, &[])?,
        Role::Replica(_) => {}
    }
    // Dropping `threads` joins the threads. Declare it first, so that on an error it is dropped
    // after every value that keeps a thread running.
    let threads = Threads(Arc::clone(&stopped.member.lifecycle));
    #[cfg(feature = "tracing")]
    let (tracer, trace_export) = export::start(&config.tracing, &stopped.member)?.unzip();
    #[cfg(not(feature = "tracing"))]
    let tracer = None;
    let shared = Arc::new(Shared::new(config, &stopped.member, role, tracer)?);
    let member = &shared.member;
    gauges::add_authorities(&member.metrics, &listeners, &member.peers.dialer);
    let client_threads = match deployment {
        Deployment::Temporary if config.threads == 0 => 1,
        _ => etch_os::threads::network(config.threads.into()),
    };
    // One mailbox per client thread, plus one for the peer thread.
    let mailboxes: Vec<Arc<Mailbox>> = (0..=client_threads).map(|_| Arc::default()).collect();
    let (running, tasks) = stopped.run(&mailboxes)?;
    limits_thread::start(&shared, config)?;
    resources::start(&shared, config)?;
    bind::log_open(config, member.identity.member, &member.log);
    let served = ServedPort::of(&listeners);
    let network = Vec::new();
    let mut supervisor = Supervisor {
        #[cfg(feature = "archive")]
        archiver: Archiver::start(config, &shared)?,
        #[cfg(feature = "tracing")]
        trace_export,
        shared,
        running,
        peers: Clients::new(stop_limits(config)),
        network,
    };
    let net_threads = supervisor.spawn_network(config, limits(config), mailboxes, tasks)?;
    let open_ports = supervisor.spawn_acceptors(listeners, net_threads)?;
    threads.0.spawn("supervisor", move || supervisor.run(&served, open_ports, on_event))?;
    Ok(threads)
}

/// Announces that the server is ready, and runs its graceful shutdown.
struct Supervisor {
    shared: Arc<Shared>,
    running: Running,
    #[cfg(feature = "archive")]
    archiver: Option<Archiver>,
    #[cfg(feature = "tracing")]
    trace_export: Option<ExportThread>,
    /// The connections on the peer ports. They close last, because a member that is still the leader
    /// must answer the lease renewals that the other members forward.
    peers: Arc<Clients>,
    network: Vec<Finished>,
}

impl Supervisor {
    /// Starts a thread for each mailbox. The last one serves the other members, and runs `tasks`.
    fn spawn_network(
        &mut self,
        config: &Config,
        limits: Limits,
        mailboxes: Vec<Arc<Mailbox>>,
        tasks: ClusterTasks,
    ) -> anyhow::Result<NetThreads> {
        let lifecycle = &self.shared.member.lifecycle;
        let apis = Arc::new(HttpApis::new(config, &self.shared, &limits));
        let stats: Vec<Arc<Stats>> = mailboxes.iter().map(|_| Arc::default()).collect();
        gauges::add_integrity(&self.shared.member, config.integrity.scrub_interval);
        gauges::add_sources(&self.shared, stats.clone());
        let renewals = Arc::default();
        let new_thread = |number: usize, clients: &Arc<Clients>| {
            let (sender, accepted) = mpsc::unbounded_channel();
            let connections = Arc::new(AtomicUsize::new(0));
            let thread = NetThread {
                number,
                serves_peers: number == mailboxes.len() - 1,
                shared: Arc::clone(&self.shared),
                apis: Arc::clone(&apis),
                renewals: Arc::clone(&renewals),
                mailbox: Arc::clone(&mailboxes[number]),
                accepted,
                stats: Arc::clone(&stats[number]),
                connections: Arc::clone(&connections),
                limits: limits.clone(),
                clients: Arc::clone(clients),
            };
            (thread, NetThreadHandle { sender, connections })
        };
        let mut clients = Vec::new();
        for number in 0..mailboxes.len() - 1 {
            let (thread, handle) = new_thread(number, &self.shared.clients);
            self.network.push(lifecycle.spawn(&format!("net-{number}"), || thread.run(async {}))?);
            clients.push(handle);
        }
        let (thread, peers) = new_thread(clients.len(), &self.peers);
        let shared = Arc::clone(&self.shared);
        let config = config.clone();
        let run_tasks = async move || {
            if !config.mode().is_member() {
                // A replica does not poll the members' health, and replaces damaged data by itself.
                return tokio::select! {
                    () = tasks.run() => {}
                    () = stop::monitor(&shared, &config) => {}
                };
            }
            tokio::select! {
                () = tasks.run() => {}
                () = damage::monitor(Arc::clone(&shared.member), config.clone()) => {}
                () = judgment::monitor(&shared, &config) => {}
                () = stop::monitor(&shared, &config) => {}
            }
        };
        self.network.push(lifecycle.spawn("peers", || thread.run(run_tasks()))?);
        Ok(NetThreads { clients, peers, watchdog: self.shared.watchdog.clone() })
    }

    /// Starts the accept threads. The peer and metrics ports open immediately. The client ports
    /// open when a message is sent on the returned channel.
    fn spawn_acceptors(
        &mut self,
        all: Vec<Arc<Listener>>,
        threads: NetThreads,
    ) -> anyhow::Result<Sender<()>> {
        let member = &self.shared.member;
        let threads = Arc::new(threads);
        let acceptor = |listeners: Vec<_>, clients: &Arc<Clients>| {
            accept::prepare(&listeners, Arc::clone(&threads), member, Arc::clone(clients))
        };
        let (early, clients): (Vec<_>, _) =
            all.into_iter().partition(|l| l.port.kind.opens_early());
        let (peers, pages) = early.into_iter().partition(|l| l.port.kind == PortKind::Peer);
        let peers = acceptor(peers, &self.peers)?;
        let pages = acceptor(pages, &self.shared.clients)?;
        let clients = acceptor(clients, &self.shared.clients)?;
        let (open_ports, opened) = channel();
        self.network.push(member.lifecycle.spawn("accept-peers", peers)?);
        self.network.push(member.lifecycle.spawn("accept-pages", pages)?);
        let lifecycle = Arc::clone(&member.lifecycle);
        self.network.push(member.lifecycle.spawn("accept", move || {
            if opened.recv().is_ok() {
                lifecycle.set_open();
                clients();
            }
        })?);
        Ok(open_ports)
    }

    /// Opens the client ports once the member has published its attributes through raft. Without a
    /// quorum, the ports open earlier for requests that need only local state. Returns `false` if
    /// the member stops before it is published.
    fn wait_until_published(&self, open_ports: Sender<()>) -> bool {
        let member = &self.shared.member;
        let mut is_open = false;
        // Until this timeout expires, clients wait, as with etcd: the other members may be starting
        // too.
        let timeout = Duration::from_millis(member.request_timeout_ms);
        loop {
            let progress = member.lifecycle.wait(timeout, |p| p.is_published || p.is_ending());
            let is_published = progress.is_published;
            let is_ending = progress.is_ending();
            drop(progress);
            if is_ending {
                return false;
            }
            if is_published {
                member.reach(Stage::Published);
                let _ = open_ports.send(());
                return true;
            }
            let cannot_publish = has_data_but_no_leader(member) || member.view.is_stalled();
            if cannot_publish && !is_open {
                is_open = true;
                log_warn!(
                    member.log,
                    "no quorum since the start; serving only the status and serializable reads"
                );
                let _ = open_ports.send(());
            }
        }
    }

    /// Waits until `ports::waiting` has stopped accepting. It would refuse a client that connects right after "ready".
    fn wait_for_ports(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(1);
        while self.shared.role.process().has_stand_in() {
            if self.shared.member.lifecycle.wait(POLL_INTERVAL, Progress::is_ending).is_ending() {
                return;
            }
        }
    }

    fn run(self, served: &[ServedPort], open_ports: Sender<()>, mut on_event: OnEvent) {
        let member = Arc::clone(&self.shared.member);
        let lifecycle = &member.lifecycle;
        let log = &member.log;
        let is_serving = self.wait_until_published(open_ports);
        if is_serving {
            on_event(Event::Stoppable(lifecycle));
            self.wait_for_ports();
            bind::log_serving(served, log);
            log_info!(log, "ready to serve client requests");
            lifecycle.set_ready();
        }
        let progress = lifecycle.wait(Duration::MAX, Progress::is_ending);
        let end = progress.end.filter(|_| !progress.is_halted);
        drop(progress);
        if is_serving {
            member.reach(Stage::Stopping);
        }
        let mut keep_peers_until = Instant::now();
        match end {
            Some(End::Removed) => {
                // Disconnect the clients of the removed member at once, since no further call could complete.
                member.reach(Stage::Removed);
                if is_serving {
                    keep_peers_until += REMOVAL_GRACE;
                }
                const REMOVED: &str = "the member has been permanently removed from the cluster";
                log_warn!(log, "server error", "error" => REMOVED);
                if member.mode == Mode::Manual {
                    log_warn!(log, "data-dir used by this member must be removed");
                }
                on_event(Event::Stopping);
            }
            Some(_) => on_event(Event::Stopping),
            None => {}
        }
        self.stop(end, keep_peers_until);
        if !lifecycle.progress().is_halted {
            log_info!(log, "closed etcd server");
        }
        lifecycle.halt();
    }

    /// Sends the clients away, then stops the member. After a halt each step returns at once.
    fn stop(self, end: Option<End>, keep_peers_until: Instant) {
        let Self { shared, running, peers, network, .. } = self;
        // Keep the raft transport running until all clients are gone, since their calls may need
        // other members.
        stop::end_clients(&shared, end);
        #[cfg(feature = "archive")]
        if let Some(archiver) =
            self.archiver.filter(|_| !shared.member.lifecycle.progress().is_halted)
        {
            archiver.finish();
        }
        let grace = keep_peers_until.saturating_duration_since(Instant::now());
        drop(shared.member.lifecycle.wait(grace, |progress| progress.is_halted));
        stop::end_peers(&shared, &peers);
        network.into_iter().for_each(Finished::wait);
        #[cfg(feature = "tracing")]
        let last_spans = self.trace_export.map(ExportThread::stop);
        running.stop();
        #[cfg(feature = "tracing")]
        last_spans.into_iter().for_each(Finished::wait);
        shared.usage.close();
    }
}

/// Whether a member has applied its own addition and all else that it knows to be committed, and has no
/// leader. A founder's log begins with its addition. A joining member may have only a part of the data before.
fn has_data_but_no_leader(member: &Member) -> bool {
    let is_added = member.members().get(member.identity.member).is_some();
    is_added && member.view.leader() == 0 && member.view.applied() >= member.view.committed()
}

/// The memory that the node may divide among its queues.
pub fn memory_shares(config: &Config) -> MemoryShares {
    let bytes = usize::try_from(memory::available(config.memory_limit)).ok();
    bytes.filter(|bytes| *bytes > 0).map_or(MemoryShares::UNLIMITED, MemoryShares)
}

/// The limits of a connection. A message may be somewhat larger than a request, so that a request that is too large
/// gets etcd's error and not gRPC's.
pub fn limits(config: &Config) -> Limits {
    // gRPC encodes message lengths in 32 bits.
    let largest = config.max_request_bytes.min(u32::MAX.into()) as usize;
    let usual = Limits::for_messages(largest + (512 << 10));
    let uploads = memory::share_of_uploads(config.memory_limit);
    // A stalled upload gives up its permits, and keeps its bytes. The threads refuse such bytes before those exceed
    // the memory, but one connection can still have all that flow control allows.
    let threads = etch_os::threads::network(config.threads.into());
    let partial_bytes = memory_shares(config).0 / (2 * threads);
    let one_connection =
        uploads + usual.initial_connection_window as usize + 2 * usual.max_recv_message;
    Limits {
        max_partial_bytes_all: partial_bytes.max(one_connection).min(usual.max_partial_bytes_all),
        max_concurrent_streams: config
            .max_concurrent_streams
            .min(Limits::default().max_concurrent_streams),
        keepalive_min_time: config.grpc_keepalive_min_time,
        keepalive_interval: Some(config.grpc_keepalive_interval).filter(|t| !t.is_zero()),
        keepalive_timeout: config.grpc_keepalive_timeout,
        admitted_in_process: Permits::new(uploads),
        ..usual
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_of_any_length_that_is_allowed_may_come_in() {
        for max_request_bytes in [1 << 10, 64 << 20, u64::MAX] {
            let config = Config { max_request_bytes, ..Config::default() };
            let limits = limits(&config);
            assert!(limits.max_partial_bytes > limits.max_recv_message, "{max_request_bytes}");
        }
    }
}
