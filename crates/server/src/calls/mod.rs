//! The calls that run on one network thread. Their commands go to the node in batches, and the
//! results come back in batches through a mailbox.

mod admit;
pub mod backlog;
mod catch_up;
pub mod claim;
pub mod cold;
pub mod failures;
pub mod lazy;
pub mod metadata;
mod progress;
pub mod reads;
pub mod renewals;
pub mod reserve;
mod searches;
mod slow;
pub mod stream;
mod text;
pub mod unary;
pub mod wakers;

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use etch_api::Code;
use etch_disk::backend::Backend as _;
use etch_member::Member;
use etch_member::cluster::leader;
use etch_member::defrag::ROOT_AGE;
use etch_member::inbox::Command;
use etch_per_thread::Counter;
use etch_raft_node::requests::{Frontend, Read};
use etch_rpc::{CallInfo, MessageBuf, Payload, Stats, Status};
use etch_state::auth::CachedView;
use etch_state::mvcc::{RangeReply, read_status};
use etch_state::watch::Doorbell;
use slab::Slab;
use tokio::sync::{Notify, Semaphore};

use self::backlog::Backlog;
use self::catch_up::CatchUps;
use self::cold::ColdReads;
use self::lazy::LargeAnswers;
use self::reads::RangeScan;
use self::renewals::RenewalBatcher;
use self::searches::Searches;
use self::unary::{Call, Waiter};
use self::wakers::{StreamWaker, StreamWakers};
use crate::auth::jwt::VerifiedTokens;
use crate::shared::Shared;
use crate::usage::budgets;

/// Converts an I/O error of the server to a status for the client.
pub fn internal(error: &io::Error) -> Status {
    read_status(error)
}

/// Whether a call is unary or streaming, as a label of metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// One message each way.
    Unary,
    /// A stream in either direction.
    Stream,
}

impl CallKind {
    fn name(self) -> &'static str {
        match self {
            CallKind::Unary => "unary",
            CallKind::Stream => "stream",
        }
    }
}

/// The result of encoding a small range response from the page cache alone.
pub enum Encoded {
    /// The complete response.
    Whole(Payload),
    /// The start of the response. The remaining values must be read from the disk.
    Part(BytesMut),
}

/// The state of one network thread, shared by its tasks through `Rc`.
pub struct NetThreadState {
    /// A weak reference to this value, for spawning tasks that continue a call.
    me: Weak<NetThreadState>,
    /// The member.
    pub member: Arc<Member>,
    /// The state that all network threads share.
    pub shared: Arc<Shared>,
    /// The index of this thread.
    number: usize,
    /// Commands for the node, batched until the next flush.
    outbox: RefCell<Vec<Command>>,
    /// Linearizable reads, batched until the next flush, which requests one read index for all.
    reads: RefCell<Vec<(Call, CallInfo, Read)>>,
    waiting: RefCell<Slab<Waiter>>,
    buffer: RefCell<MessageBuf>,
    doorbell: Arc<Doorbell>,
    streams: StreamWakers,
    /// The counters of this thread's connections.
    pub rpc: Arc<Stats>,
    /// Cached permissions, refreshed when they change.
    permissions: RefCell<CachedView>,
    /// Cached budgets, refreshed when they change.
    pub budgets: RefCell<budgets::CachedBudgets>,
    /// Cache of verified JWTs.
    pub verified: VerifiedTokens,
    /// Cache of the metrics' call counters, by client API version.
    versions: RefCell<Vec<VersionCounter>>,
    /// Large reads and writes that have not started.
    backlog: Backlog,
    /// Ranges whose index scan is in progress.
    pub searches: Searches<RangeScan>,
    /// Watch streams that wait to read history.
    pub catch_ups: CatchUps,
    /// The lease renewals of all threads, on their way to the leader.
    pub renewals: Arc<RenewalBatcher>,
    /// Permits for the concurrent renewals that exceed their stream's own share.
    pub extra_renewals: Semaphore,
    /// Large responses that are being sent.
    pub large_answers: LargeAnswers,
    /// The permits for reads that wait for the disk.
    cold_reads: ColdReads,
    /// Held while the leases are listed, so that these lists take only one blocking thread.
    lease_list: tokio::sync::Mutex<()>,
    /// Consecutive checks, one per election timeout, that found no leader.
    leaderless_checks: Cell<u32>,
    /// Notified when there has been no leader for [`LEADERLESS_ELECTIONS_MAX`] election timeouts.
    leaderless: Notify,
    /// Notified when the member begins to refuse clients.
    refused: Notify,
    /// Wakes the flush task.
    flush_due: Notify,
}

/// Streams that require a leader end after this many election timeouts without one, as in etcd.
const LEADERLESS_ELECTIONS_MAX: u32 = 3;
/// New streams wait this many election timeouts for the next leader. etch notices at once that a leader's process has
/// ended, etcd only after about this time: until then its other members accept the watches of that leader's clients.
const LEADER_WAIT_ELECTIONS: u32 = 2;
/// How often a new stream that waits for a leader checks for one.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The number of permits in [`NetThreadState::extra_renewals`].
const EXTRA_RENEWALS_MAX: usize = 16 << 10;

