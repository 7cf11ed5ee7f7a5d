//! One thread's connections to the cluster's endpoints, and load balancing among them.
//!
//! A connection is used as long as status requests are answered in time: a stopped process accepts connections and stays
//! silent. A member without a leader is used only if no other is connected. The same holds for a learner, a member that lags,
//! and one that is silent while a client defragments.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::pb::etcdserverpb::request_op::Request as Operation;
use etch_api::pb::etcdserverpb::{
    MemberListRequest, RangeRequest, RequestOp, StatusResponse, TxnRequest,
};
use etch_api::{Error, Method};
use etch_host::logging::Logger;
use etch_host::{log_info, log_warn};
use etch_net::Address;
use etch_rpc::client::{Answer, Channel, Failed, Metadata};
use etch_rpc::{Code, Status};
use prost::Message as _;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::config::UpstreamConfig;
use super::dial::Socket;
use super::{cache, metadata};

/// The minimum and maximum backoff between connection attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// The intervals of status requests to a serving and to a non-serving member, and the timeout of
/// these requests.
const CHECK_SERVING: Duration = Duration::from_secs(1);
const CHECK_OTHER: Duration = Duration::from_millis(500);
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);
/// A member that takes longer than this to reach the leader's commit index counts as not serving.
const LAG_MAX: Duration = Duration::from_secs(2);
/// The interval of redialing while no member serves. Behind a load balancer, a new connection may
/// reach another member.
const REDIAL: Duration = Duration::from_secs(2);
/// How long a call waits for an endpoint.
const WAIT: Duration = Duration::from_secs(10);
/// How long shared streams stay after a GOAWAY, for the last responses of a stopping member.
const LINGER: Duration = Duration::from_millis(100);

/// The connections of one thread.
pub(super) struct Upstream {
    upstream_config: Arc<UpstreamConfig>,
    log: Logger,
    /// Sorted by address, so that all threads agree on the first.
    links: RefCell<Vec<Rc<Link>>>,
    turn: Cell<usize>,
    changed: Rc<Notify>,
}

/// A connection to one endpoint. It gets calls once it has answered a status request.
pub(super) struct Link {
    pub(super) address: Address,
    channel: Channel,
    driver: AbortHandle,
    /// Additional connections, opened when `channel` reaches the member's limit of concurrent
    /// streams.
    extras: RefCell<Vec<(Channel, AbortHandle)>>,
    upstream_config: Arc<UpstreamConfig>,
    serves: Cell<bool>,
    /// The version in the member's `Status` response, or empty if it is unknown.
    pub(super) version: RefCell<String>,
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
}

impl<'a> Request<'a> {
    /// Creates a retryable read request that the proxy sends on its own behalf.
    pub(super) fn own(method: Method, metadata: &'a Metadata, message: &'a Bytes) -> Self {
        Self { method, metadata, message, deadline: None, whole: usize::MAX, is_repeatable: true }
    }
}

