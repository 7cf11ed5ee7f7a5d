//! Keeps a link to each endpoint: dials, runs the health checks, replaces connections after a
//! GOAWAY, and makes waiting calls leave a member that does not serve.
//!
//! A health check runs every second. A link counts as dead only if no bytes arrive on it. While
//! calls have nowhere else to go, they wait on such a link, because its member may only be paused.

use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etch_net::Address;
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_rpc::client::Channel;
use tokio::sync::watch;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::connection::{Connection, SILENCE_MAX, silence};
use super::health::{Health, Problem, identify};
use super::link::Link;
use super::{FAILOVER_DELAY, Upstream};
use crate::grpc::metadata;

/// The minimum and maximum backoff between connection attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// The interval of health checks for a member that is serving.
const CHECK_SERVING: Duration = Duration::from_secs(1);
/// The interval of health checks for a member that is not serving.
const CHECK_OTHER: Duration = Duration::from_millis(500);
/// The interval of redialing while no member serves. Behind a load balancer, a new connection may
/// reach another member.
const REDIAL: Duration = Duration::from_secs(2);
/// How long calls wait on a lagging member before they are interrupted. The wait is long because
/// such a member still answers, and an interrupted write fails. Together with the 2 s needed to
/// detect the lag, this equals a member's own request timeout.
const LAG_PATIENCE: Duration = Duration::from_secs(5);
/// How many health checks in a row may meet silence while no other member serves. The link is closed
/// after the next one, about 30 s into the silence, so that clients can turn to another proxy.
const SILENT_CHECKS_MAX: u32 = 7;
const SILENT: &str = "the member has sent nothing for 4 s after a status request";

/// Takes a link out of use when its task ends or is aborted. Its running calls go on.
struct InUse<'a>(&'a Upstream, &'a Rc<Link>);

impl Drop for InUse<'_> {
    fn drop(&mut self) {
        self.0.links.borrow_mut().retain(|link| !Rc::ptr_eq(link, self.1));
        self.1.end();
    }
}

