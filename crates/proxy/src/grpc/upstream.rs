//! One thread's links to the cluster's endpoints, and load balancing among them.
//!
//! New calls go to the healthiest links (`health`). A call that waits on an unhealthy member is
//! interrupted if another member is healthy, whatever its method (`supervise`). An endpoint of another
//! cluster has no link (`cluster_id`).

mod cluster_id;
mod connection;
mod health;
mod json_write;
mod link;
mod renewal_links;
mod supervise;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::pb::etcdserverpb::request_op::Request as Operation;
use etch_api::pb::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest};
use etch_api::{Error, Method};
use etch_net::Address;
use etch_os::logging::Logger;
use etch_rpc::client::{Call, Channel, Failed, Metadata, UnaryResponse};
use etch_rpc::{CallInfo, Code, Status};
use prost::Message as _;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::cache;
use super::config::UpstreamConfig;
use cluster_id::ClusterIds;
pub(super) use health::Health;
pub(super) use json_write::is_write;
pub(super) use link::Link;
pub(super) use renewal_links::RenewalLinks;

/// How long calls and watches stay on a member without a leader. An election is no reason to move.
pub(super) const FAILOVER_DELAY: Duration = Duration::from_millis(1500);
/// The maximum number of times that a call is resent to a healthy member because the member has not
/// processed it, as when the call was sent just before a GOAWAY arrived.
pub(super) const RESENDS_MAX: usize = 8;
/// How long a call waits for a connection to any endpoint before it fails with `Unavailable`.
const WAIT: Duration = Duration::from_secs(10);
/// How long the shared watch and keep-alive streams stay on a link that has ended, so that they
/// receive the last responses of a stopping member.
const LINGER: Duration = Duration::from_millis(100);

/// One thread's links (connections to an endpoint) to the cluster. Chooses the link for each call.
pub(super) struct Upstream {
    config: Arc<UpstreamConfig>,
    log: Logger,
    /// The links, sorted by address so that the same endpoint comes first on all threads.
    links: RefCell<Vec<Rc<Link>>>,
    cluster_ids: Rc<RefCell<ClusterIds>>,
    /// Whether the answers on these links decide which cluster the proxy serves.
    chooses_cluster: bool,
    turn: Cell<usize>,
    changed: Rc<Notify>,
}

/// A unary call.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) method: Method,
    pub(super) metadata: &'a Metadata,
    pub(super) message: &'a Bytes,
    pub(super) deadline: Option<Instant>,
    /// The largest response, in bytes, that is buffered completely. A larger one is streamed as it
    /// arrives.
    pub(super) whole: usize,
    pub(super) is_repeatable: bool,
    /// The client's call, if the request is a JSON client's write.
    pub(super) json_write: Option<&'a CallInfo>,
}

impl<'a> Request<'a> {
    /// Creates a retryable read request that the proxy sends on its own behalf.
    pub(super) fn own(method: Method, metadata: &'a Metadata, message: &'a Bytes) -> Self {
        Self {
            method,
            metadata,
            message,
            deadline: None,
            whole: usize::MAX,
            is_repeatable: true,
            json_write: None,
        }
    }
}

/// Returns the encoded response message or, for a large response that is streamed, its first bytes.
pub(super) fn front(answer: &UnaryResponse) -> &Bytes {
    let (UnaryResponse::Whole(bytes) | UnaryResponse::Large(bytes, _)) = answer;
    bytes
}

pub(super) fn unreachable() -> Status {
    Status::new(Code::Unavailable, "no endpoint of the cluster can be reached")
}

/// Returns whether a shared stream that ended with `status` should be resumed on another member.
pub(super) fn is_members_fault(status: &Status) -> bool {
    matches!(status.code, Code::Ok | Code::Unavailable | Code::Canceled) || is_unprocessed(status)
}

/// Whether a member has refused a call without processing it, so that another may get it.
fn is_unprocessed(status: &Status) -> bool {
    *status == Status::NOT_PROCESSED
        || Error::from_message(&status.message) == Some(Error::NotSupportedForLearner)
}

fn is_no_leader(status: &Status) -> bool {
    Error::from_message(&status.message) == Some(Error::NoLeader)
}

/// Converts the failure of a shared stream to a status. If the transport has failed, the status is
/// `Unavailable`, so that the stream is resumed and its clients notice nothing.
pub(super) fn stream_status(failed: Failed) -> Status {
    match failed {
        Failed::Aborted(status) => Status::new(Code::Unavailable, status.message),
        failed => failed.into(),
    }
}