/// The message, or the beginning of a large one.
pub(super) fn front(answer: &Answer) -> &Bytes {
    let (Answer::Whole(bytes) | Answer::Large(bytes, _)) = answer;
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

impl Drop for Link {
    fn drop(&mut self) {
        self.channel.retire();
    }
}

impl Link {
    /// Returns whether the member completes a linearizable read within `LAG_MAX`. Uses
    /// `MemberList`, which waits for the read index before it checks authentication, and reads no
    /// key.
    async fn keeps_up(&self, metadata: &Metadata) -> bool {
        let message = MemberListRequest { linearizable: true }.encode_to_vec().into();
        let asked = attempt(
            &self.channel,
            &Request::own(Method::MemberList, metadata, &message),
            usize::MAX,
        );
        timeout(LAG_MAX, asked)
            .await
            .is_ok_and(|answer| !answer.is_err_and(|failed| is_members_fault(&failed.into())))
    }

    /// Whether the member can answer all calls, as far as is known: it has a leader, keeps up with
    /// the leader, and is not a learner.
    pub(super) fn serves(&self) -> bool {
        self.serves.get() && self.channel.is_open()
    }

    /// Whether the member was still serving when the connection ended or got a GOAWAY.
    pub(super) fn has_served_to_the_end(&self) -> bool {
        self.serves.get() && !self.channel.is_open()
    }

    fn set_serves(&self, serves: bool) {
        if self.serves.replace(serves) != serves {
            self.changed.notify_waiters();
        }
    }

    /// Marks the member as not serving if a call's `status` shows that, without waiting for the
    /// next status request.
    pub(super) fn note(&self, status: &Status) {
        if is_unprocessed(status) || Error::from_message(&status.message) == Some(Error::NoLeader) {
            self.set_serves(false);
        }
    }

    /// Whether the member runs a release of etcd that can answer a progress request before it has
    /// sent the events.
    pub(super) fn has_early_progress(&self) -> bool {
        let version = self.version.borrow();
        let mut numbers = version.split(['.', '-']).map(|number| number.parse::<u32>().ok());
        let numbers = [(); 3].map(|()| numbers.next().flatten());
        matches!(
            numbers,
            [Some(3), Some(..4), _]
                | [Some(3), Some(4), Some(..31)]
                | [Some(3), Some(5), Some(..13)]
        )
    }

    /// Returns a connection with a free stream, and opens an extra connection if necessary. The
    /// main connection reserves one stream for status requests.
    pub(super) fn channel(&self) -> Channel {
        if self.channel.room() > 1 || !self.channel.is_open() {
            return self.channel.clone();
        }
        let mut extras = self.extras.borrow_mut();
        extras.retain(|(channel, _)| channel.is_open());
        let free = extras.iter().position(|(channel, _)| channel.room() > 0);
        if free.is_none() && extras.len() < self.upstream_config.extra_connections {
            let (upstream_config, address) =
                (Arc::clone(&self.upstream_config), self.address.clone());
            let dial = async move {
                upstream_config.dialer.dial(&address, b"h2", &Logger::discard()).await
            };
            let (channel, driver) = self.channel.sibling(dial);
            extras.push((channel, spawn_local(driver).abort_handle()));
        }
        free.map_or(extras.last(), |at| extras.get(at))
            .map_or(&self.channel, |(channel, _)| channel)
            .clone()
    }

    /// Closes the idle extra connections. If `all` is set, busy ones are closed too once their
    /// calls finish.
    fn retire_extras(&self, all: bool) {
        let extras = self.extras.borrow();
        extras
            .iter()
            .filter(|(channel, _)| all || !channel.is_busy())
            .for_each(|(channel, _)| channel.retire());
    }
}

fn attempt(
    channel: &Channel,
    request: &Request<'_>,
    max: usize,
) -> impl Future<Output = Result<Answer, Failed>> + use<> {
    let call = channel.call(request.method.path(), request.metadata, request.deadline);
    call.send(request.message.clone());
    call.finish();
    call.answer(request.whole, max)
}

/// Takes a link out of use when its task ends or is aborted. Its running calls go on.
struct InUse<'a>(&'a Upstream, &'a Rc<Link>);

impl Drop for InUse<'_> {
    fn drop(&mut self) {
        self.1.channel.retire();
        self.1.retire_extras(true);
        self.0.links.borrow_mut().retain(|link| !Rc::ptr_eq(link, self.1));
        self.0.changed.notify_waiters();
    }
}

impl Upstream {
    pub(super) fn new(upstream_config: Arc<UpstreamConfig>, log: Logger) -> Rc<Self> {
        Rc::new(Self {
            upstream_config,
            log,
            links: <_>::default(),
            turn: Cell::new(0),
            changed: Rc::default(),
        })
    }

    /// Keeps a connection to each of the endpoints. Only one thread `reports` its connections in the log.
    pub(super) async fn follow(
        self: Rc<Self>,
        mut endpoints: watch::Receiver<Vec<Address>>,
        reports: bool,
    ) {
        let mut tasks: Vec<(Address, AbortHandle)> = Vec::new();
        loop {
            let wanted = endpoints.borrow_and_update().clone();
            tasks
                .extract_if(.., |(address, _)| !wanted.contains(address))
                .for_each(|(_, task)| task.abort());
            for address in wanted {
                if tasks.iter().all(|(known, _)| *known != address) {
                    let log = if reports { self.log.clone() } else { Logger::discard() };
                    let task = spawn_local(Rc::clone(&self).keep(address.clone(), log));
                    tasks.push((address, task.abort_handle()));
                }
            }
            if endpoints.changed().await.is_err() {
                return;
            }
        }
    }

