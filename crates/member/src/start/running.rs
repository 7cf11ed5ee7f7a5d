//! Divides a recovered member among its threads, and stops them. Not here: what the threads do (`threads`).

use std::sync::{Arc, mpsc};
use std::time::Duration;

use etch_disk::snap::Snapshotter;
use etch_disk::wal::Wal;
use etch_host::log_warn;
use etch_node::{Node, Recovered};
use etch_peer::{Client, Transport};

use super::{Startup, settings};
use crate::background::BackgroundPool;
use crate::clock::{Clock, unix_ms};
use crate::cluster::{ClusterTasks, corruption};
use crate::inbox::{Caller, Command, Inbox};
use crate::lifecycle::{Finished, Lifecycle};
use crate::mailbox::Mailbox;
use crate::metrics::Metrics;
use crate::peers::{Link, Peers, Received, Receiver, SnapshotSender, Taker};
use crate::threads::apply_thread;
use crate::threads::backend_thread::BackendThread;
use crate::threads::node_driver::{Kept, NodeDriver, SharedDriver};
use crate::threads::node_thread::NodeThread;
use crate::threads::wal_thread::{LogWriter, WalThread};
use crate::{Member, lease_times};

/// A recovered member whose threads do not run yet.
pub struct Stopped<'a> {
    /// Its handle.
    pub member: Arc<Member>,
    config: &'a etch_config::Config,
    node: Node<Caller>,
    wal: Wal,
    snapshots: Snapshotter,
    received: Arc<Received>,
}

/// The threads of a member.
pub struct Running {
    /// For threads that run the node's turns inline.
    pub driver: Arc<SharedDriver>,
    member: Arc<Member>,
    threads: [Finished; 4],
}

impl<'a> Stopped<'a> {
    pub(super) fn new(startup: Startup<'a>, recovered: Recovered) -> Self {
        let Recovered { identity, wal, backend, member, .. } = recovered;
        let (config, log, us) = (startup.config, startup.log, identity.member);
        let clock = Clock::start();
        let node =
            Node::new(settings::node(config, startup.recovery.memory, us), member, unix_ms());
        let state = node.state();
        state.auth().tokens().set_ttl(config.auth_token_ttl.saturating_mul(1000));
        let (inbox, received) = (Arc::default(), Arc::default());
        let lifecycle = Lifecycle::new(&inbox, log);
        let metrics = Arc::new(Metrics::new(config));
        let snapshots = Snapshotter::new(Arc::clone(&startup.disk), &startup.recovery.snap_dir);
        let link = Link {
            member: us,
            inbox: Arc::clone(&inbox),
            received: Arc::clone(&received),
            members: Arc::clone(state.shared_members()),
            receiver: receiver(&startup, &snapshots, &inbox, &metrics, &lifecycle),
            lifecycle: Arc::clone(&lifecycle),
            log: log.clone(),
        };
        let Startup { dialer, remotes, recovery, .. } = startup;
        let transport =
            Transport::new(settings::transport(config, identity), Arc::new(link), dialer.clone());
        for row in state.members().iter().filter(|row| row.id != us) {
            transport.set_peer(row.id, row.peer_urls.clone());
        }
        for row in remotes.into_iter().filter(|row| row.id != us) {
            transport.add_remote(row.id, row.peer_urls);
        }
        let member = Arc::new(Member {
            identity,
            view: node.view(),
            inbox,
            store: Arc::clone(state.store()),
            lessor: Arc::clone(state.lessor()),
            hub: Arc::clone(state.hub()),
            members: Arc::clone(state.shared_members()),
            alarms: Arc::clone(state.shared_alarms()),
            auth: Arc::clone(state.auth()),
            quota: Arc::clone(state.quota()),
            backend,
            snap_dir: recovery.snap_dir,
            peers: Peers { transport, client: Client::new(dialer.clone()), dialer },
            election_ms: config.election_timeout,
            request_timeout_ms: config.request_timeout_ms(),
            clock,
            log: log.clone(),
            metrics,
            lifecycle,
        });
        Self { member, config, node, wal, snapshots, received }
    }

