//! Usage tracking: the access log, the budgets of clients, and the counts of requests. Every
//! request is reported here when it ends, with its client, its keys and its result: unary calls by
//! `NetThreadState::end`, streams and the requests within them by `StreamCall` (both in `calls`).
//!
//! `Frontend::begin` records the keys that a request names (`Subject`) while it decodes the
//! request, but only if the access log, a budget or the counts need those keys.

mod access_log;
pub mod budgets;
mod busiest;
pub mod certificates;
pub mod holders;
pub mod load;
mod sampler;
mod sums;
pub mod traffic;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_api::levels::Levels;
use etch_api::{Code, Method};
use etch_config::Config;
use etch_member::metrics::Metrics;
use etch_member::thread_group::ThreadGroup;
use etch_os::logging::Logger;
use etch_raft_node::requests::{Claim, Subject};
use etch_rpc::Peer;

use self::access_log::AccessLog;
use self::budgets::{Budgets, CachedBudgets, Paid, Permit, SpaceReservation};
use self::certificates::ClientCertificates;
use self::traffic::Traffic;

/// The identity of a client, as far as it is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientIdentity<'a> {
    /// The user, while auth is on.
    pub user: Option<&'a str>,
    /// The common name of the connection's certificate.
    pub certificate: Option<&'a str>,
    /// The client's address; none on a Unix socket.
    pub address: Option<SocketAddr>,
}

impl<'a> ClientIdentity<'a> {
    /// The identity from a call's credentials and its connection.
    pub fn new(claim: &'a Claim, peer: &'a Peer) -> Self {
        let user = claim.user().ok().flatten().map(|user| &*user.username);
        let certificate = peer.common_name.as_deref().or(peer.noted_name.as_deref());
        // A certificate without a common name stands for a user without a name.
        let is_named = |name: &&str| !name.is_empty();
        Self {
            user: user.filter(is_named),
            certificate: certificate.filter(is_named),
            address: peer.remote,
        }
    }
}

/// A request that is about to run.
#[derive(Clone, Copy, Debug)]
pub struct RequestInfo<'a> {
    /// The method.
    pub method: Method,
    /// The client.
    pub who: ClientIdentity<'a>,
    /// The keys, lease or names in the request.
    pub subject: &'a Subject,
    /// Whether the client has permission for the request.
    pub is_permitted: bool,
    /// Bytes of the request.
    pub received: usize,
    /// When the request arrived.
    pub at: Instant,
}

/// The usage of a unary call in flight.
#[derive(Debug, Default)]
pub struct CallUsage {
    /// The keys, lease or names in the request.
    pub subject: Subject,
    /// Whether the client has permission for the request.
    pub is_permitted: Cell<bool>,
    /// Permits held against the client's limits until the answer has been sent.
    pub permits: RefCell<Vec<Permit>>,
    /// Space reserved in prefixes whose size is limited.
    pub adding: RefCell<Vec<SpaceReservation>>,
    /// Set once the call has waited for the rates of its budgets.
    pub paid: Option<Paid>,
    /// How long the call has waited for the rates of its budgets.
    pub delayed: Duration,
    /// The revision at which the call has changed keys.
    pub changed_at: Option<i64>,
}

/// A request that has ended.
#[derive(Clone, Copy, Debug)]
pub struct EndedRequest<'a> {
    /// The method.
    pub method: Method,
    /// False for a request within a streaming call, whose own end is reported separately.
    pub is_whole: bool,
    /// The client.
    pub who: ClientIdentity<'a>,
    /// The keys, lease or names in the request.
    pub subject: &'a Subject,
    /// The size of the request in bytes. For a stream, the total of all received messages.
    pub received: usize,
    /// The size of the response in bytes. For a stream, the total of all sent messages.
    pub sent: usize,
    /// How many keys match a range.
    pub matches: Option<i64>,
    /// The revision at which the request has changed keys, if it has changed any.
    pub changed_at: Option<i64>,
    /// The time from the request's arrival to its response.
    pub took: Duration,
    /// When the request ended.
    pub at: Instant,
    /// The status code.
    pub code: Code,
    /// The error message.
    pub error: &'a str,
}

#[cfg(test)]
impl<'a> EndedRequest<'a> {
    /// A range that has succeeded.
    pub fn range(subject: &'a Subject) -> Self {
        EndedRequest {
            method: Method::Range,
            is_whole: true,
            who: ClientIdentity::default(),
            subject,
            received: 7,
            sent: 1045,
            matches: None,
            changed_at: None,
            took: Duration::from_micros(123),
            at: Instant::now(),
            code: Code::Ok,
            error: "",
        }
    }
}

/// The access log, the budgets and the counts of a member.
pub struct UsageTracker {
    access_log: Option<AccessLog>,
    /// The limits of clients.
    pub budgets: Budgets,
    /// The counts for `etchctl top`.
    pub traffic: Traffic,
    /// The certificates that clients use.
    pub certificates: ClientCertificates,
}

impl UsageTracker {
    /// Opens the access log and the limits file, if the flags name them.
    pub fn new(
        config: &Config,
        metrics: &Arc<Metrics>,
        log: &Logger,
        threads: &ThreadGroup,
    ) -> anyhow::Result<Self> {
        let access_log = match config.open_access_log()? {
            None => None,
            Some(file) => {
                let metrics = Arc::clone(metrics);
                let log = log.clone();
                let started =
                    AccessLog::start(file, config.access_log_sample, metrics, log, threads);
                Some(started?)
            }
        };
        let levels = Levels::new(config.usage_separators.as_bytes(), config.usage_depth as usize);
        let traffic = Traffic::new(levels);
        let budgets = Budgets::open(&config.limits_file, log);
        Ok(Self { access_log, budgets, traffic, certificates: ClientCertificates::default() })
    }

    /// Whether the access log or the budgets need every request. If not, only those that `traffic` samples are
    /// recorded.
    pub fn records_all(&self) -> bool {
        self.access_log.is_some() || self.budgets.are_set()
    }

    /// Whether streams and the requests within them are recorded.
    pub fn records_streams(&self) -> bool {
        self.records_all() || self.traffic.is_on()
    }

    /// Flushes and closes the access log.
    pub fn close(&self) {
        if let Some(access_log) = &self.access_log {
            access_log.close();
        }
    }

    /// Charges a request that has ended to its budgets, and logs it.
    pub fn report(&self, cached: &RefCell<CachedBudgets>, ended: &EndedRequest<'_>) {
        self.budgets.charge(cached, ended);
        if let Some(access_log) = &self.access_log {
            access_log.record(ended);
        }
    }
}
