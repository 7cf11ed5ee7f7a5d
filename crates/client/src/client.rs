//! The client's handle: connecting, options and endpoints.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use futures_util::future::BoxFuture;

use crate::bytes::IntoBytes;
use crate::call::{CallOptions, Core};
use crate::config::address::{self, Address};
use crate::config::{Config, Policy};
use crate::error::{Error, Result};
use crate::kv::{self, Bound, Compact, CoreKv, Delete, Get, Kv, Put, Txn};
use crate::lease::{CoreLease, Lease};
use crate::net::balancer::Balancer;
use crate::net::dial::{Dialer, Route};
use crate::net::srv;
use crate::watch::{CoreWatcher, Watcher};

/// The timeout for one automatic update of the endpoints from the member list.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// A client. Clones are cheap and share the connections, which close when the last clone is dropped.
///
/// Dropping a future or stream that the client has returned cancels the call, on the server too.
///
/// Any runtime can use the client, but **the runtime that has called [`Client::connect`] must keep
/// running**. That runtime drives the connections, watches and lease renewals, and releases dropped
/// locks. A current-thread runtime runs only during `block_on`.
///
/// # The cluster ID
///
/// A member that has lost its data can start an empty cluster with another ID. The client refuses
/// the responses of another cluster with [`Error::ClusterMismatch`]. A new client takes the ID of its
/// first response. If more than half of its endpoints have another ID, it soon takes that ID instead.
///
/// Once more than half of the endpoints have given the ID, the client stops sending calls to an endpoint
/// that has answered with another ID, until that endpoint is repaired. The ID then changes only for a
/// restore:
///
/// - An endpoint that has answered for the client's cluster has the new ID.
/// - More than half of the endpoints have the new ID, or all other endpoints are silent for 3 s. In the
///   second case, the client returns to the old ID if more than half of the endpoints give it again.
/// - The new revision is above 1,000,000, and above each revision that the client has seen. The restores
///   in etch's manual raise the revision that far. Otherwise calls fail until the program restarts.
///
/// When the ID changes, calls continue. All sessions, lease renewals and watches from before end with
/// [`Error::ClusterMismatch`], because a restored lease may have lost its lock.
///
/// **Only watches notice a loss of data that keeps the ID.** The ID comes from the peer URLs and
/// `--initial-cluster-token`. So it stays if a single server or a whole cluster starts empty with its
/// usual flags, or is restored without a new token. A recovery from a lost quorum can keep it too. A watch
/// then ends with [`Error::RevisionFell`], unless the cluster has reached the old revision again. Other
/// calls succeed, and a lock can have two holders, so restart a program that holds locks.
///
/// ```
/// use etch_client::Client;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let served = cluster.client().await?;
/// let client = Client::connect(["127.0.0.1:2379"]).await?;
/// # let client = served;
/// client.put("greeting", "hello").await?;
/// let answer = client.get("greeting").await?;
/// assert_eq!(answer.kvs[0].value, "hello");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) core: Arc<Core>,
    pub(crate) kv: Arc<dyn Kv>,
    pub(crate) lease: Arc<dyn Lease>,
    pub(crate) watcher: Arc<dyn Watcher>,
    pub(crate) options: CallOptions,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.endpoints())
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client from a list of endpoints or a [`Config`].
    ///
    /// Connections are opened in the background. This function waits only for the lookup of `srv:`
    /// endpoints, for the login of a user, and for the version check of `reject_old_cluster`.
    pub async fn connect(config: impl Into<Config>) -> Result<Client> {
        Client::open_boxed(config.into(), Policy::APPLICATION).await
    }

    /// Creates a client for etch's own programs. If no endpoint is reachable, calls fail with
    /// `Error::Unreachable`, which has a `DialFault` for each endpoint. A timeout is always
    /// `Error::Deadline`, and the client never takes a new cluster ID.
    #[doc(hidden)]
    pub async fn connect_internal(config: Config, route: Route) -> Result<Client> {
        Client::open_boxed(config, Policy::internal(route)).await
    }

    /// Boxes the future of `open`, so that the client's tasks are compiled only once. The body of
    /// an `async fn` is otherwise compiled in each crate that awaits it.
    fn open_boxed(config: Config, policy: Policy) -> BoxFuture<'static, Result<Client>> {
        Box::pin(Client::open(config, policy))
    }

    async fn open(mut config: Config, policy: Policy) -> Result<Client> {
        config.limit_durations();
        config.check()?;
        let endpoints = srv::expand(&config.endpoints).await?;
        let addresses = addresses(&endpoints, &config)?;
        let balancer = Balancer::new(addresses, Dialer::new(&config, policy), config.dial_timeout);
        let options = CallOptions::default().require_leader(config.require_leader);
        let core = Arc::new(Core::new(config, balancer));
        if !policy.has_fixed_cluster_id {
            core.confirm_cluster();
        }
        core.await_repairs();
        let kv: Arc<dyn Kv> = Arc::new(CoreKv(core.clone()));
        let lease: Arc<dyn Lease> = Arc::new(CoreLease::new(core.clone()));
        let watcher: Arc<dyn Watcher> = Arc::new(CoreWatcher::new(core.clone()));
        let client = Client { core, kv, lease, watcher, options };
        client.log_in().await?;
        if client.core.config.reject_old_cluster {
            client.check_versions().await?;
        }
        let interval = client.core.config.auto_sync_interval;
        if !interval.is_zero() {
            client.core.runtime.spawn(auto_sync(Arc::downgrade(&client.core), interval));
        }
        Ok(client)
    }

    /// Whether the client has a token. A login gives none while authentication is off.
    #[doc(hidden)]
    pub fn has_token(&self) -> bool {
        self.core.tokens.current().is_some()
    }

    /// Ends the calls, streams and connections of the client and all its clones.
    pub fn close(&self) {
        self.core.close();
    }

    /// Whether [`Client::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.core.is_closed()
    }

    /// Returns a clone of the client with a timeout for each of its calls.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        self.with_options(self.options.clone().timeout(timeout))
    }

    /// Returns a clone of the client whose calls and streams fail on a member without a leader.
    #[must_use]
    pub fn with_require_leader(&self) -> Client {
        self.with_options(self.options.clone().require_leader(true))
    }

    /// Returns a clone of the client whose reads leave a member that is cut off from the cluster, as
    /// all watches do. Such a member delays reads.
    pub(crate) fn seeking_leader(&self) -> Client {
        self.with_options(CallOptions { seeks_leader: true, ..self.options.clone() })
    }

    /// Returns a clone of the client for calls that do no harm if they are applied twice. They move
    /// to another member if their member fails, has no leader, or is silent.
    pub(crate) fn repeating(&self) -> Client {
        self.with_options(CallOptions { repeats: true, seeks_leader: true, ..self.options.clone() })
    }

    /// Returns a clone of the client whose snapshots skip damaged keys, and contain only the newest
    /// version of every other key. etcd ignores this option.
    #[must_use]
    pub fn with_skip_damaged(&self) -> Client {
        self.with_options(CallOptions { skip_damaged: true, ..self.options.clone() })
    }

    /// Returns a clone of the client with these options for each of its calls.
    #[must_use]
    pub fn with_options(&self, options: CallOptions) -> Client {
        Client { options, ..self.clone() }
    }

    /// Returns a clone of the client that sends KV calls through this layer.
    #[must_use]
    pub fn with_kv(&self, kv: Arc<dyn Kv>) -> Client {
        Client { kv, ..self.clone() }
    }

    /// The current KV layer, for another layer to wrap.
    pub fn kv(&self) -> Arc<dyn Kv> {
        self.kv.clone()
    }

    /// The options of this handle's calls.
    pub fn options(&self) -> &CallOptions {
        &self.options
    }

    fn bound(&self) -> Bound {
        Bound { kv: self.kv.clone(), options: self.options.clone() }
    }

    /// Reads a key or a range.
    pub fn get(&self, key: impl IntoBytes) -> Get<Bound> {
        kv::get(key).bind(self.bound())
    }

    /// Writes a key.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Put<Bound> {
        kv::put(key, value).bind(self.bound())
    }

    /// Deletes a key or a range.
    pub fn delete(&self, key: impl IntoBytes) -> Delete<Bound> {
        kv::delete(key).bind(self.bound())
    }

    /// Begins a transaction: comparisons choose one of two branches, which runs atomically.
    pub fn txn(&self) -> Txn<Bound> {
        kv::txn().bind(self.bound())
    }

    /// Drops the history before this revision.
    pub fn compact(&self, revision: i64) -> Compact<Bound> {
        let request = pb::CompactionRequest { revision, physical: false };
        Compact { to: self.bound(), request }
    }

    /// The endpoints that calls go to now.
    pub fn endpoints(&self) -> Vec<String> {
        self.core.balancer.endpoints().iter().map(|e| e.address.text.clone()).collect()
    }

    /// Replaces the endpoints. Endpoints that are also in the new list keep their connections. On a
    /// removed endpoint, running calls finish, and watches and lease renewals move to another
    /// endpoint.
    ///
    /// An empty list or an invalid endpoint is an error, and changes nothing.
    pub fn set_endpoints<E: Into<String>>(
        &self,
        endpoints: impl IntoIterator<Item = E>,
    ) -> Result<()> {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        self.core.set_endpoints(&endpoints)
    }

    /// Like [`Client::set_endpoints`], for a selection from a list of `listed` endpoints. A majority for
    /// a cluster ID is a majority of the whole list. It may change in any release.
    #[doc(hidden)]
    pub fn select_endpoints(&self, selected: &[String], listed: usize) -> Result<()> {
        self.core.listed_endpoints.store(listed, Ordering::Relaxed);
        self.core.set_endpoints(selected)
    }

    /// Asks the cluster for its members, and takes their client URLs as the endpoints. Learners and members that
    /// have not started are left out.
    pub async fn sync(&self) -> Result<()> {
        self.core.sync(&self.options).await
    }

    /// Logs in to get the first auth token, if a user is configured. The dial timeout applies.
    async fn log_in(&self) -> Result<()> {
        let options = CallOptions::default();
        let asking = self.core.renew_token(&options, 0);
        let limit = Some(self.core.config.dial_timeout).filter(|limit| !limit.is_zero());
        self.core.within(limit, asking).await.map(|_| ())
    }

    async fn check_versions(&self) -> Result<()> {
        for endpoint in self.endpoints() {
            let limit = self.core.config.dial_timeout;
            let asking = if limit.is_zero() { self.clone() } else { self.with_timeout(limit) };
            let version = asking.status(endpoint).await?.version;
            let mut numbers = version.split('.').map(|n| n.parse::<u32>().unwrap_or(0));
            if (numbers.next(), numbers.next()) < (Some(3), Some(6)) {
                return Err(Error::OldCluster(version));
            }
        }
        Ok(())
    }
}