    /// Sends a unary call. A repeatable call is retried on another endpoint if its endpoint fails.
    /// Any other call is retried only if it certainly was not processed.
    pub(super) async fn unary(&self, request: Request<'_>) -> Result<Answer, Status> {
        self.check(request.message)?;
        let _defragmenting = (request.method == Method::Defragment)
            .then(|| Arc::clone(&self.upstream_config.defragmenting));
        // Clients compare a member's counters between responses, so the same member is asked each time.
        let first = if request.method == Method::Top { 0 } else { self.next_turn() };
        let mut tried = 0;
        loop {
            let link = self.pick(first.wrapping_add(tried)).await?;
            let failed =
                match attempt(&link.channel(), &request, self.upstream_config.max_recv).await {
                    Ok(answer) => return Ok(answer),
                    Err(failed) => failed,
                };
            tried += 1;
            self.allow_retry(&link, failed, request.is_repeatable, tried)?;
        }
    }

    /// Returns the error unless a call that has failed `tried` times may go to the next endpoint.
    pub(super) fn allow_retry(
        &self,
        link: &Link,
        failed: Failed,
        is_repeatable: bool,
        tried: usize,
    ) -> Result<(), Status> {
        let is_unseen = matches!(failed, Failed::Unseen(_));
        let status = Status::from(failed);
        link.note(&status);
        let is_safe = is_unseen
            || is_unprocessed(&status)
            || (is_repeatable && status.code == Code::Unavailable);
        if is_safe && tried <= self.links.borrow().len().max(1) { Ok(()) } else { Err(status) }
    }

    /// Checks that the caller may read a range, and returns the current revision. The range is sent
    /// in the branch of a transaction that is not taken, so no key is read.
    pub(super) async fn check_read(
        &self,
        metadata: &Metadata,
        (key, range_end): (Bytes, Bytes),
        serializable: bool,
    ) -> Result<i64, Status> {
        let range = RangeRequest { key, range_end, limit: 1, serializable, ..<_>::default() };
        let failure = vec![RequestOp { request: Some(Operation::RequestRange(range)) }];
        let message = TxnRequest { failure, ..<_>::default() }.encode_to_vec().into();
        Ok(cache::revision(front(
            &self.unary(Request::own(Method::Txn, metadata, &message)).await?,
        )))
    }

    /// Checks the size limit for sending.
    pub(super) fn check(&self, message: &Bytes) -> Result<(), Status> {
        let (len, max) = (message.len(), self.upstream_config.max_send);
        if len <= max {
            return Ok(());
        }
        let why = format!("trying to send message larger than max ({len} vs. {max})");
        Err(Status::new(Code::ResourceExhausted, why))
    }

    fn next_turn(&self) -> usize {
        self.turn.replace(self.turn.get().wrapping_add(1))
    }

    /// The next connection in the round robin; waits for one.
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

    fn connected(&self, turn: usize) -> Option<Rc<Link>> {
        let links = self.links.borrow();
        let choose = |fits: fn(&&Rc<Link>) -> bool| {
            let mut fitting = links.iter().filter(fits);
            fitting.nth(turn.checked_rem(fitting.clone().count())?).cloned()
        };
        choose(|link| link.serves()).or_else(|| choose(|link| link.channel.is_open()))
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected(0).is_some()
    }

    /// The number of endpoints that answer all calls.
    pub(super) fn serving(&self) -> usize {
        self.links.borrow().iter().filter(|link| link.serves()).count()
    }

    async fn until(&self, holds: impl Fn() -> bool) {
        while !holds() {
            self.changed.notified().await;
        }
    }

    /// Completes when `link` has not been serving for `delay` while another link has. A closing
    /// link keeps its last serving state.
    pub(super) async fn until_overtaken(&self, link: &Link, delay: Duration) {
        let is_worse = || !link.serves.get() && self.serving() > 0;
        loop {
            self.until(is_worse).await;
            if timeout(delay, self.until(|| !is_worse())).await.is_err() {
                return;
            }
        }
    }

    /// Completes when shared streams should move off `link`: either it has not been serving for
    /// `delay` while another link has, or it is closing and another link is connected. A stopping
    /// etcd renews leases on its open streams for some more seconds.
    pub(super) async fn until_replaced(&self, link: &Link, delay: Duration) {
        tokio::select! {
            biased;
            () = link.channel.spent() => {}
            () = self.until_overtaken(link, delay) => return,
        }
        sleep(LINGER).await;
        let _ = timeout(WAIT, self.until(|| self.is_connected())).await;
    }

