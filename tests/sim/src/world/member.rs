//! A simulated member: its disk, and the start, stop and crash of its process.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::bail;
use bytes::Bytes;
use etch_api::Error;
use etch_api::internal::RequestKind;
use etch_api::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etch_api::wire::HeaderTemplate;
use etch_disk::fs::Disk;
use etch_disk::fs::mem::{Crash, Fault, MemDisk};
use etch_disk::snap::{self, Snapshotter};
use etch_disk::wal;
use etch_raft_node::comparison::{Judge, Origin};
use etch_raft_node::driver::{CommitStep, Committer, Idle, Installer, LogStep, LogWriter};
use etch_raft_node::{CallState, Config, Job, Node, RecoverError, Recovered, Recovery, View};
use etch_state::Reply;
use etch_state::auth::CachedView;
use etch_state::members::{Member as Row, cluster_id};
use etch_state::watch::{Doorbell, Wake};
use prost::Message as _;

use super::auto_join::{OBSERVER, TaskId};
use super::cancel::{QueuedPuts, SharedCallState};
use super::corruption::Checks;
use super::etcd::Etcd;
use super::flip::Flip;
use super::link::Link;
use super::net_thread::NetThread;
use super::network::Endpoint;
use super::record::Handed;
use super::snapshots::{Receiving, Sending};
use super::{Event, World};
use crate::params::MS;
use crate::rng::Rng;

/// The recipient of a reply from the node.
#[derive(Debug)]
pub enum Caller {
    /// An operation of a client's.
    Operation(usize),
    /// A client's write, and whether its RPC has ended.
    Write(usize, SharedCallState),
    /// A client's linearizable read.
    Read(usize),
    /// A client's lease request, which waits for confirmation that this member is the leader.
    Leads(usize),
    /// The member itself, which publishes its name and client URLs before it serves.
    Publish,
    /// The linearizable read of the member's periodic corruption check.
    Check,
    /// The simulated operator, who clears alarms and changes the membership.
    Keeper,
    /// The simulated operator, who promotes this learner if it has caught up.
    Promote(usize),
    /// The linearizable read that a source makes before it accepts the replica on this link.
    Admit(usize),
    /// A replica's periodic read.
    Lag,
    /// The proposal that must succeed through each replica after the last fault.
    ReplicaProbe,
    /// An async task of the `--auto-join` simulation, with the cell in which the task expects the reply.
    Task(TaskId, Rc<RefCell<Option<Result<Reply, Error>>>>),
    /// A caller of a member that imitates etcd, which never proposes a lost request again.
    Once(Box<Caller>),
}

impl Caller {
    pub fn is_read(&self) -> bool {
        matches!(self, Caller::Read(_) | Caller::Leads(_))
    }
}

impl etch_raft_node::Caller for Caller {
    fn state(&self) -> CallState {
        match self {
            Caller::Write(_, state) => state.get(),
            Caller::Task(_, reply) if Rc::strong_count(reply) == 1 => CallState::Ended,
            Caller::Once(caller) => caller.state(),
            _ => CallState::Waiting,
        }
    }

    fn is_repeatable(&self) -> bool {
        !matches!(self, Caller::Once(_))
    }
}

/// An input of the node.
pub type Command = etch_raft_node::driver::Command<Caller>;

/// The fault that an injected storage error represents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doom {
    /// The power has failed.
    Power(u64),
    /// The process was killed within the call.
    Kill,
    /// A single call fails with an I/O error.
    Error,
}

/// The membership state of a simulated server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The member is about to be added, and does not run yet.
    Coming,
    /// The member belongs to the cluster.
    Member,
    /// The member was removed.
    Gone,
    /// It is a read replica, of which the cluster does not know.
    Replica,
}

/// A member.
pub struct Member {
    pub row: Row,
    pub role: Role,
    /// Whether this is one of the cluster's initial members.
    pub founded: bool,
    pub disk: MemDisk,
    /// The incarnation of the cluster that the data on the disk belongs to.
    pub era: usize,
    /// Increases whenever the process ends or restarts, so that events of an earlier process are
    /// ignored.
    pub epoch: u64,
    pub process: Option<Process>,
    pub paused_until: u64,
    /// By how much the member's clock is ahead of the world's.
    pub clock_ahead_ms: u64,
    /// How much too fast the member's clock runs, per mille.
    pub clock_drift: i64,
    pub doom: Option<Doom>,
    /// The disk is full at present.
    pub is_full: bool,
    pub disk_slow_until: u64,
    /// Calls to the disk return at this time.
    pub disk_hangs_until: u64,
    /// Applying entries stalls on this member until this time.
    pub apply_stalls_until: u64,
    pub link_slow_until: u64,
    /// Its next start is with `--force-new-cluster`.
    pub is_forced: bool,
    /// A bit that was flipped while the member was down.
    pub flipped: Option<Flip>,
    pub handed: Handed,
    /// The applied index at its last graceful stop.
    pub stopped_at: u64,
}

