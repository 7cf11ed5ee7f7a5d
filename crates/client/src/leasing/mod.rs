//! Leasing: a client owns the keys that it has read and answers further reads from memory, until another
//! client wants to write them.
//!
//! Ownership is recorded in an ownership key: the leasing prefix followed by the owned key,
//! attached to the lease of the owner's session. A write succeeds only if the written keys have no
//! owner. A writer therefore first puts `REVOKE` into the ownership key, and the owner then drops
//! its cached value and deletes the ownership key. Reads thus stay linearizable, and reads of owned
//! keys need no round trip. If another client deletes an ownership key, the owner drops its cached
//! value when that event arrives, and can return an old value until then.

mod cache;
mod guard;

use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinHandle;

use crate::bytes::IntoBytes;
use crate::call::CallOptions;
use crate::client::Client;
use crate::concurrency::Session;
use crate::error::{Error, EtcdError, Result};
use crate::header::HasHeader;
use crate::kv::{BoxFuture, Compare, Kv, RangeStream, Txn, delete, get, put};
use crate::pb::{self, response_op::Response};
use crate::{EventType, SortTarget};

use cache::Cache;
use guard::Footprint;

/// The value by which a writer asks an owner to release a key.
const REVOKE: &[u8] = b"REVOKE";

/// The TTL of an owner's session in seconds: how long its crash blocks writers.
const TTL: i64 = 10;

impl Client {
    /// Returns a clone of the client that takes ownership of each single key that it reads, and
    /// answers later reads of the key from a cache. All writers of these keys must use leasing with
    /// the same prefix: owners do not see other writes.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
    /// let leasing = client.leasing("owners/").await?;
    /// leasing.get("config").await?; // asks the server, and owns the key
    /// leasing.get("config").await?; // from memory
    /// # Ok(()) }
    /// ```
    pub async fn leasing(&self, prefix: impl IntoBytes) -> Result<Client> {
        let shared = Arc::new(Shared {
            client: self.clone(),
            prefix: prefix.into_bytes(),
            cache: Cache::default(),
        });
        let session = shared.begin().await?;
        let keeper = self.core.runtime.spawn(keep(Arc::downgrade(&shared), session));
        Ok(self.with_kv(Arc::new(Leasing(Arc::new(Running { shared, keeper })))))
    }
}

/// The leasing `Kv` layer. Dropping its last clone releases all owned keys.
#[derive(Clone)]
struct Leasing(Arc<Running>);

struct Running {
    shared: Arc<Shared>,
    keeper: JoinHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        // Aborting the task drops its session, which releases all owned keys.
        self.keeper.abort();
    }
}

struct Shared {
    client: Client,
    prefix: Bytes,
    cache: Cache,
}

/// The session whose lease holds this client's ownership keys, and a watch on which other clients
/// ask this client to release a key.
struct OwnerSession {
    session: Session,
    revocations: crate::WatchStream,
}

/// The leasing layer's background task. It releases the owned keys that other clients want to
/// write, and creates a new session if the session is lost.
async fn keep(shared: std::sync::Weak<Shared>, mut owning: OwnerSession) {
    loop {
        loop {
            let response = tokio::select! {
                response = owning.revocations.next() => response,
                _ = owning.session.lost() => None,
            };
            let Some(this) = shared.upgrade() else { return };
            let Some(Ok(response)) = response else { break };
            this.release_requested(&owning.session, response.events).await;
        }
        owning = loop {
            let Some(this) = shared.upgrade() else { return };
            this.cache.reset(None);
            match this.begin().await {
                Ok(owning) => break owning,
                Err(Error::Closed) => return,
                Err(error) => {
                    tracing::info!(%error, "no session for leasing; reads ask the server")
                }
            }
            drop(this);
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        };
    }
}

impl Shared {
    fn owner_key(&self, key: &[u8]) -> Bytes {
        Bytes::from([&self.prefix[..], key].concat())
    }