    async fn keep(self: Rc<Self>, address: Address, log: Logger) {
        let (mut pause, mut better) = (BACKOFF.0, None);
        loop {
            let dialed = match better.take() {
                Some(link) => Ok(link),
                None => self.dial(&address).await,
            };
            let connected = || {
                pause = BACKOFF.0;
                log_info!(log, "connected with an endpoint", "address" => address.text);
            };
            let why = match dialed {
                Err(error) => error.to_string(),
                Ok(link) => tokio::select! {
                    why = self.live(link, connected) => why.to_owned(),
                    link = self.find_better(&address) => {
                        better = Some(link);
                        continue;
                    }
                },
            };
            log_warn!(log, "no connection to an endpoint", "address" => address.text, "error" => why);
            sleep(pause).await;
            pause = (pause * 2).min(BACKOFF.1);
        }
    }

    /// Redials `address` while no member serves, and returns a link to a serving member. Behind a
    /// load balancer, a new connection can reach a different member.
    async fn find_better(&self, address: &Address) -> Rc<Link> {
        let is_stuck = || self.is_connected() && self.serving() == 0;
        loop {
            self.until(is_stuck).await;
            sleep(REDIAL).await;
            if is_stuck()
                && let Ok(link) = self.dial(address).await
                && self.ask_status(&link).await
                && link.serves()
            {
                // If the cluster has just recovered, the old connection is as good.
                sleep(CHECK_SERVING).await;
                if is_stuck() {
                    return link;
                }
            }
        }
    }

    async fn dial(&self, address: &Address) -> std::io::Result<Rc<Link>> {
        Ok(self.open(
            address.clone(),
            self.upstream_config.dialer.dial(address, b"h2", &self.log).await?,
        ))
    }

    fn open(&self, address: Address, socket: Box<dyn Socket>) -> Rc<Link> {
        let (channel, driver) = Channel::new(socket, &address.authority, address.tls);
        Rc::new(Link {
            address,
            channel,
            driver: spawn_local(driver).abort_handle(),
            extras: <_>::default(),
            upstream_config: Arc::clone(&self.upstream_config),
            serves: Cell::new(false),
            version: <_>::default(),
            changed: Rc::clone(&self.changed),
        })
    }

    /// Uses one connection until it takes no more calls, and returns why.
    async fn live(&self, link: Rc<Link>, connected: impl FnOnce()) -> &'static str {
        let _in_use = InUse(self, &link);
        let checks = async {
            let mut connected = Some(connected);
            while self.ask_status(&link).await {
                if let Some(connected) = connected.take() {
                    connected();
                    self.links.borrow_mut().push(Rc::clone(&link));
                    self.links.borrow_mut().sort_by_key(|link| link.address.text.clone());
                    self.changed.notify_waiters();
                }
                link.retire_extras(false);
                sleep(if link.serves() { CHECK_SERVING } else { CHECK_OTHER }).await;
            }
        };
        let why = tokio::select! {
            biased;
            () = link.channel.spent() => {
                return if link.channel.is_busy() { "the connection takes no more calls" } else { "the connection ended" };
            }
            () = checks => "no answer to the question how it is in time",
            () = self.ping(&link.channel) => "no answer to a ping in time",
        };
        link.driver.abort();
        link.extras.borrow().iter().for_each(|(_, driver)| driver.abort());
        why
    }

    /// Sends a status request and updates whether the link serves. Returns `false` if the request
    /// times out while no `Defragment` call is running.
    async fn ask_status(&self, link: &Link) -> bool {
        let (metadata, message) = (metadata::for_checks(), Bytes::new());
        let asked =
            attempt(&link.channel, &Request::own(Method::Status, &metadata, &message), usize::MAX);
        let has_leader = match timeout(CHECK_TIMEOUT, asked).await {
            // etcd does not answer before it has defragmented its database.
            Err(_) if Arc::strong_count(&self.upstream_config.defragmenting) > 1 => false,
            Err(_) => return false,
            Ok(Ok(answer)) => {
                let status = StatusResponse::decode(&front(&answer)[..]).unwrap_or_default();
                link.version.replace(status.version);
                status.leader != 0 && !status.is_learner
            }
            Ok(Err(failed)) => Status::from(failed).code != Code::Unavailable,
        };
        link.set_serves(has_leader && link.keeps_up(&metadata).await);
        true
    }

    /// Returns when a ping is not answered, if the flags ask for pings.
    async fn ping(&self, channel: &Channel) {
        let Some((every, limit)) = self.upstream_config.keepalive else {
            return std::future::pending().await;
        };
        loop {
            sleep(every).await;
            let is_due = self.upstream_config.permit_without_stream || channel.is_busy();
            if is_due && timeout(limit, channel.ping()).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;