/// A process, with what its threads own.
pub struct Process {
    pub id: u64,
    pub cluster: u64,
    pub node: Node<Caller>,
    /// Set if this process imitates etcd's raft messages.
    pub etcd: Option<Etcd>,
    pub view: Arc<View>,
    pub inbox: Vec<Command>,
    /// When the node's thread runs next.
    pub turn_at: Option<u64>,
    pub idle: Idle,
    /// The reachable members, each with the time since when.
    pub connected: BTreeMap<u64, u64>,
    /// When the peer connections are polled next.
    pub connected_due: u64,
    /// Whether the election timer still has to be fast-forwarded once other members are reachable, as etcd does after a
    /// start.
    pub may_fast_forward: bool,
    pub began: u64,
    pub serving: bool,
    /// Whether the member rejects client requests because its database is damaged.
    pub refuses_clients: bool,
    /// Whether a graceful shutdown is in progress.
    pub is_stopping: bool,
    pub applied: u64,
    pub log_writer: LogWriter,
    /// The step that the WAL thread is in.
    pub log_step: Option<LogStep>,
    pub committer: Committer,
    pub commit_steps: VecDeque<CommitStep>,
    /// The job that runs on the apply thread.
    pub job: Option<Job>,
    /// The unapplied entries when a snapshot came. Raft drops them, while a job may still apply some.
    pub before_snapshot: Handed,
    pub queued_puts: QueuedPuts,
    pub installer: Installer,
    /// Databases on their way to other members.
    pub sending: Vec<Sending>,
    /// The snapshot that is being received from another member.
    pub receiving: Option<Receiving>,
    pub header: HeaderTemplate,
    pub doorbell: Arc<Doorbell>,
    pub rung: Arc<Rung>,
    pub net_thread: NetThread,
    pub renewals: Arc<Renewals>,
    /// Permissions as the thread that serves requests has seen them last.
    pub permissions: RefCell<CachedView>,
    pub lease_ids: AtomicU64,
    pub checks: Checks,
    pub judge: Judge,
    pub origin: Arc<Origin>,
    /// The outgoing links, by member index.
    pub links: BTreeMap<usize, Link>,
    /// The clients' reads and questions about leases that wait for the node.
    pub open_reads: usize,
}

/// The wake-up flag of the thread that serves watch streams.
#[derive(Default)]
pub struct Rung(AtomicBool);

impl Wake for Rung {
    fn wake(&self) {
        self.0.store(true, Ordering::Release);
    }
}

impl Rung {
    pub fn take(&self) -> bool {
        self.0.swap(false, Ordering::AcqRel)
    }
}

/// Renewals of leases that wait until the lease is revoked, and may be tried again.
#[derive(Default)]
pub struct Renewals(Mutex<Vec<usize>>);

impl Renewals {
    pub fn take(&self) -> Vec<usize> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub fn waiter(self: &Arc<Self>, operation: usize) -> Arc<dyn Wake> {
        Arc::new(Waiter(Arc::clone(self), operation))
    }
}

struct Waiter(Arc<Renewals>, usize);

impl Wake for Waiter {
    fn wake(&self) {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).push(self.1);
    }
}

/// The text in a startup error that indicates an injected I/O error.
const CALL_FAILED: &str = "other error";
/// The text in a startup error that indicates a full disk.
const NO_ROOM: &str = "no storage space";

pub const WAL_DIR: &str = "/data/member/wal";
pub const SNAP_DIR: &str = "/data/member/snap";

impl World {
    pub(super) fn add_members(&mut self) {
        for number in 0..self.params.members {
            let url = format!("http://10.0.0.{number}:2380");
            let row = Row::new(&format!("m{number}"), &[url], "world", None);
            self.push_member(row, Role::Member);
            let delay = if self.params.has_similar_ids { 0 } else { self.rng.below(20 * MS) };
            self.after(delay, Event::Start { member: number, epoch: 1 });
        }
    }

