//! Reading keys.

use std::future::IntoFuture;

use etch_api::pb::etcdserverpb as pb;
pub use etch_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::{Bound, BoxFuture, RangeStream, call_options, key_options};
use crate::bytes::IntoBytes;
use crate::error::Result;

/// A builder for a range request. It reads one key, unless an option selects a range. Await the
/// builder to send the request, or add the builder to a transaction.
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

/// Creates a read operation for use in a transaction.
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

    /// Returns at most `limit` keys. Zero means no limit.
    pub fn limit(mut self, limit: i64) -> Self {
        self.request.limit = limit;
        self
    }

    /// Sorts the result by the field `by`, in the given order.
    pub fn sort(mut self, by: SortTarget, order: SortOrder) -> Self {
        // The server returns keys in ascending order anyway, so do not ask it to sort them.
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

    /// Returns the keys without their values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Returns only the number of keys.
    pub fn count_only(mut self) -> Self {
        self.request.count_only = true;
        self
    }

    /// Returns only keys last modified at this revision or later.
    pub fn min_mod_rev(mut self, revision: i64) -> Self {
        self.request.min_mod_revision = revision;
        self
    }

    /// Returns only keys last modified at this revision or before.
    pub fn max_mod_rev(mut self, revision: i64) -> Self {
        self.request.max_mod_revision = revision;
        self
    }

    /// Returns only keys created at this revision or later.
    pub fn min_create_rev(mut self, revision: i64) -> Self {
        self.request.min_create_revision = revision;
        self
    }

    /// Returns only keys created at this revision or before.
    pub fn max_create_rev(mut self, revision: i64) -> Self {
        self.request.max_create_revision = revision;
        self
    }

    /// Treats the key as a prefix, and returns only the first matching key when sorted by `by`.
    pub fn first(self, by: SortTarget) -> Self {
        self.prefix().sort(by, SortOrder::Ascend).limit(1)
    }

    /// Treats the key as a prefix, and returns only the last matching key when sorted by `by`.
    pub fn last(self, by: SortTarget) -> Self {
        self.prefix().sort(by, SortOrder::Descend).limit(1)
    }

    /// Converts the builder into its protobuf request.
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
