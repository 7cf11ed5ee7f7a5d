//! The handle of a running member, which all threads share: its identity, the shared parts of its
//! state, and the queue to its node.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use etch_api::Error;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::alarm_request::AlarmAction;
use etch_api::pb::etcdserverpb::{AlarmRequest, AlarmType};
use etch_cluster::Integrity;
use etch_config::Mode;
use etch_disk::backend::{Backend, Bolt, DatabaseReader};
use etch_os::logging::Logger;
use etch_raft_node::requests::Claim;
use etch_raft_node::{Identity, View};
use etch_state::Quota;
use etch_state::alarm::{Alarms, QUOTA_USER};
use etch_state::auth::{Auth, AuthInfo};
use etch_state::lease::Lessor;
use etch_state::members::Members;
use etch_state::mvcc::Store;
use etch_state::watch::Hub;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use prost::Message as _;
use tokio::sync::{Notify, oneshot};

use crate::clock::Clock;
use crate::comparison::Comparison;
use crate::disk_work::DiskWork;
use crate::inbox::{CallEnded, Caller, Command, Inbox, Outcome};
use crate::lifecycle::Lifecycle;
use crate::metrics::Metrics;
use crate::peers::{DatabaseStream, Peers};
use crate::refusal::Refusal;
use crate::stage::AtomicStage;

tokio::task_local! {
    /// The client's call that this task serves. If the call ends, the task's proposals that have not been sent yet are
    /// dropped. The task itself continues, so that a change which was applied anyway is logged.
    pub static CALL: Arc<CallEnded>;
}

/// A running member.
pub struct Member {
    /// The ids of the member and its cluster.
    pub identity: Identity,
    /// The run mode of the process.
    pub mode: Mode,
    /// Leader, term and indexes, as of the node's last turn.
    pub view: Arc<View>,
    /// Wakes the task that checks the members' versions.
    pub(crate) leader_changed: Arc<Notify>,
    /// The node's command queue.
    pub inbox: Arc<Inbox>,
    /// Keys.
    pub store: Arc<Store>,
    /// Leases.
    pub lessor: Arc<Lessor>,
    /// Watches.
    pub hub: Arc<Hub>,
    pub(crate) comparison: Comparison,
    pub(crate) members: Arc<RwLock<Members>>,
    pub(crate) alarms: Arc<RwLock<Alarms>>,
    pub(crate) integrity: Mutex<Integrity>,
    /// Set whenever damage is found, and cleared by the archive task, which could otherwise miss
    /// short-lived damage.
    pub was_damaged: AtomicBool,
    /// Users and permissions.
    pub auth: Arc<Auth>,
    /// The space quota.
    pub quota: Arc<Quota>,
    /// The B+tree, for reads of the whole file.
    pub backend: Arc<Bolt>,
    /// The faults of the data for which the member refuses clients. See [`Member::serving`].
    pub refusal: Arc<Refusal>,
    pub(crate) stage: AtomicStage,
    /// Whether the WAL thread or the backend thread is working.
    pub disk_work: Arc<DiskWork>,
    /// The directory of the B+tree's file.
    pub snap_dir: PathBuf,
    /// The connections to the other members.
    pub peers: Peers,
    /// `--election-timeout`.
    pub election_ms: u64,
    /// Whether the member runs with `--avoid-leadership`.
    pub avoids_leadership: bool,
    /// Whether this start has ignored a repeated `--force-new-cluster`.
    pub ignores_force: bool,
    /// The timeout of a request.
    pub request_timeout_ms: u64,
    /// The monotonic clock.
    pub clock: Clock,
    /// The logger.
    pub log: Logger,
    /// The metrics.
    pub metrics: Arc<Metrics>,
    /// The member's lifecycle state and threads.
    pub lifecycle: Arc<Lifecycle>,
}