    /// Adds a member with an empty disk, without starting it. Returns the member's index.
    pub(super) fn push_member(&mut self, mut row: Row, role: Role) -> usize {
        if self.params.has_similar_ids {
            row.id |= 0xffff;
        }
        // Some clocks drift by 1%, which is at least as much as a bad real clock.
        let mut rng = Rng::new(self.options.seed, 5000 + self.members.len() as u64);
        let clock_drift = rng.pick(&[0, 0, 0, 10, -10]);
        self.members.push(Member {
            row,
            role,
            founded: role == Role::Member,
            disk: MemDisk::new(),
            epoch: 1,
            era: 0,
            process: None,
            paused_until: 0,
            clock_ahead_ms: 0,
            clock_drift,
            doom: None,
            is_full: false,
            disk_slow_until: 0,
            disk_hangs_until: 0,
            apply_stalls_until: 0,
            link_slow_until: 0,
            is_forced: false,
            flipped: None,
            handed: Handed::default(),
            stopped_at: 0,
        });
        self.members.len() - 1
    }

    pub(super) fn running(&self, member: usize) -> Option<&Process> {
        self.members[member].process.as_ref()
    }

    /// Returns the paths and storage settings for opening a data directory, which are the same for all members.
    pub(super) fn directory(&self) -> Recovery {
        Recovery {
            wal: self.params.wal,
            backend: self.params.backend.clone(),
            state: self.params.state.clone(),
            ..Recovery::new(WAL_DIR, SNAP_DIR)
        }
    }

    fn recovery(&self, member: usize) -> Recovery {
        let founders = || self.members.iter().filter(|m| m.founded).map(|m| m.row.clone());
        let us = &self.members[member];
        let joins = (!us.founded).then(|| cluster_id(&founders().collect::<Vec<_>>()));
        Recovery {
            new_member: us.row.clone(),
            others: founders().filter(|row| row.id != us.row.id).collect(),
            joins,
            force_new_cluster: us.is_forced,
            ..self.directory()
        }
    }

    /// Starts a member's process from the data on its disk. A replica looks for a source instead, and with
    /// `--auto-join` the machine's agent is started. Does nothing if `epoch` is outdated.
    pub(super) fn start(&mut self, member: usize, epoch: u64) {
        let m = &self.members[member];
        if m.epoch == epoch && m.role == Role::Replica {
            return self.find_source(member);
        }
        if m.epoch != epoch || m.process.is_some() || m.role != Role::Member {
            return;
        }
        if self.options.is_auto_join {
            return self.boot(member);
        }
        self.stats.count("starts");
        let door: Arc<dyn Disk> = Arc::new(m.disk.clone());
        match self.recovery(member).open(&door) {
            Ok(recovered) => self.run_process(member, recovered, door),
            Err(error) => self.refused_start(member, &error),
        }
    }

    fn refused_start(&mut self, member: usize, error: &RecoverError) {
        let why = &error.to_string();
        self.note(|| format!("member {member} does not start: {why}"));
        if matches!(error, RecoverError::Removed) {
            self.stats.count("starts refused for a removal");
            return self.retire(member);
        }
        let m = &mut self.members[member];
        // A failed start is accepted only if its error matches an injected fault.
        if m.doom.is_some() && why.contains(CALL_FAILED) {
            return self.storage_failed(member);
        }
        if let Some(flip) = m.flipped.take_if(|flip| flip.explains(&m.disk, why)) {
            self.stats.count("starts refused for a flipped bit");
            m.disk.set_fault(None);
            if let Err(error) = flip.undo(&m.disk) {
                return self.violation(format!("member {member}: a file is gone: {error}"));
            }
        } else if m.is_full && why.contains(NO_ROOM) {
            self.stats.count("starts refused for a full disk");
        } else {
            return self.violation(format!("member {member} refuses to start: {why}"));
        }
        self.plan_start(member);
    }

    pub(super) fn plan_start(&mut self, member: usize) {
        let delay = self.rng.between(10, 1000) * MS;
        self.members[member].epoch += 1;
        let epoch = self.members[member].epoch;
        self.after(delay, Event::Start { member, epoch });
    }