    async fn begin(&self) -> Result<OwnerSession> {
        let session = Session::new(&self.client).ttl(TTL).await?;
        let revocations = self.client.watch(&self.prefix).prefix().await?;
        self.cache.reset(Some(session.clone()));
        Ok(OwnerSession { session, revocations })
    }

    /// Releases the keys that other clients want to write, or whose ownership keys are deleted.
    async fn release_requested(&self, session: &Session, events: Vec<crate::Event>) {
        let mut revoked = Vec::new();
        for event in events {
            let is_delete = event.r#type() == EventType::Delete;
            let Some(kv) = event.kv else { continue };
            let is_revoked = kv.value == REVOKE && kv.lease == session.lease();
            if is_delete || is_revoked {
                self.cache.release(&kv.key[self.prefix.len()..], kv.mod_revision);
            }
            revoked.extend(is_revoked.then_some(kv));
        }
        // The cached values are evicted first: other clients may write as soon as an ownership key is
        // deleted.
        for kv in revoked {
            let ours = Compare::create_revision(&kv.key).equal(kv.create_revision);
            let done = self.client.txn().when(ours).then(delete(&kv.key)).await;
            if let Err(error) = done {
                tracing::debug!(key = ?kv.key, %error, "an owner's key stays until its lease ends");
            }
        }
    }

    /// Reads a key, and takes ownership of the key if it has no owner. A key with a lease is never
    /// owned, because it could expire without the owner being told.
    async fn acquire(
        &self,
        options: CallOptions,
        request: pb::RangeRequest,
        session: &Session,
    ) -> Result<pb::RangeResponse> {
        let owner_key = self.owner_key(&request.key);
        let client = self.client.with_options(options);
        let acquisition = self.cache.acquire(&request.key);
        let mut answer = client
            .txn()
            .when(Compare::version(&owner_key).equal(0))
            .when(Compare::lease(&request.key).equal(0))
            .then(get(&request.key))
            .then(put(&owner_key, "").lease(session.lease()))
            .otherwise(get(&request.key))
            .await?;
        let header = answer.header.unwrap_or_default();
        let response = answer.responses.drain(..).next().and_then(|op| op.response);
        let Some(Response::ResponseRange(mut range)) = response else {
            return Err(Error::Malformed("the answer to a leasing read".into()));
        };
        range.header = Some(header);
        if answer.succeeded {
            acquisition.succeed(session, header.revision, &range);
        }
        Ok(range)
    }

    /// Runs a write transaction as soon as no client owns any of the written keys. Asks the current
    /// owners to release those keys first.
    async fn write(
        &self,
        options: CallOptions,
        request: pb::TxnRequest,
    ) -> Result<pb::TxnResponse> {
        let footprint = Footprint::of(&request, &self.prefix);
        let client = self.client.with_options(options);
        loop {
            // First release the written keys that this client owns.
            for (key, created) in self.cache.take(&footprint) {
                let owner_key = self.owner_key(&key);
                let ours = Compare::create_revision(&owner_key).equal(created);
                client.txn().when(ours).then(delete(owner_key)).await?;
            }
            let guarded: Txn<_> = client
                .txn()
                .when_all(footprint.guards())
                .then(request.clone())
                .otherwise_all(footprint.owners());
            let mut answer = guarded.await?;
            if answer.succeeded {
                let header = answer.header;
                let inner = answer.responses.drain(..).next().and_then(|op| op.response);
                let Some(Response::ResponseTxn(mut inner)) = inner else {
                    return Err(Error::Malformed("the answer to a leasing write".into()));
                };
                inner.header = header;
                return Ok(inner);
            }
            for op in &answer.responses {
                let Some(Response::ResponseRange(range)) = &op.response else { continue };
                for owner in &range.kvs {
                    self.revoke(&client, owner).await?;
                }
            }
        }
    }

