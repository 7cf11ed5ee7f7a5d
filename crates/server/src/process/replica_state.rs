//! Replication state that is shared between threads: the state of a replica, a source's
//! settings, and the replicas that are looking for a source.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_cluster::health::{FailedCopies, Replica};
use etch_config::Config;
use etch_config::urls::Url;
use etch_member::auto_join::Credentials;
use etch_member::peers::frames::{SEARCHER, SEARCHER_POSITION, Welcome};
use etch_os::metrics::Counter;
use http::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use crate::process::state::Process;

/// The maximum number of concurrent database transfers to replicas.
const COPIES_MAX: usize = 2;

/// The state that a process with `--replica-of` shares with its request handlers.
pub struct ReplicaState {
    /// The state that every role has.
    pub process: Arc<Process>,
    /// The password of `--auto-join-password-file`.
    pub credentials: Credentials,
    /// How many times the replica has begun to copy the database of a source.
    pub copies: Counter,
    /// How far the replica is behind.
    pub lag: Lag,
    current: Mutex<ReplicaProgress>,
}

/// The mutable part of [`ReplicaState`], which the replica thread updates.
#[derive(Default)]
pub struct ReplicaProgress {
    /// The IDs of this replica and of its upstream sources, used to detect replication cycles.
    pub upstream: Vec<u64>,
    /// The name of the source.
    pub source: String,
    /// The quota of the last source, or 0 if there was no source yet.
    pub source_quota: i64,
    /// Whether the last source requires client certificates.
    pub source_needs_certificates: bool,
    /// The copies of the database that have failed since the replica last caught up.
    pub failed_copies: Option<FailedCopies>,
    /// The snapshot files in which the replica keeps discarded databases.
    pub kept_files: Vec<String>,
    /// Whether this replica has discarded data that must not be served. Its downstream replicas
    /// hold the same data, and must discard it too.
    pub has_withdrawn: bool,
}

impl ReplicaState {
    /// Creates the state and reads the password file.
    pub fn new(process: Arc<Process>) -> anyhow::Result<Arc<Self>> {
        let credentials = Credentials::new(&process.config, process.tls.caller.clone())?;
        let (copies, lag, current) = Default::default();
        Ok(Arc::new(Self { process, credentials, copies, lag, current }))
    }

    /// Locks the mutable state. The caller must release the guard promptly.
    pub fn current(&self) -> MutexGuard<'_, ReplicaProgress> {
        self.current.lock()
    }

    /// Returns the status of this replica, followed by that of its downstream replicas.
    pub fn replicas(&self) -> Vec<Replica> {
        let config = &self.process.config;
        let id = self.process.current().instance;
        let resources = self.process.current().resources.clone();
        let current = self.current();
        let mut us = Replica {
            id,
            name: config.name.clone(),
            source: current.source.clone(),
            client_urls: etch_config::urls::strings(&config.advertise_client_urls),
            version: env!("CARGO_PKG_VERSION").into(),
            lag_ms: self.lag.get().as_millis() as u64,
            failed_copies: current.failed_copies.clone(),
            kept_files: current.kept_files.clone(),
            resources,
            ..Replica::default()
        };
        drop(current);
        let Some(member) = self.process.member() else { return vec![us] };
        let known = member.view.source_heartbeat().map_or(0, |heartbeat| heartbeat.applied);
        us.lag_entries = known.max(member.view.committed()).saturating_sub(member.view.applied());
        us.revision = member.store.revision();
        us.is_stopping = member.lifecycle.progress().is_ending();
        [us].into_iter().chain(member.peers.links.replicas()).collect()
    }
}

/// The state that a server needs to feed replicas.
pub struct ReplicaFeedState {
    /// The template of the `Welcome` frame for new replicas. The fields that can change are filled
    /// in when the frame is sent.
    pub welcome: Welcome,
    /// Limits the concurrent database transfers to replicas.
    pub copies: Semaphore,
    /// Whether the feed is turned off (`--replica-feed=off`).
    pub is_off: bool,
    /// Whether a replica needs no password while authentication is off (`--replica-feed=any-peer`).
    pub is_open: bool,
    /// Held while a replica's password is compared with the password file, to limit the rate of guesses.
    pub password_check: tokio::sync::Mutex<()>,
    client_urls: Vec<Url>,
}