/// Encodes a transaction that succeeds only if the caller may read the range. The range is in the
/// branch that is not taken, so no key is read.
fn permission_check((key, range_end): (Bytes, Bytes), serializable: bool) -> Bytes {
    let range = RangeRequest { key, range_end, limit: 1, serializable, ..<_>::default() };
    let failure = vec![RequestOp { request: Some(Operation::RequestRange(range)) }];
    TxnRequest { failure, ..<_>::default() }.encode_to_vec().into()
}

/// Starts a call with one request message.
fn start(channel: &Channel, request: &Request<'_>) -> Call {
    let call = channel.call(request.method.path(), request.metadata, request.deadline);
    call.send(request.message.clone());
    call.finish();
    call
}

impl Upstream {
    pub(super) fn new(config: Arc<UpstreamConfig>, log: Logger) -> Rc<Self> {
        Rc::new(Self {
            config,
            log,
            links: <_>::default(),
            cluster_ids: <_>::default(),
            chooses_cluster: true,
            turn: Cell::new(0),
            changed: Rc::default(),
        })
    }

    /// Sends a unary call. A repeatable call is retried on another endpoint if its endpoint fails.
    /// Any other call is retried only if it certainly was not processed.
    pub(super) async fn unary(&self, request: Request<'_>) -> Result<UnaryResponse, Status> {
        self.check(request.message)?;
        if let Some(call) = request.json_write {
            return Box::pin(self.json_write(request, call)).await;
        }
        // `Top` returns one member's traffic counters, and clients compare them between responses.
        // So always send it to the same member.
        let first = if request.method == Method::Top { 0 } else { self.next_turn() };
        // Go's client does not repeat a login, although a second token does no harm.
        let is_repeatable = request.is_repeatable || request.method == Method::Authenticate;
        let mut tried = 0;
        loop {
            let link = self.pick(first.wrapping_add(tried)).await?;
            let call = start(&link.channel(), &request);
            let failed = match call.answer(request.whole, self.config.max_recv).await {
                Ok(answer) => return Ok(answer),
                Err(failed) => failed,
            };
            tried += 1;
            self.allow_retry(&link, failed, is_repeatable, tried)?;
        }
    }

    /// Sends a `Lock`, `Campaign` or `Defragment` call. These calls can wait for a long time, and
    /// unlike other calls they are not always interrupted when their member becomes unhealthy.
    ///
    /// A defragmentation concerns one member, so it stays there. The other two calls fail with
    /// `Unavailable` only if their member has no leader: any other member deletes the key of a
    /// canceled call, even if the client has repeated the call and holds the lock by then. They are
    /// never sent twice, because the first call could put its key back after the client's `Unlock`.
    pub(super) async fn long_unary(&self, request: Request<'_>) -> Result<UnaryResponse, Status> {
        self.check(request.message)?;
        let defragmenting =
            (request.method == Method::Defragment).then(|| Arc::clone(&self.config.defragmenting));
        let mut tried = 0;
        loop {
            let link = self.link().await?;
            let call = start(&link.channel(), &request);
            let mut responded = call.responded().await;
            let may_leave = || defragmenting.is_none() && link.health() == Health::Leaderless;
            while responded == Err(Failed::Interrupted) && !may_leave() {
                responded = call.responded().await;
            }
            if responded == Err(Failed::Interrupted) {
                return Err(Failed::Interrupted.into());
            }
            match call.answer(request.whole, self.config.max_recv).await {
                Ok(answer) => return Ok(answer),
                Err(failed) => {
                    tried += 1;
                    self.allow_retry(&link, failed, false, tried)?;
                }
            }
        }
    }

    /// Decides whether to retry a call that has failed `tried` times. Returns `Ok` if the call may
    /// be sent to the next endpoint, and otherwise the status for the client.
    pub(super) fn allow_retry(
        &self,
        link: &Link,
        failed: Failed,
        is_repeatable: bool,
        tried: usize,
    ) -> Result<(), Status> {
        let is_unseen = matches!(failed, Failed::Unseen(_));
        let is_aborted = matches!(failed, Failed::Aborted(_));
        let status = Status::from(failed);
        link.note(&status);
        let is_safe = is_unseen
            || is_unprocessed(&status)
            || (is_repeatable && (is_aborted || status.code == Code::Unavailable));
        let resends = if is_unseen && link.is_healthy() { RESENDS_MAX } else { 0 };
        let tries_max = self.links.borrow().len().max(1) + resends;
        if is_safe && tried <= tries_max { Ok(()) } else { Err(status) }
    }

    /// Checks that the caller may read a range, and returns the current revision.
    pub(super) async fn check_read(
        &self,
        metadata: &Metadata,
        range: (Bytes, Bytes),
        serializable: bool,
    ) -> Result<i64, Status> {
        let message = permission_check(range, serializable);
        Ok(cache::revision(front(
            &self.unary(Request::own(Method::Txn, metadata, &message)).await?,
        )))
    }

