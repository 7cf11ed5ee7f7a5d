//! Divides a recovered member into the parts that its threads own. Not here: the order in which a server starts and
//! stops (`run`).

use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use etch_api::wire::HeaderTemplate;
use etch_config::Config;
use etch_disk::backend::Bolt;
use etch_disk::snap::Snapshotter;
use etch_disk::wal;
use etch_host::log_error;
use etch_host::logging::Logger;
use etch_node::{Commit, Identity, LogWrite, Node, Recovered};
use etch_peer::Transport;
use etch_state::version::ETCD;
use tokio::sync::mpsc as channel;

use super::{Others, first_lease_id, limits, node_config, request_limits};
use crate::account::Accounts;
use crate::auth::Guard;
use crate::background::BackgroundPool;
use crate::console::Console;
use crate::driver::apply_thread;
use crate::driver::backend_thread::BackendThread;
use crate::driver::clock::{Clock, unix_ms};
use crate::driver::inbox::{Caller, Inbox};
use crate::driver::mailbox::Mailbox;
use crate::driver::node_driver::{Kept, NodeDriver, SharedDriver};
use crate::driver::node_thread::NodeThread;
use crate::driver::wal_thread::{LogWriter, WalThread};
use crate::gateway;
use crate::http::{Settings, Site};
use crate::member::{Member, PagesSource};
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::peers::{Link, Peers, SnapshotSender};
use crate::services::health::Health;
use crate::services::snapshot::Snapshots;

/// What recovery has left, split up among the threads.
pub(super) struct Parts {
    pub node: Node<Caller>,
    wal: wal::Wal,
    backend: Arc<Bolt>,
    pub identity: etch_node::Identity,
}

/// What most threads share.
pub(super) struct Shared<'a> {
    pub inbox: &'a Arc<Inbox>,
    pub clock: Clock,
    pub log: &'a Logger,
    pub metrics: &'a Arc<Metrics>,
}

/// What the threads behind the requests share.
pub(super) struct Core<'a> {
    pub inbox: &'a Arc<Inbox>,
    pub mailboxes: &'a [Arc<Mailbox>],
    pub clock: Clock,
    pub slow_apply: Duration,
    pub snapshots: Snapshotter,
    pub transport: &'a Arc<Transport>,
    pub removed: channel::UnboundedSender<()>,
    pub max_wals: usize,
    pub metrics: &'a Arc<Metrics>,
    pub log: &'a Logger,
    pub watched: &'a Watched,
}

impl Parts {
    pub fn take(config: &Config, recovered: Recovered) -> Self {
        let Recovered { identity, wal, backend, member, .. } = recovered;
        let node = Node::new(node_config(config, identity.member), member, unix_ms());
        Self { node, wal, backend, identity }
    }

    /// The connections to the other members, as far as they are known.
    pub fn transport(&self, config: &Config, link: Link, others: &Others) -> Arc<Transport> {
        let Identity { member, cluster } = self.identity;
        let urls = etch_config::urls::strings(&config.initial_advertise_peer_urls);
        let settings = etch_peer::Settings {
            version: ETCD.to_string(),
            election_timeout: Duration::from_millis(config.election_timeout),
            read_timeout: config.raft_read_timeout,
            write_timeout: config.raft_write_timeout,
            ..etch_peer::Settings::new(member, cluster, urls)
        };
        let transport = Transport::new(settings, Arc::new(link), others.dialer.clone());
        for row in self.node.state().members().iter().filter(|row| row.id != member) {
            transport.set_peer(row.id, row.peer_urls.clone());
        }
        for row in others.remotes.iter().filter(|row| row.id != member) {
            transport.add_remote(row.id, row.peer_urls.clone());
        }
        transport
    }

