//! Divides a recovered member among its threads, and stops them.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Once, mpsc};

use etch_cluster::Integrity;
use etch_disk::snap::{self, Snapshotter};
use etch_os::log_warn;
use etch_raft_node::comparison::Origin;
use etch_raft_node::driver::{Committer, Installer, LogWriter};
use etch_raft_node::{Node, Recovered, Recovery};
use etch_raft_transport::{Client, Transport};
use etch_state::members::Member as MemberRow;
use parking_lot::Mutex;

use super::{ListCheck, StartError, Startup, settings};
use crate::background::BackgroundPool;
use crate::clock::{Clock, unix_ms};
use crate::cluster::ClusterTasks;
use crate::comparison::Comparison;
use crate::inbox::{Caller, Command, Inbox};
use crate::lifecycle::{Finished, Lifecycle};
use crate::mailbox::Mailbox;
use crate::metrics::Metrics;
use crate::peers::{Link, Peers, Received, Receiver, SnapshotSender};
use crate::refusal::Cause;
use crate::stage::AtomicStage;
use crate::threads::node_driver::{NodeDriver, Outputs, apply_thread};
use crate::threads::shared_driver::SharedDriver;
use crate::threads::{Context, backend_thread, wal_thread};
use crate::{Member, damage, lease_times, scrubber};

/// A recovered member whose threads do not run yet.
pub struct Stopped<'a> {
    /// The shared handle of the member.
    pub member: Arc<Member>,
    /// The member and its learners, if the member must pass the [`ListCheck`].
    sole_voter_members: Option<Vec<MemberRow>>,
    /// Whether the cluster has removed members since its creation or restore.
    has_shrunk: bool,
    config: &'a etch_config::Config,
    node: Node<Caller>,
    log_writer: LogWriter,
    committer: Committer,
    received: Arc<Received>,
}

/// The threads of a member.
pub struct Running {
    member: Arc<Member>,
    threads: [Finished; 5],
}