    /// Starts the threads. The outcomes of each network thread's calls go to its mailbox. The caller must run the
    /// returned tasks, and halt the member if this fails.
    pub fn run(self, mailboxes: &[Arc<Mailbox>]) -> Result<(Running, ClusterTasks), String> {
        let Self { member, config, node, wal, snapshots, received } = self;
        let compaction = config.auto_compaction()?;
        if member.members().len() > 1 && config.feature_gates.enabled("InitialCorruptCheck") {
            corruption::check_at_start(&member, Duration::from_millis(member.request_timeout_ms))?;
        }
        let Member { lifecycle, inbox, metrics, log, clock, .. } = &*member;
        let (log_writes, writes) = mpsc::channel();
        let (commit_sender, commits) = mpsc::channel();
        let (job_sender, jobs) = mpsc::channel();
        let driver = NodeDriver {
            node,
            mailboxes: mailboxes.to_vec(),
            apply: job_sender,
            wal: log_writes,
            backend: commit_sender,
            transport: Arc::clone(&member.peers.transport),
            lifecycle: Arc::clone(lifecycle),
            metrics: Arc::clone(metrics),
            clock: *clock,
            log: log.clone(),
            slow_apply: config.warning_apply_duration,
            kept: Kept::default(),
        };
        let driver = Arc::new(SharedDriver::new(driver, Arc::clone(inbox)));
        let shared = || Arc::clone(&driver);
        let node = NodeThread { driver: shared(), inbox: Arc::clone(inbox), clock: *clock };
        let writer = LogWriter {
            wal,
            snapshots: snapshots.clone(),
            max_wals: usize::try_from(config.max_wals).unwrap_or(usize::MAX),
            metrics: Arc::clone(metrics),
            log: log.clone(),
        };
        let wal = WalThread { writer, writes, driver: shared(), lifecycle: Arc::clone(lifecycle) };
        let backend = backend_thread(&member, snapshots, commits);
        let applying = shared();
        let threads = [
            lifecycle.spawn("node", move || node.run())?,
            lifecycle.spawn("apply", move || apply_thread::run(jobs, &applying))?,
            lifecycle.spawn("wal", move || wal.run())?,
            lifecycle.spawn("backend", move || backend.run())?,
        ];
        let (config, own) = (config.clone(), Arc::clone(&member));
        let tasks = ClusterTasks { config, compaction, member: own, driver: shared(), received };
        Ok((Running { driver, member, threads }, tasks))
    }
}

impl Running {
    /// Commits everything that is applied, and waits for the threads.
    pub fn stop(self) {
        let member = &self.member;
        member.inbox.push(Command::Stop);
        self.threads.into_iter().for_each(Finished::wait);
        // In a cluster the other members go on counting the time of the leases.
        if member.inbox.is_closed() || !member.lessor.is_primary() || member.members().len() > 1 {
            return;
        }
        let (index, now_ms) = (member.view.applied(), member.clock.now_ms());
        if let Err(error) = lease_times::save(&member.snap_dir, index, &member.lessor, now_ms) {
            log_warn!(member.log, "leases will get their whole time again", "error" => error.to_string());
        }
    }
}

fn backend_thread(
    member: &Member,
    snapshots: Snapshotter,
    commits: mpsc::Receiver<etch_node::Commit>,
) -> BackendThread {
    BackendThread {
        backend: Arc::clone(&member.backend),
        sender: SnapshotSender {
            member: member.identity.member,
            transport: Arc::clone(&member.peers.transport),
            metrics: Arc::clone(&member.metrics),
            dir: member.snap_dir.clone(),
            threads: member.lifecycle.threads.clone(),
        },
        snapshots,
        commits,
        inbox: Arc::clone(&member.inbox),
        lifecycle: Arc::clone(&member.lifecycle),
        metrics: Arc::clone(&member.metrics),
        log: member.log.clone(),
    }
}

/// The receiver of the leader's snapshots.
fn receiver(
    startup: &Startup<'_>,
    snapshots: &Snapshotter,
    inbox: &Arc<Inbox>,
    metrics: &Arc<Metrics>,
    lifecycle: &Lifecycle,
) -> Receiver {
    Receiver {
        snap_dir: startup.recovery.snap_dir.clone(),
        pool: BackgroundPool::new("snapshot-peer", &lifecycle.threads),
        threads: lifecycle.threads.clone(),
        taker: Arc::new(Taker {
            disk: Arc::clone(&startup.disk),
            snapshots: snapshots.clone(),
            backend: startup.recovery.backend.clone(),
            state: startup.recovery.state.clone(),
            inbox: Arc::clone(inbox),
            metrics: Arc::clone(metrics),
            taken: Default::default(),
        }),
    }
}