    pub fn member(
        &self,
        config: &Config,
        snap_dir: &Path,
        shared: &Shared<'_>,
        peers: Peers,
    ) -> Result<Member, String> {
        let Shared { inbox, clock, log, metrics } = *shared;
        let guard = Guard::new(config, log)?;
        let state = self.node.state();
        state.auth().tokens().set_ttl(config.auth_token_ttl.saturating_mul(1000));
        let asked = PagesSource::new(self.identity, self.node.view(), inbox, state);
        let gateway = config.enable_grpc_gateway.then(|| gateway::common(&limits(config)));
        let console = Console::new(config, || {
            gateway.clone().unwrap_or_else(|| gateway::common(&limits(config)))
        });
        Ok(Member {
            site: Site::new(asked, Arc::clone(metrics), log.clone(), Settings::new(config)),
            gateway,
            console,
            identity: self.identity,
            header: HeaderTemplate::new(self.identity.cluster, self.identity.member),
            view: self.node.view(),
            inbox: Arc::clone(inbox),
            store: Arc::clone(state.store()),
            lessor: Arc::clone(state.lessor()),
            hub: Arc::clone(state.hub()),
            members: Arc::clone(state.shared_members()),
            alarms: Arc::clone(state.shared_alarms()),
            auth: Arc::clone(state.auth()),
            guard,
            quota: Arc::clone(state.quota()),
            backend: Arc::clone(&self.backend),
            snap_dir: snap_dir.into(),
            defragmenting: BackgroundPool::new("defragment"),
            surveys: BackgroundPool::new("survey"),
            health: Health::new(config.feature_gates.enabled("StopGRPCServiceOnDefrag"), log),
            peers,
            snapshots: Snapshots::default(),
            limits: request_limits(config),
            memory: Memory::new(config.memory_limit),
            accounts: Accounts::new(config, metrics, log)?,
            clock,
            log: log.clone(),
            metrics: Arc::clone(metrics),
            clients: AtomicUsize::new(0),
            lease_ids: AtomicU64::new(first_lease_id(self.identity.member)),
        })
    }

    pub fn spawn(self, core: Core<'_>) -> Result<(Arc<SharedDriver>, Vec<JoinHandle<()>>), String> {
        let (log_writes, writes) = mpsc::channel::<LogWrite>();
        let (commit_sender, commits) = mpsc::channel::<Commit>();
        let (job_sender, jobs) = mpsc::channel();
        let writer = LogWriter {
            wal: self.wal,
            snapshots: core.snapshots.clone(),
            max_wals: core.max_wals,
            metrics: Arc::clone(core.metrics),
            log: core.log.clone(),
        };
        let driver = NodeDriver {
            node: self.node,
            mailboxes: core.mailboxes.to_vec(),
            apply: job_sender,
            wal: log_writes,
            backend: commit_sender,
            transport: Arc::clone(core.transport),
            removed: core.removed,
            metrics: Arc::clone(core.metrics),
            clock: core.clock,
            log: core.log.clone(),
            slow_apply: core.slow_apply,
            kept: Kept::default(),
        };
        let driver = Arc::new(SharedDriver::new(driver, Arc::clone(core.inbox)));
        let inbox = Arc::clone(core.inbox);
        let node = NodeThread { driver: Arc::clone(&driver), inbox, clock: core.clock };
        let wal = WalThread { writer, writes, driver: Arc::clone(&driver) };
        let applying = Arc::clone(&driver);
        let backend = BackendThread {
            backend: self.backend,
            sender: SnapshotSender {
                member: self.identity.member,
                transport: Arc::clone(core.transport),
                metrics: Arc::clone(core.metrics),
                dir: core.snapshots.dir().into(),
            },
            snapshots: core.snapshots,
            commits,
            inbox: Arc::clone(core.inbox),
            metrics: Arc::clone(core.metrics),
            log: core.log.clone(),
        };
        let watched = core.watched;
        let threads = vec![
            watched.spawn("node", move || node.run())?,
            watched.spawn("apply", move || apply_thread::run(jobs, &applying))?,
            watched.spawn("wal", move || wal.run())?,
            watched.spawn("backend", move || backend.run())?,
        ];
        Ok((driver, threads))
    }
}

/// Starts threads whose end the server notices: a panic is a broken invariant, and ends the process.
pub(super) struct Watched {
    pub died: channel::UnboundedSender<String>,
    pub log: Logger,
}

impl Watched {
    pub fn spawn(
        &self,
        name: &str,
        body: impl FnOnce() + Send + 'static,
    ) -> Result<JoinHandle<()>, String> {
        let died = self.died.clone();
        let log = self.log.clone();
        let named = name.to_owned();
        thread::Builder::new()
            .name(name.to_owned())
            // What a client nests deeply is checked, applied and dropped on these threads.
            .stack_size(etch_state::txn::STACK)
            .spawn(move || {
                let run = std::panic::AssertUnwindSafe(body);
                if let Err(panic) = std::panic::catch_unwind(run) {
                    let why = panic
                        .downcast_ref::<String>()
                        .map(String::as_str)
                        .or_else(|| panic.downcast_ref::<&str>().copied())
                        .unwrap_or("unknown");
                    log_error!(log, "a thread panicked", "thread" => named, "panic" => why);
                    std::process::abort();
                }
                // The server may have stopped listening: then it knows.
                let _ = died.send(format!("the thread {named} has ended"));
            })
            .map_err(|e| format!("cannot start a thread: {e}"))
    }
}