    /// Fails unless the cluster's `--max-txn-ops` allows `ops` operations. The check sends that many comparisons without
    /// a key. A member counts the comparisons first, and then refuses the missing key.
    pub(super) async fn check_ops(
        &self,
        metadata: &Metadata,
        deadline: Option<Instant>,
        ops: usize,
    ) -> Result<(), Status> {
        let one = TxnRequest { compare: vec![Compare::default()], ..<_>::default() };
        let message = one.encode_to_vec().repeat(ops).into();
        let request = Request { deadline, ..Request::own(Method::Txn, metadata, &message) };
        match self.unary(request).await {
            Err(status) if status != Status::from(Error::EmptyKey) => Err(status),
            _ => Ok(()),
        }
    }

    /// Fails with `ResourceExhausted` if a request for the cluster is larger than
    /// `--max-send-bytes`.
    pub(super) fn check(&self, message: &Bytes) -> Result<(), Status> {
        let len = message.len();
        let max = self.config.max_send;
        if len <= max {
            return Ok(());
        }
        let why = format!("trying to send message larger than max ({len} vs. {max})");
        Err(Status::new(Code::ResourceExhausted, why))
    }

    fn next_turn(&self) -> usize {
        self.turn.replace(self.turn.get().wrapping_add(1))
    }

    /// Returns the next usable link in round-robin order. If there is none, waits up to `WAIT` for
    /// one.
    pub(super) async fn link(&self) -> Result<Rc<Link>, Status> {
        self.pick(self.next_turn()).await
    }

    async fn pick(&self, turn: usize) -> Result<Rc<Link>, Status> {
        if let Some(link) = self.connected(turn) {
            return Ok(link);
        }
        // Boxed, as the timer would double the size of every call's task.
        let _ = Box::pin(timeout(WAIT, self.until(|| self.is_connected()))).await;
        self.connected(turn).ok_or_else(unreachable)
    }

    /// Chooses among the serving links, preferably those whose member is not stopping, or else among
    /// the busy links. An unhealthy link is chosen
    /// only if no link is healthy, not while a healthy link replaces its connection.
    fn connected(&self, turn: usize) -> Option<Rc<Link>> {
        let links = self.links.borrow();
        let choose = |fits: &dyn Fn(&Link) -> bool| {
            let mut fitting = links.iter().filter(|link| fits(link) && link.is_open());
            fitting.nth(turn.checked_rem(fitting.clone().count())?).cloned()
        };
        choose(&|link| link.health() == Health::Serving && !link.is_stopping())
            .or_else(|| choose(&|link| link.health() == Health::Serving))
            .or_else(|| {
                let worst = if self.healthy() > 0 { Health::Busy } else { Health::Leaderless };
                choose(&|link| link.health() <= worst)
            })
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected(0).is_some()
    }

    /// Returns the number of healthy endpoints, as defined by `Link::is_healthy`.
    pub(super) fn healthy(&self) -> usize {
        self.links.borrow().iter().filter(|link| link.is_healthy()).count()
    }

    /// Waits until the list of healthy endpoints differs from `known`, and returns the new list.
    pub(super) async fn healthy_other_than(&self, known: &[Address]) -> Vec<Address> {
        let addresses = || -> Vec<Address> {
            let links = self.links.borrow();
            links.iter().filter(|link| link.is_healthy()).map(|l| l.address.clone()).collect()
        };
        self.until(|| addresses() != known).await;
        addresses()
    }

    async fn until(&self, holds: impl Fn() -> bool) {
        while !holds() {
            self.changed.notified().await;
        }
    }

    /// Returns whether the health of `link` is worse than `tolerated`, while another link is
    /// healthy and in better health than `link`.
    fn is_overtaken(&self, link: &Link, tolerated: Health) -> bool {
        let is_better = |other: &Rc<Link>| other.is_healthy() && other.health() < link.health();
        link.health() > tolerated && self.links.borrow().iter().any(is_better)
    }

    /// Completes when shared streams should move off `link`: either it has been worse than
    /// `tolerated` for `delay` while another link was better, or it has ended and another link is
    /// connected. A stopping etcd renews leases on its open streams for some more seconds.
    pub(super) async fn until_replaced(&self, link: &Link, tolerated: Health, delay: Duration) {
        let is_overtaken = || self.is_overtaken(link, tolerated);
        loop {
            self.until(|| link.has_ended() || is_overtaken()).await;
            if link.has_ended() {
                break;
            }
            if timeout(delay, self.until(|| link.has_ended() || !is_overtaken())).await.is_err() {
                return;
            }
        }
        sleep(LINGER).await;
        let _ = timeout(WAIT, self.until(|| self.is_connected())).await;
    }
}

#[cfg(test)]
mod tests;
