//! Service discovery. Each endpoint is a key under the service's name, in the format of Go's `naming/endpoints`.

use std::collections::BTreeMap;

use bytes::Bytes;
use etch_api::pb::mvccpb::KeyValue;
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::error::{Error, EtcdError, Result};
use crate::kv::{BoxStream, Op, delete, put};
use crate::mirror::{PrefixStream, PrefixUpdate};
use crate::{Code, Event, EventType};

/// Where a service can be reached.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Endpoint {
    /// The network address, such as `10.0.0.1:8080`.
    pub addr: String,
    /// Data that the application defines.
    pub metadata: serde_json::Value,
}

impl Endpoint {
    /// An endpoint without metadata.
    pub fn new(addr: impl Into<String>) -> Endpoint {
        Endpoint { addr: addr.into(), metadata: serde_json::Value::Null }
    }
}

/// A change of a service's endpoints.
///
/// ```
/// use etch_client::naming::{Endpoint, Manager, Update};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let service = Manager::new(&client, "search")?;
/// let moved = [
///     Update::Delete("search/old".into()),
///     Update::Add("search/new".into(), Endpoint::new("10.0.0.2:8080")),
/// ];
/// service.update(moved, 0).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq)]
pub enum Update {
    /// The endpoint under this key was added or changed.
    Add(String, Endpoint),
    /// The endpoint under this key was removed.
    Delete(String),
}

/// The JSON value of an endpoint's key. `Op` is always zero, and is written for compatibility with
/// old clients.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Stored {
    #[serde(default)]
    op: u8,
    #[serde(default)]
    addr: String,
    #[serde(default)]
    metadata: serde_json::Value,
}

/// Registers, lists and watches the endpoints of one service.
///
/// ```
/// use etch_client::naming::{Endpoint, Manager};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let service = Manager::new(&client, "services/search")?;
/// let lease = client.lease_grant(10).await?.id;
/// let _alive = client.lease_keep_alive(lease).await?;
/// service.add("services/search/host-1", Endpoint::new("10.0.0.1:8080"), lease).await?;
/// for (key, endpoint) in service.list().await? {
///     println!("{key}: {}", endpoint.addr);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Manager {
    client: Client,
    prefix: String,
}

impl Manager {
    /// Creates a manager for the service called `target`.
    pub fn new(client: &Client, target: impl Into<String>) -> Result<Manager> {
        let target = target.into();
        if target.is_empty() {
            return Err(Error::Invalid("a service needs a name".into()));
        }
        Ok(Manager { client: client.seeking_leader(), prefix: target + "/" })
    }

    /// Adds or replaces an endpoint. With a lease other than zero, it is removed when that lease ends.
    pub async fn add(&self, key: impl Into<String>, endpoint: Endpoint, lease: i64) -> Result<()> {
        self.update([Update::Add(key.into(), endpoint)], lease).await
    }

    /// Removes an endpoint.
    pub async fn delete(&self, key: impl Into<String>) -> Result<()> {
        self.update([Update::Delete(key.into())], 0).await
    }

    /// Applies several endpoint updates in one transaction.
    pub async fn update(
        &self,
        updates: impl IntoIterator<Item = Update>,
        lease: i64,
    ) -> Result<()> {
        let ops: Result<Vec<Op>> = updates.into_iter().map(|u| self.op(u, lease)).collect();
        self.client.txn().then_all(ops?).await.map(|_| ())
    }

    fn op(&self, update: Update, lease: i64) -> Result<Op> {
        let (Update::Add(key, _) | Update::Delete(key)) = &update;
        if !key.starts_with(&self.prefix) {
            let why = format!(
                "endpoints: endpoint key should be prefixed with '{}' got: '{key}'",
                self.prefix
            );
            return Err(Error::Invalid(why));
        }
        match update {
            Update::Delete(key) => Ok(delete(key).into()),
            Update::Add(key, Endpoint { addr, metadata }) => {
                let stored = serde_json::to_vec(&Stored { op: 0, addr, metadata })
                    .map_err(|e| Error::Invalid(e.to_string()))?;
                Ok(put(key, stored).lease(lease).into())
            }
        }
    }

    /// Lists the endpoints. Values in another format are skipped.
    pub async fn list(&self) -> Result<BTreeMap<String, Endpoint>> {
        let read = self.client.get(&self.prefix).prefix().await?;
        Ok(read.kvs.iter().filter_map(endpoint_of).collect())
    }

    /// Streams the changes from a revision, or from now on.
    pub async fn watch(&self, from: Option<i64>) -> Result<BoxStream<Result<Vec<Update>>>> {
        let watch = self.client.watch(&self.prefix).prefix().rev(from.unwrap_or(0)).await?;
        Ok(Box::pin(
            watch.map(|response| Ok(response?.events.into_iter().filter_map(update_of).collect())),
        ))
    }