impl Member {
    /// The member table.
    pub fn members(&self) -> RwLockReadGuard<'_, Members> {
        self.members.read()
    }

    /// The alarms.
    pub fn alarms(&self) -> RwLockReadGuard<'_, Alarms> {
        self.alarms.read()
    }

    /// The results of the integrity checks.
    pub fn integrity(&self) -> MutexGuard<'_, Integrity> {
        self.integrity.lock()
    }

    /// Proposes a request and waits for its outcome. Not for hot paths.
    pub async fn propose(&self, kind: RequestKind, body: Bytes) -> Outcome {
        self.propose_for(None, kind, body).await
    }

    /// Like [`Member::propose`], on behalf of the caller's user, if there is one.
    pub async fn propose_as(&self, claim: &Claim, kind: RequestKind, body: Bytes) -> Outcome {
        self.propose_for(claim.user()?.cloned(), kind, body).await
    }

    /// Like [`Member::propose`], on behalf of `user`, if there is one.
    pub async fn propose_for(
        &self,
        user: Option<AuthInfo>,
        kind: RequestKind,
        body: Bytes,
    ) -> Outcome {
        let caller = |sender| Caller::Task(sender, CALL.try_with(Arc::clone).ok());
        self.propose_with(user, kind, body, caller).await
    }

    /// Like [`Member::propose_for`], with the kind of [`Caller`] that `caller` creates.
    pub async fn propose_with(
        &self,
        user: Option<AuthInfo>,
        kind: RequestKind,
        body: Bytes,
        caller: impl FnOnce(oneshot::Sender<Outcome>) -> Caller,
    ) -> Outcome {
        let (sender, receiver) = oneshot::channel();
        let caller = caller(sender);
        let began = Instant::now();
        self.inbox.push(match user {
            None => Command::Propose(kind, body, caller),
            Some(user) => Command::ProposeAs(user, kind, body, caller),
        });
        let outcome = receiver.await.unwrap_or(Err(Error::Stopped));
        self.metrics.ops.proposed(kind, outcome.as_ref().err().copied(), began.elapsed());
        outcome
    }

    /// Sends a command that has a caller, and waits for its outcome.
    pub async fn ask(&self, command: impl FnOnce(Caller) -> Command) -> Outcome {
        let (sender, receiver) = oneshot::channel();
        self.inbox.push(command(Caller::Task(sender, CALL.try_with(Arc::clone).ok())));
        receiver.await.unwrap_or(Err(Error::Stopped))
    }

    /// Waits until a local read would see every write that was acknowledged before this call.
    pub async fn linearize(&self) -> Result<(), Error> {
        if self.view.is_sole_leader() {
            return Ok(());
        }
        self.ask(Command::Read).await.map(drop)
    }

    /// Like [`Member::linearize`], but asks the next leader if the leader changes meanwhile.
    pub async fn linearize_across_elections(&self) -> Result<(), Error> {
        loop {
            match self.linearize().await {
                Err(Error::LeaderChanged) => {}
                result => return result,
            }
        }
    }

    /// Whether a client whose request has hit damaged data may succeed on another voter.
    pub fn may_be_relieved(&self) -> bool {
        !self.view.is_sole_voter() && !self.refusal.is_needed.load(Ordering::Acquire)
    }

    /// Whether the most recent majority of agreeing voters had different data than this member.
    pub fn is_outvoted(&self) -> bool {
        self.comparison.judge().is_outvoted()
    }

    /// True while this member leads.
    pub fn is_leader(&self) -> bool {
        self.view.leader() == self.identity.member
    }

    /// The leader's peer URLs; empty if there is no leader, or if it is this member. A replica reaches it through its source.
    pub fn leader_urls(&self) -> Vec<String> {
        let leader = self.view.leader();
        if !self.mode.is_member() {
            return self.peers.links.source().into_iter().filter(|_| leader != 0).collect();
        }
        let members = self.members();
        let other = members.get(leader).filter(|_| leader != self.identity.member);
        other.map(|member| member.peer_urls.clone()).unwrap_or_default()
    }

    /// The ids and peer URLs of the other members.
    pub fn other_members(&self) -> impl Iterator<Item = (u64, Vec<String>)> + use<> {
        let us = self.identity.member;
        let others: Vec<_> = self.members().iter().map(|m| (m.id, m.peer_urls.clone())).collect();
        others.into_iter().filter(move |(id, _)| *id != us)
    }

    /// The index of the last applied entry, and the revision after that entry.
    pub fn position(&self) -> etch_raft_node::replica::Position {
        let latest = self.comparison.digests.latest();
        etch_raft_node::replica::Position { index: latest.index, revision: latest.revision }
    }

    /// Returns when everything applied so far is in the B+tree.
    pub async fn commit_everything(&self) -> Result<(), Error> {
        self.ask(Command::CommitAll).await.map(drop)
    }

    /// The database file as of its last commit.
    pub fn read_database(&self) -> impl etch_raft_transport::SnapshotSource + use<> {
        let file = DatabaseReader::new(Arc::clone(&self.backend));
        let metrics = Arc::clone(&self.metrics);
        DatabaseStream::new(file, self.snap_dir.clone(), metrics, &self.lifecycle.threads)
    }

    /// Raises this member's NOSPACE alarm and waits until it is applied.
    pub async fn raise_no_space(&self) {
        let request = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: self.identity.member,
            alarm: AlarmType::Nospace.into(),
        };
        let quota = AuthInfo { username: QUOTA_USER.into(), revision: 0 };
        // If this fails, the next write that exceeds the quota tries again.
        let _ =
            self.propose_for(Some(quota), RequestKind::Alarm, request.encode_to_vec().into()).await;
    }

    /// The size of the database file, and the bytes of it that are in use.
    pub fn sizes(&self) -> (u64, u64) {
        (self.backend.size(), self.backend.size_in_use())
    }
}
