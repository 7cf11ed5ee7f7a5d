//! Reading keys.

use std::future::IntoFuture;

use etch_api::pb::etcdserverpb as pb;
pub use etch_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::{Bound, BoxFuture, RangeStream, call_options, key_options};
use crate::bytes::IntoBytes;
use crate::error::Result;

/// A read: of one key, unless an option widens it. Await it, or put it into a transaction.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let answer = client.get("services/").prefix().limit(10).await?;
/// for kv in &answer.kvs {
///     println!("{:?} = {:?}, written at {}", kv.key, kv.value, kv.mod_revision);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is awaited"]
pub struct Get<T = ()> {
    pub(crate) to: T,
    pub(crate) request: pb::RangeRequest,
}

/// A read to put into a transaction.
pub fn get(key: impl IntoBytes) -> Get {
    Get { to: (), request: pb::RangeRequest { key: key.into_bytes(), ..Default::default() } }
}

impl Get {
    pub(crate) fn bind(self, to: Bound) -> Get<Bound> {
        Get { to, request: self.request }
    }
}

impl<T> Get<T> {
    key_options!(request);

    /// Reads at this revision.
    pub fn rev(mut self, revision: i64) -> Self {
        self.request.revision = revision;
        self
    }

    /// At most this many keys; zero for all.
    pub fn limit(mut self, limit: i64) -> Self {
        self.request.limit = limit;
        self
    }

    /// In this order.
    pub fn sort(mut self, by: SortTarget, order: SortOrder) -> Self {
        // The server's default order needs no sort.
        let default = by == SortTarget::Key && order == SortOrder::Ascend;
        self.request.sort_target = by as i32;
        self.request.sort_order = if default { SortOrder::None } else { order } as i32;
        self
    }

    /// Reads the member's local state: faster, but possibly stale.
    pub fn serializable(mut self) -> Self {
        self.request.serializable = true;
        self
    }

    /// Without the values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Returns only the number of keys.
    pub fn count_only(mut self) -> Self {
        self.request.count_only = true;
        self
    }

    /// Only keys written at this revision or later.
    pub fn min_mod_rev(mut self, revision: i64) -> Self {
        self.request.min_mod_revision = revision;
        self
    }

    /// Only keys written at this revision or before.
    pub fn max_mod_rev(mut self, revision: i64) -> Self {
        self.request.max_mod_revision = revision;
        self
    }

    /// Only keys created at this revision or later.
    pub fn min_create_rev(mut self, revision: i64) -> Self {
        self.request.min_create_revision = revision;
        self
    }

    /// Only keys created at this revision or before.
    pub fn max_create_rev(mut self, revision: i64) -> Self {
        self.request.max_create_revision = revision;
        self
    }

    /// Of all keys that begin with the key, the first in this order.
    pub fn first(self, by: SortTarget) -> Self {
        self.prefix().sort(by, SortOrder::Ascend).limit(1)
    }

    /// Of all keys that begin with the key, the last in this order.
    pub fn last(self, by: SortTarget) -> Self {
        self.prefix().sort(by, SortOrder::Descend).limit(1)
    }

    /// The request as it is sent.
    pub fn into_request(self) -> pb::RangeRequest {
        self.request
    }
}

impl Get<Bound> {
    /// Reads a large range in chunks, all at one revision.
    ///
    /// It uses `RangeStream` if the server has it (etcd 3.7, etch), and otherwise pages of 1000 keys; see
    /// [`RangeStream::page`]. Dropping the stream cancels the read.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
    /// let mut pieces = client.get("logs/").prefix().stream();
    /// while let Some(piece) = pieces.next().await {
    ///     println!("{} keys", piece?.kvs.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn stream(self) -> RangeStream {
        self.to.kv.range_stream(self.to.options, self.request)
    }
}

impl IntoFuture for Get<Bound> {
    type Output = Result<pb::RangeResponse>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.to.kv.range(self.to.options, self.request)
    }
}

call_options!(Get);