    /// Streams the whole set of endpoints, now and after each change. It continues after a
    /// compaction, a restore or an outage, as [`Client::follow_prefix`] does. It ends with an error that
    /// no retry can cure, such as a missing permission, and only logs other errors.
    ///
    /// ```
    /// use etch_client::naming::{Endpoint, Manager};
    /// use futures_util::StreamExt;
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
    /// let service = Manager::new(&client, "search")?;
    /// service.add("search/host-1", Endpoint::new("10.0.0.1:8080"), 0).await?;
    /// let mut sets = service.resolve();
    /// while let Some(endpoints) = sets.next().await {
    ///     println!("{} endpoints", endpoints?.len());
    ///     # break;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn resolve(&self) -> BoxStream<Result<BTreeMap<String, Endpoint>>> {
        let resolver = Resolver {
            client: self.client.clone(),
            updates: self.client.follow_prefix(&self.prefix),
            endpoints: BTreeMap::new(),
        };
        Box::pin(futures_util::stream::try_unfold(resolver, |mut resolver| async {
            resolver.next().await?;
            Ok(Some((resolver.endpoints.clone(), resolver)))
        }))
    }

    /// Keeps the endpoints of `client` equal to the addresses of this service, until
    /// [`Manager::resolve`] ends or the client is closed. While the service has no endpoints, the client
    /// keeps its previous endpoints.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. The client keeps the endpoints that it has at that moment.
    pub async fn follow(&self, client: &Client) -> Result<()> {
        let mut sets = self.resolve();
        while let Some(endpoints) = sets.next().await {
            let mut addresses: Vec<String> = endpoints?.into_values().map(|e| e.addr).collect();
            addresses.sort_unstable();
            addresses.dedup();
            if client.is_closed() {
                return Err(Error::Closed);
            }
            if let Err(error) = client.set_endpoints(addresses) {
                tracing::warn!(%error, "the service's endpoints were not taken");
            }
        }
        Ok(())
    }
}

struct Resolver {
    client: Client,
    updates: PrefixStream,
    endpoints: BTreeMap<String, Endpoint>,
}

impl Resolver {
    /// Waits until `self.endpoints` has been read or has changed.
    async fn next(&mut self) -> Result<()> {
        loop {
            match self.updates.next().await.unwrap_or(Err(Error::Closed)) {
                Ok(PrefixUpdate::State(kvs)) => {
                    self.endpoints = kvs.iter().filter_map(endpoint_of).collect();
                    return Ok(());
                }
                Ok(PrefixUpdate::Changes(events)) => {
                    let mut changed = false;
                    for update in events.into_iter().filter_map(update_of) {
                        changed = true;
                        match update {
                            Update::Add(key, endpoint) => _ = self.endpoints.insert(key, endpoint),
                            Update::Delete(key) => _ = self.endpoints.remove(&key),
                        }
                    }
                    if changed {
                        return Ok(());
                    }
                }
                Err(error) if self.is_curable(&error) => {
                    tracing::warn!(%error, "the service's endpoints may be out of date");
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether a retry may succeed without a change of the client or of its permissions.
    fn is_curable(&self, error: &Error) -> bool {
        let core = &self.client.core;
        match error {
            Error::Deadline { .. } | Error::OutOfOrder => true,
            Error::ClusterMismatch { .. } => core
                .balancer
                .endpoints()
                .iter()
                .any(|endpoint| core.cluster.has_answered(&endpoint.address.text)),
            // A compaction can interrupt a list.
            _ if error.is(EtcdError::Compacted) => true,
            _ => error.is_transient() || error.code() == Code::ResourceExhausted,
        }
    }
}

fn text(key: &Bytes) -> String {
    String::from_utf8_lossy(key).into_owned()
}

fn endpoint_of(kv: &KeyValue) -> Option<(String, Endpoint)> {
    let stored: Stored = serde_json::from_slice(&kv.value)
        .inspect_err(|error| tracing::warn!(key = ?kv.key, %error, "no endpoint under this key"))
        .ok()?;
    Some((text(&kv.key), Endpoint { addr: stored.addr, metadata: stored.metadata }))
}

fn update_of(event: Event) -> Option<Update> {
    let deleted = event.r#type() == EventType::Delete;
    let kv = event.kv?;
    if deleted {
        return Some(Update::Delete(text(&kv.key)));
    }
    endpoint_of(&kv).map(|(key, endpoint)| Update::Add(key, endpoint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_is_go_s() {
        let stored = Stored { op: 0, addr: "a:1".into(), metadata: serde_json::Value::Null };
        let text = serde_json::to_string(&stored).expect("JSON");
        assert_eq!(text, r#"{"Op":0,"Addr":"a:1","Metadata":null}"#);
        let value = Bytes::from_static(br#"{"Op":0,"Addr":"b:2","Metadata":{"zone":7}}"#);
        let kv = KeyValue { key: "s/x".into(), value, ..Default::default() };
        let (key, endpoint) = endpoint_of(&kv).expect("an endpoint");
        assert_eq!((&key[..], &endpoint.addr[..]), ("s/x", "b:2"));
        assert_eq!(endpoint.metadata["zone"], 7);
        let broken = KeyValue { value: Bytes::from_static(b"nonsense"), ..Default::default() };
        assert_eq!(endpoint_of(&broken), None);
    }
}
