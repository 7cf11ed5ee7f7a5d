//! The lease calls and their trait.

mod handle;
mod keeper;
mod silence;
mod stream;

use std::future::IntoFuture;
use std::sync::Arc;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use tokio::time::Instant;

use crate::call::hub::Hub;
use crate::call::{CallOptions, Core};
use crate::client::Client;
use crate::error::{Error, EtcdError, Result};
use crate::kv::BoxFuture;
pub use handle::KeepAlive;
pub(crate) use handle::{LeaseProbe, expiry_timer};

/// The calls of etcd's Lease service.
pub trait Lease: Send + Sync + 'static {
    /// Grants a lease.
    fn grant(
        &self,
        options: CallOptions,
        request: pb::LeaseGrantRequest,
    ) -> BoxFuture<Result<pb::LeaseGrantResponse>>;

    /// Revokes a lease, which deletes its keys.
    fn revoke(
        &self,
        options: CallOptions,
        request: pb::LeaseRevokeRequest,
    ) -> BoxFuture<Result<pb::LeaseRevokeResponse>>;

    /// How long a lease has left, and its keys.
    fn time_to_live(
        &self,
        options: CallOptions,
        request: pb::LeaseTimeToLiveRequest,
    ) -> BoxFuture<Result<pb::LeaseTimeToLiveResponse>>;

    /// Lists all leases.
    fn leases(
        &self,
        options: CallOptions,
        request: pb::LeaseLeasesRequest,
    ) -> BoxFuture<Result<pb::LeaseLeasesResponse>>;

    /// Keeps a lease alive. Resolves with the first response.
    fn keep_alive(&self, options: CallOptions, id: i64) -> BoxFuture<Result<KeepAlive>>;
}

/// The innermost `Lease` layer, which sends calls to the server.
pub(crate) struct CoreLease {
    core: Arc<Core>,
    hub: Arc<Hub<stream::Command>>,
}

impl CoreLease {
    pub fn new(core: Arc<Core>) -> CoreLease {
        CoreLease { core, hub: Arc::default() }
    }
}

macro_rules! unary {
    ($($name:ident $method:ident $request:ident $response:ident;)*) => {
        $(fn $name(
            &self,
            options: CallOptions,
            request: pb::$request,
        ) -> BoxFuture<Result<pb::$response>> {
            let core = self.core.clone();
            Box::pin(async move { core.call(&options, Method::$method, request).await })
        })*
    };
}

impl Lease for CoreLease {
    unary! {
        grant LeaseGrant LeaseGrantRequest LeaseGrantResponse;
        revoke LeaseRevoke LeaseRevokeRequest LeaseRevokeResponse;
        time_to_live LeaseTimeToLive LeaseTimeToLiveRequest LeaseTimeToLiveResponse;
        leases LeaseLeases LeaseLeasesRequest LeaseLeasesResponse;
    }

    fn keep_alive(&self, options: CallOptions, id: i64) -> BoxFuture<Result<KeepAlive>> {
        let limit = options.timeout;
        let mut kept = stream::keep(&self.hub, &self.core, options, id);
        let core = self.core.clone();
        Box::pin(async move {
            let first = async {
                match kept.next().await {
                    // If the lease is already gone at the first renewal, report "lease not found".
                    Some(Err(Error::LeaseLost(_))) | None => Err(EtcdError::LeaseNotFound.into()),
                    Some(answer) => answer,
                }
            };
            kept.first = core.within(limit, first).await?;
            Ok(kept)
        })
    }
}

/// A builder for a lease grant request. Await the builder to send the request.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let lease = client.lease_grant(30).await?;
/// client.put("here", "yes").lease(lease.id).await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct Grant {
    client: Client,
    request: pb::LeaseGrantRequest,
}

impl Grant {
    /// Gives the lease this id, instead of one that the server picks.
    pub fn id(mut self, id: i64) -> Grant {
        self.request.id = id;
        self
    }
}

impl IntoFuture for Grant {
    type Output = Result<pb::LeaseGrantResponse>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.client.lease.grant(self.client.options.clone(), self.request)
    }
}

/// Calls of the Lease service.
impl Client {
    /// Grants a lease that expires this many seconds after its last renewal.
    pub fn lease_grant(&self, ttl_seconds: i64) -> Grant {
        let request = pb::LeaseGrantRequest { ttl: ttl_seconds, id: 0 };
        Grant { client: self.clone(), request }
    }

    /// Revokes a lease, which deletes its keys.
    pub async fn lease_revoke(&self, id: i64) -> Result<pb::LeaseRevokeResponse> {
        self.lease.revoke(self.options.clone(), pb::LeaseRevokeRequest { id }).await
    }

    /// How many seconds a lease has left: -1 if there is no such lease.
    pub async fn lease_time_to_live(&self, id: i64) -> Result<pb::LeaseTimeToLiveResponse> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        self.lease.time_to_live(self.options.clone(), request).await
    }

    /// The remaining TTL of a lease, and its keys.
    pub async fn lease_keys(&self, id: i64) -> Result<pb::LeaseTimeToLiveResponse> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        self.lease.time_to_live(self.options.clone(), request).await
    }

    /// Lists all leases.
    pub async fn leases(&self) -> Result<pb::LeaseLeasesResponse> {
        self.lease.leases(self.options.clone(), pb::LeaseLeasesRequest {}).await
    }

    /// Renews a lease after each third of its TTL, until the returned handle is dropped. Leases share a stream.
    ///
    /// Fails with "lease not found" if there is no such lease, and with [`Error::Deadline`] if the
    /// first renewal times out.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<KeepAlive> {
        self.lease.keep_alive(self.options.clone(), id).await
    }

    /// Renews a lease once, and returns its new TTL in seconds.
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<i64> {
        let once = self.lease.keep_alive(self.options.clone(), id).await?;
        Ok(once.first().ttl)
    }

    /// Returns a clone of the client that sends lease calls through this layer.
    #[must_use]
    pub fn with_lease(&self, lease: Arc<dyn Lease>) -> Client {
        Client { lease, ..self.clone() }
    }

    /// The current lease layer, for another layer to wrap.
    pub fn lease(&self) -> Arc<dyn Lease> {
        self.lease.clone()
    }
}

/// Sleeps until `time`, or forever if `time` is `None`.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}