impl<'a> Stopped<'a> {
    pub(super) fn new(startup: Startup<'a>, recovered: Recovered) -> Result<Self, StartError> {
        let Recovered { identity, mut wal, backend, member, sole_voter_members: kept, .. } =
            recovered;
        let config = startup.config;
        let log = startup.log;
        let us = identity.member;
        let clock = Clock::start();
        let has_seen_election = member.has_seen_election();
        let node =
            Node::new(settings::node(config, startup.recovery.memory, us), member, unix_ms());
        let state = node.state();
        state.auth().tokens().set_ttl(config.auth_token_ttl.saturating_mul(1000));
        let inbox = Arc::default();
        let received = Arc::default();
        let lifecycle = Lifecycle::new(&inbox, log);
        let metrics = Arc::new(Metrics::new(config));
        let snapshots = Snapshotter::new(Arc::clone(&startup.disk), &startup.recovery.snap_dir);
        let member_dir = startup.recovery.member_dir();
        let unreadable = |error| format!("cannot read {}: {error}", member_dir.display());
        let origin = Origin::open(Arc::clone(&startup.disk), member_dir).map_err(unreadable)?;
        let comparison =
            Comparison::new(state.digests(), Arc::clone(&origin), backend.is_damaged())
                .map_err(unreadable)?;
        let failed_snapshots = Arc::default();
        let link = Link {
            failed_snapshots: Arc::clone(&failed_snapshots),
            member: us,
            inbox: Arc::clone(&inbox),
            received: Arc::clone(&received),
            members: Arc::clone(state.shared_members()),
            receiver: receiver(&startup, &snapshots, &origin, &inbox, &metrics, &lifecycle),
            lifecycle: Arc::clone(&lifecycle),
            log: log.clone(),
            v2_warning: Once::new(),
        };
        let Startup { dialer, remotes, removed_peers, recovery, ignores_force, .. } = startup;
        let transport =
            Transport::new(settings::transport(config, identity), Arc::new(link), dialer.clone());
        // The table has the members that a recovery has removed until the log is applied. A recovered copy must not
        // connect to those members.
        let mut rows: Vec<MemberRow> = state.members().iter().cloned().collect();
        let is_kept = |row: &MemberRow| kept.as_ref().is_none_or(|kept| kept.contains(&row.id));
        let has_removed = state.members().removed().next().is_some() || !rows.iter().all(is_kept);
        let has_shrunk = has_seen_election && has_removed;
        rows.retain(|row| {
            is_kept(row) || !row.peer_urls.iter().any(|url| removed_peers.contains(url))
        });
        for row in rows.iter().filter(|row| row.id != us && config.mode().is_member()) {
            transport.set_peer(row.id, row.peer_urls.clone());
        }
        let needs_check = kept.is_some() && (!has_shrunk || !removed_peers.is_empty());
        let sole_voter_members = needs_check.then_some(rows);
        for row in remotes.into_iter().filter(|row| row.id != us) {
            transport.add_remote(row.id, row.peer_urls.clone());
            // As in etcd, a joining member opens its streams at once. It then gets the log even if
            // the leader cannot connect to its peer URL.
            transport.set_peer(row.id, row.peer_urls);
        }
        let member = Arc::new(Member {
            identity,
            mode: config.mode(),
            view: node.view(),
            leader_changed: Arc::default(),
            inbox,
            store: Arc::clone(state.store()),
            lessor: Arc::clone(state.lessor()),
            comparison,
            hub: Arc::clone(state.hub()),
            members: Arc::clone(state.shared_members()),
            alarms: Arc::clone(state.shared_alarms()),
            integrity: Mutex::new(Integrity {
                is_on: config.integrity.is_on(),
                ..Integrity::default()
            }),
            was_damaged: backend.is_damaged().into(),
            auth: Arc::clone(state.auth()),
            quota: Arc::clone(state.quota()),
            backend,
            refusal: Arc::default(),
            stage: AtomicStage::default(),
            disk_work: Arc::default(),
            snap_dir: recovery.snap_dir,
            peers: Peers {
                transport,
                client: Client::new(dialer.clone()),
                links: Arc::default(),
                dialer,
                failed_snapshots,
            },
            election_ms: config.election_timeout,
            avoids_leadership: config.avoid_leadership,
            ignores_force,
            request_timeout_ms: config.request_timeout_ms(),
            clock,
            log: log.clone(),
            metrics,
            lifecycle,
        });
        damage::publish(&member);
        let was_outvoted = config.integrity.is_on() && member.is_outvoted();
        member.refusal.set(Cause::Difference, was_outvoted);
        let max_wals = usize::try_from(config.max_wals).unwrap_or(usize::MAX);
        // Surplus segments may have filled the disk, so delete them before the first write.
        if let Err(error) = wal.purge(max_wals) {
            log_warn!(log, "failed to delete old WAL files", "error" => error.to_string());
        }
        let log_writer = LogWriter::new(wal, snapshots.clone(), max_wals);
        let backend = Arc::clone(&member.backend);
        let committer = Committer { member: us, backend, snapshots, max_snapshots: snap::KEEP };
        Ok(Self {
            member,
            sole_voter_members,
            has_shrunk,
            config,
            node,
            log_writer,
            committer,
            received,
        })
    }