    pub(super) fn run_process(&mut self, member: usize, recovered: Recovered, door: Arc<dyn Disk>) {
        let Recovered { identity, member: parts, wal, backend, torn, corrected, .. } = recovered;
        self.eras[self.members[member].era].starts.push((identity.member, self.now));
        // Only data written by etcd can have a member table that differs from raft's configuration.
        if !corrected.is_empty() {
            self.violation(format!("member {member} corrects its own members: {corrected:?}"));
        }
        if torn.is_some() {
            self.stats.count("torn tails cut");
        }
        self.note(|| format!("member {member} starts; torn: {torn:?}"));
        let applied = parts.state.index();
        let snapshot_index = parts.snapshot_index;
        let revision = parts.state.store().revision();
        if let Err(why) = self.check_files(member, door.as_ref(), applied, snapshot_index) {
            return self.violation(format!("member {member} after a restart: {why}"));
        }
        self.check_leftovers(member);
        let seed = self.rng.number();
        let is_observer = self.options.is_auto_join && member == OBSERVER;
        let config = Config {
            id: identity.member,
            is_observer,
            avoids_leadership: self.avoids_leadership(member),
            seed,
            ..self.params.node.clone()
        };
        let node = Node::new(config, parts, self.now / MS);
        let rung = Arc::new(Rung::default());
        let origin = Origin::open(Arc::clone(&door), self.directory().member_dir())
            .expect("only changes of the simulated disk fail");
        let snapshots = Snapshotter::new(door, SNAP_DIR.as_ref());
        let etcd = self.draw_etcd(member);
        let process = Process {
            cluster: identity.cluster,
            id: identity.member,
            view: node.view(),
            node,
            etcd,
            inbox: Vec::new(),
            turn_at: None,
            idle: Idle::default(),
            connected: BTreeMap::new(),
            connected_due: 0,
            may_fast_forward: self.rng.chance(700),
            began: self.now,
            serving: false,
            refuses_clients: false,
            is_stopping: false,
            applied,
            log_writer: LogWriter::new(wal, snapshots.clone(), self.params.max_wals),
            log_step: None,
            committer: Committer {
                member: identity.member,
                backend,
                snapshots: snapshots.clone(),
                max_snapshots: snap::KEEP,
            },
            commit_steps: VecDeque::new(),
            job: None,
            before_snapshot: Handed::default(),
            queued_puts: QueuedPuts::default(),
            installer: Installer::new(
                snapshots,
                self.params.backend.clone(),
                self.params.state.clone(),
                Arc::clone(&origin),
            ),
            sending: Vec::new(),
            receiving: None,
            header: HeaderTemplate::new(identity.cluster, identity.member),
            doorbell: Doorbell::new(Arc::clone(&rung) as Arc<dyn Wake>),
            rung,
            net_thread: NetThread::default(),
            renewals: Arc::default(),
            permissions: RefCell::default(),
            lease_ids: AtomicU64::new(1),
            checks: Checks::default(),
            judge: Judge::default(),
            origin,
            links: BTreeMap::new(),
            open_reads: 0,
        };
        debug_assert!(revision >= 1);
        self.members[member].process = Some(process);
        self.members[member].is_forced = false;
        self.check_digests(member, applied);
        if self.is_replica(member) {
            return;
        }
        self.check_at_start(member);
        self.plan_comparison(member);
        self.publish(member);
        self.wake_node(member);
    }

    /// Checks a member's files after a restart: the WAL must have the committed entries, and the
    /// database must have no uncommitted entry.
    fn check_files(
        &mut self,
        member: usize,
        disk: &dyn Disk,
        applied: u64,
        snapshot_index: u64,
    ) -> anyhow::Result<()> {
        if applied > self.record(member).last() {
            bail!("the B+tree holds entries up to {applied}, which nobody has committed");
        }
        if applied < self.members[member].stopped_at {
            bail!("the B+tree ends at {applied}, before what a graceful stop left");
        }
        if self.is_replica(member) {
            return Ok(());
        }
        // A start does not notice a flipped bit before its snapshot. Without a flip, all segments must be intact.
        let from = if self.members[member].flipped.is_some() { snapshot_index } else { 0 };
        let notes = wal::valid_snapshots_from(disk, WAL_DIR.as_ref(), from)?;
        let at = notes.into_iter().rfind(|note| note.index() == snapshot_index);
        let at = at.unwrap_or_else(|| etch_api::pb::walpb::Snapshot::of(0, 0, None));
        let found = wal::read(disk, WAL_DIR.as_ref(), &at)?;
        let alone = self.members.len() == 1 + self.params.replicas;
        let m = &mut self.members[member];
        m.handed.replace(snapshot_index + 1, &found.entries);
        // A single member must keep every entry that it applied. In a cluster, a member may lose
        // entries that a majority still has.
        let to = if alone { self.record(member).last() } else { applied };
        self.record(member).check(&self.members[member].handed, snapshot_index + 1, to)
    }