impl ReplicaFeedState {
    /// Creates the replication source state for a server in the cluster with ID `cluster`.
    pub fn new(config: &Config, cluster: u64) -> Self {
        let welcome = Welcome {
            cluster,
            name: config.name.clone(),
            database_bytes: 0,
            heartbeat_ms: config.heartbeat_interval,
            election_ms: config.election_timeout,
            max_learners: config.max_learners,
            quota_bytes: config.quota(),
            needs_certificates: config.client_tls.options.demands_certificates()
                && config.listen_client_urls.iter().any(Url::is_tls)
                && unguarded_urls(config).all(is_local),
            position: None,
        };
        Self {
            welcome,
            copies: Semaphore::new(COPIES_MAX),
            is_off: config.replica_feed == "off",
            is_open: config.replica_feed == "any-peer",
            password_check: tokio::sync::Mutex::default(),
            client_urls: config.listen_client_urls.clone(),
        }
    }

    /// Whether a client port could be reached from this address; none is a Unix socket.
    pub fn is_open_to(&self, address: Option<IpAddr>) -> bool {
        let Some(address) = address else { return true };
        self.client_urls
            .iter()
            .any(|url| !url.is_unix() && (address.is_loopback() || !is_local(url)))
    }
}

/// The URLs that serve keys to clients without a certificate.
pub fn unguarded_urls(config: &Config) -> impl Iterator<Item = &Url> {
    let urls = config
        .listen_client_urls
        .iter()
        .chain(&config.listen_client_http_urls)
        .chain(&config.listen_console_urls);
    urls.filter(|url| !url.is_tls() || !config.client_tls.options.demands_certificates())
}

/// Whether only this machine can reach a listen URL.
pub fn is_local(url: &Url) -> bool {
    let is_loopback =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    url.is_unix() || url.split_host().is_some_and(|(host, _)| is_loopback(host))
}

/// The replicas that have recently probed this process, by ID. The plan of a recovery names them.
#[derive(Default)]
pub struct SearchingReplicas(BTreeMap<u64, (Instant, Replica)>);

impl SearchingReplicas {
    /// How long a probe is remembered. A replica's search takes several seconds if sources are down.
    const AGE_MAX: Duration = Duration::from_secs(15);
    /// The maximum number of probing replicas that are remembered. Further replicas are ignored.
    const COUNT_MAX: usize = 128;
    /// The maximum size of each header that describes a replica. A longer header is ignored.
    const DESCRIPTION_BYTES_MAX: usize = 1024;

    /// Remembers the replica that the headers of a probe describe, if any.
    pub fn note(&mut self, headers: &HeaderMap) {
        let json = |name: &str| {
            let json = headers.get(name).filter(|json| json.len() <= Self::DESCRIPTION_BYTES_MAX);
            json.map_or(&[][..], |json| json.as_bytes())
        };
        let Ok(mut replica) = serde_json::from_slice::<Replica>(json(SEARCHER)) else { return };
        replica.position = serde_json::from_slice(json(SEARCHER_POSITION)).ok();
        self.0.retain(|id, (at, _)| *id != replica.id && at.elapsed() < Self::AGE_MAX);
        if self.0.len() < Self::COUNT_MAX {
            self.0.insert(replica.id, (Instant::now(), replica));
        }
    }

    /// Returns the replicas whose last probe is recent.
    pub fn list(&self) -> Vec<Replica> {
        let recent = self.0.values().filter(|(at, _)| at.elapsed() < Self::AGE_MAX);
        recent.map(|(_, replica)| replica.clone()).collect()
    }
}

/// How far a replica is behind: the time that its last linearizable read took, or that the current one has taken.
#[derive(Default)]
pub struct Lag(Mutex<(Duration, Option<Instant>)>);

impl Lag {
    /// Starts a lag measurement, unless one is already running.
    pub fn begin(&self) {
        self.0.lock().1.get_or_insert_with(Instant::now);
    }

    /// Ends the lag measurement. `took` is the duration of the linearizable read.
    pub fn end(&self, took: Duration) {
        *self.0.lock() = (took, None);
    }

    /// The lag now.
    pub fn get(&self) -> Duration {
        let (last, since) = *self.0.lock();
        since.map_or(last, |since| since.elapsed().max(last))
    }
}
