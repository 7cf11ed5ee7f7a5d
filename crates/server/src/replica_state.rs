//! What the threads of a source, and of a replica, share about replication. Not here: the links (`ports::feed`,
//! `replica`).

use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use etch_config::Config;
use etch_config::urls::Url;
use etch_member::peers::frames::Welcome;
use tokio::sync::Semaphore;

/// The databases that a source sends at once.
const COPIES_MAX: usize = 2;

/// A server as a source of replicas.
pub struct Source {
    /// Its description, without the size of its database.
    pub welcome: Welcome,
    /// A permit for each copy of the database.
    pub copies: Semaphore,
    client_urls: Vec<Url>,
}

impl Source {
    /// That of a server in this cluster.
    pub fn new(config: &Config, cluster: u64) -> Self {
        let welcome = Welcome {
            cluster,
            name: config.name.clone(),
            database_bytes: 0,
            heartbeat_ms: config.heartbeat_interval,
            election_ms: config.election_timeout,
            max_learners: config.max_learners,
            quota_bytes: config.quota_backend_bytes,
        };
        let client_urls = config.listen_client_urls.clone();
        Self { welcome, copies: Semaphore::new(COPIES_MAX), client_urls }
    }

    /// Whether a client port could be reached from this address; none is a Unix socket.
    pub fn is_open_to(&self, address: Option<IpAddr>) -> bool {
        let Some(address) = address else { return true };
        let is_local = |host: &str| {
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        let mut hosts =
            self.client_urls.iter().filter(|url| !url.is_unix()).filter_map(Url::split_host);
        hosts.any(|(host, _)| address.is_loopback() || !is_local(host))
    }
}

/// How far a replica is behind: the time that its last linearizable read took, or that the current one has taken.
#[derive(Default)]
pub struct Lag(Mutex<(Duration, Option<Instant>)>);

impl Lag {
    fn lock(&self) -> MutexGuard<'_, (Duration, Option<Instant>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the measurement, unless it runs.
    pub fn begin(&self) {
        self.lock().1.get_or_insert_with(Instant::now);
    }

    /// Ends it with the duration of a read.
    pub fn end(&self, took: Duration) {
        *self.lock() = (took, None);
    }

    /// The lag now.
    pub fn get(&self) -> Duration {
        let (last, since) = *self.lock();
        since.map_or(last, |since| since.elapsed().max(last))
    }
}