    /// Proposes the member's name and client URLs. The member serves once that entry is applied.
    pub(super) fn publish(&mut self, member: usize) {
        let m = &mut self.members[member];
        let Some(process) = &mut m.process else { return };
        let attributes = Attributes {
            name: m.row.name.clone(),
            client_urls: vec!["http://10.0.0.1:2379".into()],
        };
        let request = ClusterMemberAttrSetRequest {
            member_id: m.row.id,
            member_attributes: Some(attributes),
        };
        let body = Bytes::from(request.encode_to_vec());
        process.queue(Command::Propose(RequestKind::ClusterMemberAttrSet, body, Caller::Publish));
    }

    /// Ends the process after a storage error, in the way that the injected fault specifies.
    pub(super) fn storage_failed(&mut self, member: usize) {
        let doom = self.members[member].doom.take();
        self.stats.count("calls to storage that failed");
        self.note(|| format!("member {member}: a call to storage fails, {doom:?}"));
        match doom {
            Some(Doom::Power(seed)) => self.power_lost(member, Crash::Seed(seed)),
            Some(Doom::Kill) => self.kill(member),
            // Usually only the process is restarted, and finds the failed write in the page cache.
            Some(Doom::Error) => match self.rng.number() {
                seed if seed.is_multiple_of(4) => self.power_lost(member, Crash::Seed(seed)),
                _ => self.kill(member),
            },
            None if self.members[member].is_full => self.kill(member),
            None => self.violation(format!("member {member}: a call to storage failed by itself")),
        }
    }

    /// A graceful stop, in the server's order: the connections end, and then the node.
    pub(super) fn stop(&mut self, member: usize) -> bool {
        let Some(process) = self.members[member].process.as_mut().filter(|p| !p.is_stopping) else {
            return false;
        };
        (process.serving, process.is_stopping) = (false, true);
        self.cut_streams(member);
        self.cut_operations(member);
        self.tell(member, Command::Stop);
        true
    }

    /// Kills the process and schedules a restart. Unsynced writes survive in the page cache.
    pub(super) fn kill(&mut self, member: usize) {
        self.end_process(member);
        self.plan_start(member);
        // The machine is still up, so peers get "connection refused".
        for other in (0..self.members.len()).filter(|other| *other != member) {
            for delay in self.network.send(Endpoint::Member(member), Endpoint::Member(other)) {
                self.after(delay, Event::ProcessEnded { member: other, ended: member });
            }
        }
    }

    /// Cuts the power and schedules a restart. `how` decides which unsynced writes are lost.
    pub(super) fn power_lost(&mut self, member: usize, how: Crash) {
        self.end_process(member);
        let m = &mut self.members[member];
        m.disk = m.disk.crash(how);
        m.is_full = false;
        self.read_directory(member);
        self.plan_start(member);
    }

    pub(super) fn end_process(&mut self, member: usize) {
        let m = &mut self.members[member];
        m.doom = None;
        m.paused_until = 0;
        m.disk_hangs_until = 0;
        // Fail all disk calls while dropping the process, because a killed process runs no
        // destructors.
        m.disk.set_fault(Some(Fault { call: 0, kind: io::ErrorKind::Other, forever: true }));
        self.stats.add("processes ended by a fault", m.process.is_some().into());
        self.end_member(member);
        self.end_agent(member);
        self.members[member].disk.set_fault(None);
        self.read_directory(member);
    }

    /// Ends a member's threads and closes its connections. With `--auto-join`, the agent in the same process keeps
    /// running.
    pub(super) fn end_member(&mut self, member: usize) {
        self.members[member].epoch += 1;
        self.received(member, false);
        self.cut_links(member);
        self.members[member].process = None;
        self.cut_streams(member);
        self.cut_operations(member);
    }

    /// Stops all members at the end of the simulation, and adds their clock drift to the history.
    pub(super) fn end_members(&mut self) {
        let fastest = self.members.iter().map(|m| m.clock_drift).max().unwrap_or(0).max(0);
        self.history.clock_ahead_ns += self.now / 1000 * fastest as u64;
        for member in 0..self.members.len() {
            self.cut_streams(member);
            self.cut_operations(member);
            self.members[member].process = None;
        }
    }
}

impl Member {
    /// The process's own clock, which begins at 1 as the server's does.
    pub fn now_ms(&self, now: u64) -> u64 {
        let began = self.process.as_ref().map_or(now, |p| p.began);
        let passed = (now - began) / MS;
        let drifted = passed * (1000 + self.clock_drift) as u64 / 1000;
        drifted + 1 + self.clock_ahead_ms
    }
}