    /// Returns the check of a sole voter whose flags list other members, or `None` if the member needs no such check.
    pub fn list_check(&self) -> Option<ListCheck<'_>> {
        let rows = self.sole_voter_members.as_deref()?;
        ListCheck::new(self.config, &self.member, rows, self.has_shrunk)
    }

    /// Starts the threads. The outcomes of each network thread's calls go to its mailbox. The caller must run the
    /// returned tasks, and halt the member if this fails.
    pub fn run(self, mailboxes: &[Arc<Mailbox>]) -> anyhow::Result<(Running, ClusterTasks)> {
        let Self { member, config, node, log_writer, committer, received, .. } = self;
        let compaction = config.auto_compaction()?;
        let (driver, threads) =
            spawn_threads(&member, config, node, log_writer, committer, mailboxes)?;
        let config = config.clone();
        let own = Arc::clone(&member);
        let disk = settings::disk(&config);
        let tasks = ClusterTasks { config, disk, compaction, member: own, driver, received };
        Ok((Running { member, threads }, tasks))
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
        let index = member.view.applied();
        let now_ms = member.clock.now_ms();
        if let Err(error) = lease_times::save(&member.snap_dir, index, &member.lessor, now_ms) {
            log_warn!(member.log, "leases will get their whole time again", "error" => error.to_string());
        }
    }
}

fn spawn_threads(
    member: &Arc<Member>,
    config: &etch_config::Config,
    node: Node<Caller>,
    log_writer: LogWriter,
    committer: Committer,
    mailboxes: &[Arc<Mailbox>],
) -> anyhow::Result<(Arc<SharedDriver>, [Finished; 5])> {
    let Member { lifecycle, metrics, peers: Peers { transport, .. }, .. } = &**member;
    let context = || Context {
        identity: member.identity,
        inbox: Arc::clone(&member.inbox),
        lifecycle: Arc::clone(lifecycle),
        metrics: Arc::clone(metrics),
        disk_work: Arc::clone(&member.disk_work),
        clock: member.clock,
        log: member.log.clone(),
    };
    let sender = SnapshotSender {
        transport: Arc::clone(transport),
        metrics: Arc::clone(metrics),
        dir: member.snap_dir.clone(),
        refusal: Arc::clone(&member.refusal),
        threads: lifecycle.threads.clone(),
    };
    let (apply, jobs) = mpsc::channel();
    let (wal, writes) = mpsc::channel();
    let (backend, commits) = mpsc::channel();
    let mailboxes = mailboxes.to_vec();
    let transport = Arc::clone(transport);
    let leader_changed = Arc::clone(&member.leader_changed);
    let links = Arc::clone(&member.peers.links);
    let to = Outputs { mailboxes, apply, wal, backend, transport, links, leader_changed };
    let driver = NodeDriver::new(node, to, context(), config.warning_apply_duration);
    let driver = SharedDriver::new(driver, &member.inbox, member.clock);
    let inbox = Arc::clone(&member.inbox);
    let of_wal = context();
    let of_backend = context();
    let threads = [
        lifecycle.spawn("node", Arc::clone(&driver).node_thread())?,
        lifecycle.spawn("apply", move || apply_thread(&jobs, &inbox))?,
        lifecycle.spawn("wal", move || wal_thread::run(log_writer, &writes, &of_wal))?,
        lifecycle.spawn("backend", move || {
            backend_thread::run(committer, &commits, sender, &of_backend)
        })?,
        scrubber::spawn(member, config.integrity.scrub_interval)?,
    ];
    Ok((driver, threads))
}

/// The receiver of the leader's snapshots.
fn receiver(
    startup: &Startup<'_>,
    snapshots: &Snapshotter,
    origin: &Arc<Origin>,
    inbox: &Arc<Inbox>,
    metrics: &Arc<Metrics>,
    lifecycle: &Lifecycle,
) -> Receiver {
    let Recovery { snap_dir, backend, state, .. } = &startup.recovery;
    let installer =
        Installer::new(snapshots.clone(), backend.clone(), state.clone(), Arc::clone(origin));
    Receiver {
        disk: settings::download_disk(startup.config),
        snap_dir: snap_dir.clone(),
        downloads: AtomicU64::new(0),
        threads: lifecycle.threads.clone(),
        pool: BackgroundPool::new("snapshot-peer", &lifecycle.threads),
        installer: Arc::new(Mutex::new(installer)),
        inbox: Arc::clone(inbox),
        metrics: Arc::clone(metrics),
    }
}
