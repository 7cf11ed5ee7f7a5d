//! `--experimental-leasing-prefix`: key requests that go through the leasing layer of the Rust client.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::decode::decode;
use etch_api::pb::etcdserverpb as pb;
use etch_api::{Error, Method};
use etch_client::{CallOptions, Client, Kv};
use etch_rpc::{CallInfo, Code, Status};
use parking_lot::Mutex;
use prost::{Message, Name};

use super::Proxy;
use super::config::Config;
use super::metadata::Forwarded;
use super::ordering::ATTEMPTS;

/// How long a successful read permission check is cached. Also the timeout for repeating the check.
/// If that check times out, the cached permission is renewed.
const PERMISSION_AGE: Duration = Duration::from_secs(1);
const PERMISSIONS_MAX: usize = 1 << 16;
/// A placeholder token for clients that have none, so that a member never authenticates them by the
/// Common Name of the proxy's renewed certificate.
const NO_TOKEN: &str = "none";

/// The KV service with leasing.
pub(super) struct Leasing {
    pub(super) client: Client,
    kv: Arc<dyn Kv>,
    /// The cache of read permissions: for each token, key and range end, when the read was last
    /// allowed.
    allowed: Mutex<HashMap<[Vec<u8>; 3], Instant>>,
}

impl Leasing {
    /// Wraps a client of the cluster in the configured layers, innermost first: ordering, namespace, leasing. The
    /// leasing layer's own keys are therefore inside the namespace. `None` if leasing is off.
    pub(super) async fn new(config: &Config) -> Result<Option<Self>, etch_client::Error> {
        if config.leasing_prefix.is_empty() {
            return Ok(None);
        }
        let mut client = Client::connect(config.client()).await?;
        if config.ordering {
            client = client.ordered(ATTEMPTS);
        }
        if !config.namespace.is_empty() {
            client = client.namespaced(config.namespace.clone());
        }
        let client = client.leasing(config.leasing_prefix.clone()).await?;
        Ok(Some(Self { kv: client.kv(), client, allowed: Mutex::default() }))
    }

    /// Checks the read permission, because the leasing layer serves from its cache without doing so. While the cluster
    /// is unavailable, the last result applies.
    async fn authorize(
        &self,
        proxy: &Proxy,
        call: &CallInfo,
        (mut key, mut end): (Bytes, Bytes),
    ) -> Result<(), Status> {
        proxy.shared.keys.add_range(&mut key, &mut end)?;
        let Forwarded { caller, metadata, .. } = Forwarded::of(call);
        let name = [caller.token.as_deref().unwrap_or_default(), &key, &end].map(<[u8]>::to_vec);
        let allowed = || self.allowed.lock();
        let last = allowed().get(&name).copied();
        let check = proxy.upstream.check_read(metadata, (key, end), true);
        let delay = if proxy.upstream.is_connected() { PERMISSION_AGE } else { Duration::ZERO };
        match last {
            None => drop(check.await?),
            Some(at) if at.elapsed() < PERMISSION_AGE => return Ok(()),
            Some(_) => match tokio::time::timeout(delay, check).await {
                Ok(Err(status)) if status.code != Code::Unavailable => {
                    allowed().remove(&name);
                    return Err(status);
                }
                _ => {}
            },
        }
        let mut allowed = allowed();
        if allowed.len() >= PERMISSIONS_MAX {
            allowed.clear();
        }
        allowed.insert(name, Instant::now());
        Ok(())
    }

    /// Serves a unary call through the leasing layer. Returns `None` if the leasing layer does not
    /// handle the method.
    pub(super) async fn unary(
        &self,
        proxy: &Proxy,
        method: Method,
        call: &CallInfo,
        message: &Bytes,
    ) -> Option<Result<Bytes, Status>> {
        let config = &proxy.shared.config;
        for range in reads(method, message.clone()) {
            if let Err(status) = self.authorize(proxy, call, range).await {
                return Some(Err(status));
            }
        }
        let token = call.metadata_str("token").or_else(|| call.metadata_str("authorization"));
        let stand_in = config.upstream_config.dialer.identity.as_ref().map(|_| NO_TOKEN);
        let kv = &self.kv;
        let message = message.clone();
        let options = options(call, token.or(stand_in));
        let answer = match method {
            Method::Range => {
                answered(call, message, async |request| kv.range(options, request).await).await
            }
            Method::Put => {
                answered(call, message, async |request| kv.put(options, request).await).await
            }
            Method::DeleteRange => {
                answered(call, message, async |request| kv.delete_range(options, request).await)
                    .await
            }
            Method::Txn => {
                answered(call, message, async |request: pb::TxnRequest| {
                    kv.txn(options, request).await
                })
                .await
            }
            _ => return None,
        };
        let is_for_stand_in =
            |status: &Status| token.is_none() && *status == Error::InvalidAuthToken.into();
        Some(answer.map_err(|status| {
            if is_for_stand_in(&status) { Error::UserEmpty.into() } else { status }
        }))
    }
}

/// The ranges that a request reads or compares.
fn reads(method: Method, message: Bytes) -> Vec<(Bytes, Bytes)> {
    use pb::request_op::Request::{RequestRange, RequestTxn};
    let mut operations = Vec::from_iter(match method {
        Method::Range => decode(&message).map(RequestRange).ok(),
        Method::Txn => decode(&message).map(RequestTxn).ok(),
        _ => None,
    });
    let mut ranges = Vec::new();
    while let Some(operation) = operations.pop() {
        match operation {
            RequestRange(range) => ranges.push((range.key, range.range_end)),
            RequestTxn(txn) => {
                ranges.extend(
                    txn.compare.into_iter().map(|compare| (compare.key, compare.range_end)),
                );
                operations
                    .extend(txn.success.into_iter().chain(txn.failure).filter_map(|op| op.request));
            }
            _ => {}
        }
    }
    ranges
}

async fn answered<Q: Message + Default + Name, A: Message>(
    call: &CallInfo,
    message: Bytes,
    ask: impl AsyncFnOnce(Q) -> etch_client::Result<A>,
) -> Result<Bytes, Status> {
    let request = decode::<Q>(&message)?;
    let answer = ask(request).await.map_err(|error| {
        // A timeout has the code `DeadlineExceeded`, even if no member could be reached.
        let is_late = call.deadline().is_some_and(|deadline| deadline <= Instant::now());
        match error {
            etch_client::Error::NoEndpoint(_) if is_late => {
                super::status(&etch_client::Error::Deadline { sent: false })
            }
            other => super::status(&other),
        }
    })?;
    Ok(answer.encode_to_vec().into())
}

/// Builds the options for a call to the cluster from the client's token, require-leader flag, trace
/// context and remaining timeout.
fn options(call: &CallInfo, token: Option<&str>) -> CallOptions {
    let mut options = CallOptions::default();
    if let Some(token) = token {
        options = options.token(token);
    }
    if let Some(deadline) = call.deadline() {
        options = options.timeout(deadline.saturating_duration_since(Instant::now()));
    }
    if let Some(parent) = call.metadata_str("traceparent") {
        options = options.trace_context(parent, call.metadata_str("tracestate"));
    }
    options.require_leader(call.metadata_str("hasleader") == Some("true"))
}