impl Upstream {
    /// Keeps a link to each of the endpoints. Each thread logs the links that it loses. Only the
    /// thread that `reports` also logs new links, failed attempts and the members' health.
    pub(in crate::grpc) async fn follow(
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
            self.cluster_ids.borrow_mut().set_endpoints(tasks.iter().map(|(address, _)| address));
            if endpoints.changed().await.is_err() {
                return;
            }
        }
    }

    async fn keep(self: Rc<Self>, address: Address, log: Logger) {
        let mut pause = BACKOFF.0;
        let mut better = None;
        loop {
            let dialed = match better.take() {
                Some(link) => Ok(link),
                None => self.dial(&address).await,
            };
            let mut was_used = false;
            let why = match dialed {
                Err(error) => error.to_string(),
                Ok(link) => tokio::select! {
                    why = self.supervise(link, &log, &mut was_used) => why,
                    link = self.find_better(&address) => {
                        better = Some(link);
                        continue;
                    }
                },
            };
            let log = if was_used { &self.log } else { &log };
            log_warn!(log, "no connection to an endpoint", "address" => address.text, "error" => why);
            pause = if was_used { BACKOFF.0 } else { (pause * 2).min(BACKOFF.1) };
            sleep(pause).await;
        }
    }

    /// Redials `address` while no member is healthy, and returns a link to a healthy member. Behind
    /// a load balancer, a new connection can reach a different member.
    async fn find_better(&self, address: &Address) -> Rc<Link> {
        let is_stuck = || self.is_connected() && self.healthy() == 0;
        loop {
            self.until(is_stuck).await;
            sleep(REDIAL).await;
            if is_stuck()
                && let Ok(link) = self.dial(address).await
                && link.check().await.is_ok()
            {
                // Wait for one more health check. If the whole cluster has just recovered, the old
                // connection becomes healthy too, and need not be replaced.
                sleep(CHECK_SERVING).await;
                if is_stuck() {
                    return link;
                }
            }
        }
    }

    async fn connect(&self, address: &Address) -> std::io::Result<Connection> {
        let socket = self.config.dialer.dial(address, b"h2").await?;
        Ok(Connection::spawn(Channel::new(socket, &address.authority, address.tls), &self.config))
    }

    async fn dial(&self, address: &Address) -> std::io::Result<Rc<Link>> {
        let main = self.connect(address).await?;
        Ok(Link::new(address.clone(), main, Arc::clone(&self.config), Rc::clone(&self.changed)))
    }

    /// Runs the health checks of a link and replaces its connections after a GOAWAY, until the link
    /// ends. Returns why it has ended. Sets `was_used` once the link is made available for calls.
    pub(super) async fn supervise(
        self: &Rc<Self>,
        link: Rc<Link>,
        log: &Logger,
        was_used: &mut bool,
    ) -> String {
        let _in_use = InUse(self, &link);
        spawn_local(Rc::clone(self).evacuate(Rc::clone(&link)));
        let why = tokio::select! {
            biased;
            why = self.until_contradicted(&link) => why,
            why = self.replace_connections(&link) => return why,
            why = self.keep_checking(&link, log, was_used) => why,
        };
        link.set_health(Health::Down);
        link.for_each(|connection| connection.close(&why));
        why
    }

    /// Runs the health checks until the member is silent or belongs to another cluster, and returns that reason.
    async fn keep_checking(&self, link: &Rc<Link>, log: &Logger, was_used: &mut bool) -> String {
        let address = &link.address.text;
        let mut logged = None;
        let mut silent_checks = 0;
        loop {
            link.until_open().await;
            let checked = tokio::select! {
                biased;
                checked = link.check() => checked,
                () = self.until_bypassed(link), if silent_checks > 0 => return SILENT.to_owned(),
            };
            if !matches!(checked, Err(Problem::Silent)) {
                self.record_cluster(link);
            }
            if let Some(why) = self.contradiction(link) {
                return why;
            }
            silent_checks =
                if matches!(checked, Err(Problem::Silent)) { silent_checks + 1 } else { 0 };
            let may_wait = *was_used && self.healthy() == 0 && silent_checks <= SILENT_CHECKS_MAX;
            let problem = match checked {
                Ok(()) => None,
                Err(Problem::Silent) if may_wait => Some(SILENT.to_owned()),
                Err(Problem::Silent) => return SILENT.to_owned(),
                Err(Problem::NotAsked) => logged.clone(),
                Err(Problem::Lagging) => Some("the member lags behind its leader".to_owned()),
                Err(Problem::Down(why)) => Some(why),
                Err(Problem::Leaderless) => Some("the member has no leader".to_owned()),
            };
            if !std::mem::replace(was_used, true) {
                log_info!(log, "connected with an endpoint", "address" => address);
                self.links.borrow_mut().push(Rc::clone(link));
                self.links.borrow_mut().sort_by_key(|link| link.address.text.clone());
                self.changed.notify_waiters();
            }
            match &problem {
                _ if problem == logged => {}
                Some(why) => {
                    log_warn!(log, "an endpoint does not serve", "address" => address, "error" => why);
                }
                None => log_info!(log, "an endpoint serves again", "address" => address),
            }
            logged = problem;
            link.retire_idle();
            if silent_checks == 0 {
                let is_serving = link.health() == Health::Serving;
                sleep(if is_serving { CHECK_SERVING } else { CHECK_OTHER }).await;
            }
        }
    }

    /// Completes when the calls on a silent link have a better way: another member serves, or the
    /// same endpoint answers on a new connection while the old connection stays silent.
    async fn until_bypassed(&self, link: &Link) {
        let redial = async {
            match self.dial(&link.address).await {
                Ok(new) if new.check().await.is_ok() => silence(&link.main(), CHECK_OTHER).await,
                _ => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.until(|| self.is_overtaken(link, Health::Busy)) => {}
            () = redial => {}
        }
    }

    /// Replaces the link's main connection after each graceful GOAWAY, for as long as the new
    /// connection reaches the same healthy member. Returns why that was not possible.
    async fn replace_connections(&self, link: &Link) -> String {
        loop {
            let spent = link.main().spent().await;
            if !spent.is_graceful() || !link.is_healthy() {
                return spent.to_string();
            }
            let connection = match self.connect(&link.address).await {
                Ok(connection) => connection,
                Err(error) => return format!("{spent}, and then: {error}"),
            };
            let metadata = metadata::for_checks();
            let is_same = match timeout(SILENCE_MAX, identify(&connection.channel, &metadata)).await
            {
                Ok(Ok(header)) => !link.identity.get().excludes(header),
                _ => false,
            };
            if !is_same || !link.is_healthy() {
                return spent.to_string();
            }
            link.replace_main(connection);
        }
    }

    /// Interrupts each call that gets nothing from an unhealthy member while another member is
    /// healthy. Runs until the link has ended and its last call has finished.
    async fn evacuate(self: Rc<Self>, link: Rc<Link>) {
        let is_overtaken = || self.is_overtaken(&link, Health::Busy);
        let interrupt = async {
            loop {
                self.until(is_overtaken).await;
                let health = link.health();
                let patience = if health >= Health::Down { FAILOVER_DELAY } else { LAG_PATIENCE };
                link.for_each(|connection| connection.channel.mark_calls());
                let has_changed = || !is_overtaken() || link.health() > health;
                if timeout(patience, self.until(has_changed)).await.is_err() {
                    link.for_each(|connection| connection.channel.interrupt_marked());
                }
            }
        };
        let finished = async {
            self.until(|| link.has_ended()).await;
            while link.has_calls() {
                sleep(CHECK_SERVING).await;
            }
        };
        tokio::select! {
            () = interrupt => {}
            () = finished => {}
        }
    }
}