impl Core {
    /// Sends calls to these endpoints from now on.
    pub fn set_endpoints(&self, endpoints: &[String]) -> Result<()> {
        if endpoints.is_empty() {
            return Err(Error::Invalid("the list of endpoints is empty".into()));
        }
        let addresses = addresses(endpoints, &self.config)?;
        if !self.is_closed() {
            self.balancer.replace(addresses);
        }
        Ok(())
    }

    async fn sync(&self, options: &CallOptions) -> Result<()> {
        let request = pb::MemberListRequest { linearizable: true };
        let answer: pb::MemberListResponse =
            self.call(options, Method::MemberList, request).await?;
        let started = answer.members.into_iter().filter(|m| !m.name.is_empty() && !m.is_learner);
        let endpoints: Vec<String> = started.flat_map(|member| member.client_ur_ls).collect();
        tracing::debug!(?endpoints, "endpoints from the members");
        self.set_endpoints(&endpoints)
    }
}

impl From<String> for Config {
    fn from(endpoint: String) -> Config {
        Config::new([endpoint])
    }
}

impl From<&str> for Config {
    fn from(endpoint: &str) -> Config {
        Config::new([endpoint])
    }
}

impl<E: Into<String>> From<Vec<E>> for Config {
    fn from(endpoints: Vec<E>) -> Config {
        Config::new(endpoints)
    }
}

impl<E: Into<String>, const N: usize> From<[E; N]> for Config {
    fn from(endpoints: [E; N]) -> Config {
        Config::new(endpoints)
    }
}

fn addresses(endpoints: &[String], config: &Config) -> Result<Vec<Address>> {
    endpoints.iter().map(|e| address::parse(e, config.tls.is_some())).collect()
}

/// Periodically replaces the endpoints by the members' URLs, until the client is dropped.
async fn auto_sync(core: Weak<Core>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let Some(core) = core.upgrade() else { return };
        if core.is_closed() {
            return;
        }
        let options = CallOptions::default().timeout(SYNC_TIMEOUT);
        if let Err(error) = core.sync(&options).await {
            tracing::info!(%error, "the endpoints could not be synchronized");
        }
    }
}