/// A client's API version, a kind of call, and the counter of such calls.
type VersionCounter = (Vec<u8>, CallKind, Arc<Counter>);

/// The maximum length of [`NetThreadState::versions`]. Clients choose their version freely.
const CACHED_VERSIONS_MAX: usize = 16;

/// Size of the buffer for encoded responses. A new one is allocated when it is full.
const RESPONSE_BUFFER_BYTES: usize = 64 << 10;

/// Returns the interface for requests, for a thread with this cache of permissions.
fn frontend<'a>(shared: &'a Shared, permissions: &'a RefCell<CachedView>) -> Frontend<'a> {
    let member = &*shared.member;
    Frontend {
        member: member.identity.member,
        view: &member.view,
        store: &member.store,
        lessor: &member.lessor,
        quota: &member.quota,
        auth: &member.auth,
        permissions,
        lease_ids: &shared.lease_ids,
        max_txn_ops: shared.limits.max_txn_ops,
    }
}

impl NetThreadState {
    /// The state for thread `number`.
    pub fn new(
        shared: Arc<Shared>,
        number: usize,
        doorbell: Arc<Doorbell>,
        rpc: Arc<Stats>,
        renewals: Arc<RenewalBatcher>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| Self {
            me: Weak::clone(me),
            member: Arc::clone(&shared.member),
            shared,
            number,
            outbox: RefCell::default(),
            reads: RefCell::default(),
            waiting: RefCell::default(),
            buffer: RefCell::new(MessageBuf::with_capacity(RESPONSE_BUFFER_BYTES)),
            doorbell,
            streams: StreamWakers::default(),
            rpc,
            permissions: RefCell::default(),
            budgets: RefCell::default(),
            verified: VerifiedTokens::default(),
            versions: RefCell::default(),
            backlog: Backlog::default(),
            searches: Searches::default(),
            catch_ups: CatchUps::default(),
            renewals,
            extra_renewals: Semaphore::new(EXTRA_RENEWALS_MAX),
            large_answers: LargeAnswers::default(),
            cold_reads: ColdReads::default(),
            lease_list: tokio::sync::Mutex::default(),
            leaderless_checks: Cell::new(0),
            leaderless: Notify::new(),
            refused: Notify::new(),
            flush_due: Notify::new(),
        })
    }

    /// A strong reference for a task; `None` once the thread is shutting down.
    pub fn upgrade(&self) -> Option<Rc<NetThreadState>> {
        self.me.upgrade()
    }

    /// Returns the interface through which this thread checks requests and serves reads.
    pub fn frontend(&self) -> Frontend<'_> {
        frontend(&self.shared, &self.permissions)
    }

    /// Changes the retryable status for damaged data to `DataLoss` if this member is the only
    /// voter, since the client has no other member to try.
    pub fn settle(&self, status: Status) -> Status {
        let is_final = self.member.view.is_sole_voter() && status.is_damage;
        if is_final { Status { code: Code::DataLoss, ..status } } else { status }
    }

    /// Completes once the member refuses clients.
    pub async fn refusing(&self) {
        let refused = self.refused.notified();
        if !self.member.refusal.is_on() {
            refused.await;
        }
    }

    /// The task that wakes this thread's callers of [`NetThreadState::refusing`], so that the streams of
    /// different threads share no lock.
    pub async fn refusal_task(&self) {
        loop {
            self.member.refusal.becomes(true).await;
            self.refused.notify_waiters();
            self.member.refusal.becomes(false).await;
        }
    }

    /// Adds a command to the current batch.
    pub fn command(&self, command: Command) {
        self.outbox.borrow_mut().push(command);
    }

    /// Sends the batched commands and reads to the node now. Tasks other than connections must call it themselves.
    pub fn flush(&self) {
        self.request_read_index();
        self.member.inbox.extend(&mut self.outbox.borrow_mut());
    }

    /// Called when a connection has dispatched the calls that it read. Its commands are flushed after the other ready
    /// connections have added theirs.
    pub fn schedule_flush(&self) {
        if !self.outbox.borrow().is_empty() || !self.reads.borrow().is_empty() {
            self.flush_due.notify_one();
        }
    }

    /// The task that flushes the batch. It runs after all connections that were ready at the same time, so the node is
    /// woken once for all of them, and their proposals go through the log together.
    pub async fn flush_task(&self) {
        loop {
            self.flush_due.notified().await;
            self.flush();
        }
    }

    /// Encodes header and range into one buffer, for small responses. It does not wait for the disk.
    pub fn encode_range(&self, range: &mut RangeReply) -> io::Result<Encoded> {
        let mut buffer = self.buffer.borrow_mut();
        let out = buffer.begin();
        let start = out.len();
        self.shared.header.encode(range.revision, self.member.view.term(), out, 1);
        match range.fill_cached(out, usize::MAX) {
            Ok(_) => Ok(Encoded::Whole(buffer.end())),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Ok(Encoded::Part(BytesMut::from(&out[start..])))
            }
            Err(error) => Err(error),
        }
    }

    /// Counts a call by its client's API version.
    pub fn count_version(&self, version: &[u8], kind: CallKind) {
        let mut versions = self.versions.borrow_mut();
        if let Some((.., calls)) = versions.iter().find(|(v, k, _)| v == version && *k == kind) {
            return calls.add(1);
        }
        if versions.len() >= CACHED_VERSIONS_MAX {
            versions.clear();
        }
        let label = String::from_utf8_lossy(version);
        let calls = self.member.metrics.server.requests.series([&label, kind.name()]);
        calls.add(1);
        versions.push((version.to_vec(), kind, calls));
    }

    /// Waits until there is a leader, or there has been none for [`LEADER_WAIT_ELECTIONS`] election timeouts.
    pub async fn next_leader(&self) {
        while self.member.view.leader() == 0 && self.leaderless_checks.get() < LEADER_WAIT_ELECTIONS
        {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Returns whether there has been no leader for [`LEADERLESS_ELECTIONS_MAX`] election timeouts.
    pub fn has_lost_leader(&self) -> bool {
        self.member.view.leader() == 0 && self.leaderless_checks.get() >= LEADERLESS_ELECTIONS_MAX
    }

    /// Waits until there has been no leader for [`LEADERLESS_ELECTIONS_MAX`] election timeouts.
    pub async fn leader_lost(&self) {
        self.leaderless.notified().await;
    }

    /// The task that scans the index for long ranges.
    pub async fn search_task(&self) {
        self.searches.run(|searching| reads::resume_range(self, searching)).await;
    }

    /// The task that gives turns to the watch streams that read history.
    pub async fn catch_up_task(&self) {
        self.catch_ups.run(|token| self.streams.wake(token)).await;
    }

    /// The task of the peers thread that forwards the lease renewals of all threads to the leader.
    pub async fn renewal_task(&self) {
        self.renewals.run(async |ids| leader::renew_batch(&self.member, ids).await).await;
    }

    /// The task that keeps large responses from pinning a root of the B+tree for long, and passes
    /// the current time to the database's memory map.
    pub async fn release_roots_task(&self) {
        loop {
            tokio::time::sleep(ROOT_AGE).await;
            let is_defragmenting = self.member.metrics.disk.defrag_inflight.get() > 0;
            self.large_answers.release_roots(&self.member.store, is_defragmenting);
            self.member.backend.snapshot().set_time(self.member.clock.now_ms() / 1000);
        }
    }

    /// The task that checks for a leader once per election timeout. After a change of permissions or a
    /// compaction, it also wakes the watch streams that are concerned.
    pub async fn leader_check_task(&self) {
        let current = || (self.member.auth.generation(), self.member.store.compact_revision());
        let mut seen = current();
        loop {
            tokio::time::sleep(Duration::from_millis(self.member.election_ms)).await;
            let (generation, compacted) = std::mem::replace(&mut seen, current());
            if generation != seen.0 {
                self.streams.wake_all();
            } else if compacted != seen.1 {
                self.streams.wake_after_compaction();
            }
            let leaderless_checks =
                if self.member.view.leader() == 0 { self.leaderless_checks.get() + 1 } else { 0 };
            self.leaderless_checks.set(leaderless_checks);
            if leaderless_checks >= LEADERLESS_ELECTIONS_MAX {
                self.leaderless.notify_waiters();
            }
        }
    }

    /// Registers a watch stream. Returns the token by which the watch hub names the stream when it has events, and the
    /// stream's waker.
    pub fn add_stream(&self) -> (u64, Rc<StreamWaker>) {
        self.streams.add()
    }

    /// Unregisters a watch stream.
    pub fn remove_stream(&self, token: u64) {
        self.streams.remove(token);
        self.catch_ups.leave(token);
        self.watch_ended(token, false);
    }

    /// Drops the pending calls when the thread ends. Each call references its connection, which
    /// references this `NetThreadState`. Without this step, the cycle would leak the member's memory and
    /// files.
    pub fn drop_calls(&self) {
        drop((self.reads.take(), self.waiting.take()));
        self.searches.clear();
        self.backlog.clear();
    }

    /// Returns the notifier through which the watch hub wakes this thread's watch streams.
    pub fn doorbell(&self) -> &Arc<Doorbell> {
        &self.doorbell
    }

    /// Wakes one batch of the watch streams that have something to read. Returns whether more streams are ready.
    pub fn wake_streams(&self, tokens: &mut Vec<u64>) -> bool {
        let has_more = self.doorbell.take_ready(tokens);
        tokens.drain(..).for_each(|token| self.streams.wake(token));
        has_more
    }
}
