//! Replication state that is shared between threads: a source's settings, the replicas that
//! are looking for a source, and a replica's lag.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use etch_cluster::health::Replica;
use etch_config::Config;
use etch_config::urls::Url;
use etch_member::peers::frames::{SEARCHER, SEARCHER_POSITION, Welcome};
use etch_tls::Acceptor;
use http::HeaderMap;
use tokio::sync::Semaphore;

/// The maximum number of concurrent database transfers to replicas.
const COPIES_MAX: usize = 2;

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
    /// Whether a peer's certificate proves that the peer is no user.
    pub peer_trust: PeerTrust,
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
            peer_trust: PeerTrust::new(config),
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

/// Tells whether the peer ports could accept a user's certificate. If they could, a certificate is
/// not enough for `cluster init` or `cluster recover`.
pub struct PeerTrust {
    /// Whether the operator has declared that no user has a certificate that the peer port accepts,
    /// with a list of allowed names or with `--replica-feed=any-peer`.
    pub trusts_all_peers: bool,
    /// The TLS acceptors of the peer ports and of the client ports, if both use TLS.
    pub acceptors: OnceLock<(Arc<Acceptor>, Arc<Acceptor>)>,
}

impl PeerTrust {
    /// Reads the settings. The caller sets `acceptors` before it serves a peer port.
    pub fn new(config: &Config) -> Self {
        let peers = &config.peer_tls.options;
        let checks_names = !peers.allowed_cns.is_empty() || !peers.allowed_hostnames.is_empty();
        let trusts_all_peers = checks_names || config.replica_feed == "any-peer";
        Self { trusts_all_peers, acceptors: OnceLock::new() }
    }

    /// Whether a verified peer may be a user, because the peer ports and the client ports trust the same CA.
    pub fn may_admit_users(&self) -> bool {
        !self.trusts_all_peers
            && self
                .acceptors
                .get()
                .is_some_and(|(peers, clients)| peers.shares_authority_with(clients))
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
    fn lock(&self) -> MutexGuard<'_, (Duration, Option<Instant>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a lag measurement, unless one is already running.
    pub fn begin(&self) {
        self.lock().1.get_or_insert_with(Instant::now);
    }

    /// Ends the lag measurement. `took` is the duration of the linearizable read.
    pub fn end(&self, took: Duration) {
        *self.lock() = (took, None);
    }

    /// The lag now.
    pub fn get(&self) -> Duration {
        let (last, since) = *self.lock();
        since.map_or(last, |since| since.elapsed().max(last))
    }
}