    /// Asks an owner to release a key, and waits until the ownership key is deleted.
    async fn revoke(&self, client: &Client, owner: &crate::KeyValue) -> Result<()> {
        let same = Compare::create_revision(&owner.key).equal(owner.create_revision);
        let ask = put(&owner.key, REVOKE).ignore_lease();
        let answer = client.txn().when(same).then(ask).await?;
        if !answer.succeeded {
            return Ok(());
        }
        let from = answer.revision() + 1;
        let mut watch = client.watch(&owner.key).rev(from).no_put().await?;
        match watch.next().await.unwrap_or(Err(Error::Closed)) {
            Err(error) if error.is(EtcdError::Compacted) => Ok(()),
            other => other.map(|_| ()),
        }
    }
}

/// Returns whether the cache can answer a read: the request must be for the current value of a
/// single key.
fn is_plain(request: &pb::RangeRequest) -> bool {
    let plain = pb::RangeRequest {
        key: request.key.clone(),
        limit: request.limit,
        sort_order: request.sort_order,
        sort_target: SortTarget::Key as i32,
        serializable: request.serializable,
        ..Default::default()
    };
    *request == plain && request.limit >= 0 && !request.key.is_empty()
}

impl Kv for Leasing {
    fn range(
        &self,
        options: CallOptions,
        request: pb::RangeRequest,
    ) -> BoxFuture<Result<pb::RangeResponse>> {
        let this = self.clone();
        Box::pin(async move {
            let shared = &this.0.shared;
            if !is_plain(&request) {
                return shared.client.kv().range(options, request).await;
            }
            if let Some(known) = shared.cache.get(&request.key) {
                return Ok(known);
            }
            if let Some(session) = shared.cache.session() {
                match shared.acquire(options.clone(), request.clone(), &session).await {
                    // The session notices the end of its lease only at the next renewal.
                    Err(error) if error.is(EtcdError::LeaseNotFound) => {}
                    read => return read,
                }
            }
            shared.client.kv().range(options, request).await
        })
    }

    fn range_stream(&self, options: CallOptions, request: pb::RangeRequest) -> RangeStream {
        self.0.shared.client.kv().range_stream(options, request)
    }

    fn put(
        &self,
        options: CallOptions,
        request: pb::PutRequest,
    ) -> BoxFuture<Result<pb::PutResponse>> {
        let this = self.clone();
        Box::pin(async move {
            match this.one(options, crate::Op::from(request).into()).await? {
                (header, Response::ResponsePut(answer)) => Ok(pb::PutResponse { header, ..answer }),
                _ => Err(Error::Malformed("the answer to a leasing put".into())),
            }
        })
    }

    fn delete_range(
        &self,
        options: CallOptions,
        request: pb::DeleteRangeRequest,
    ) -> BoxFuture<Result<pb::DeleteRangeResponse>> {
        let this = self.clone();
        Box::pin(async move {
            match this.one(options, crate::Op::from(request).into()).await? {
                (header, Response::ResponseDeleteRange(answer)) => {
                    Ok(pb::DeleteRangeResponse { header, ..answer })
                }
                _ => Err(Error::Malformed("the answer to a leasing deletion".into())),
            }
        })
    }

    fn txn(
        &self,
        options: CallOptions,
        request: pb::TxnRequest,
    ) -> BoxFuture<Result<pb::TxnResponse>> {
        let this = self.clone();
        Box::pin(async move {
            let shared = &this.0.shared;
            if crate::kv::reads_only(&request) {
                return shared.client.kv().txn(options, request).await;
            }
            shared.write(options, request).await
        })
    }

    fn compact(
        &self,
        options: CallOptions,
        request: pb::CompactionRequest,
    ) -> BoxFuture<Result<pb::CompactionResponse>> {
        self.0.shared.client.kv().compact(options, request)
    }
}

impl Leasing {
    /// Runs a single put or delete through `Shared::write`, and returns its header and response.
    async fn one(
        &self,
        options: CallOptions,
        op: pb::RequestOp,
    ) -> Result<(Option<pb::ResponseHeader>, Response)> {
        let request = pb::TxnRequest { success: vec![op], ..Default::default() };
        let mut answer = self.0.shared.write(options, request).await?;
        let response = answer.responses.drain(..).next().and_then(|op| op.response);
        let response = response.ok_or_else(|| Error::Malformed("an empty answer".into()))?;
        Ok((answer.header, response))
    }
}
