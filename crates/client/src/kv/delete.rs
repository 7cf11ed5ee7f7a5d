//! Deleting keys.

use std::future::IntoFuture;

use etch_api::pb::etcdserverpb as pb;

use super::{Bound, BoxFuture, call_options, key_options};
use crate::bytes::IntoBytes;
use crate::error::Result;

/// A builder for a delete request. It deletes one key, unless an option selects a range. Await the
/// builder to send the request, or add the builder to a transaction.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let answer = client.delete("tmp/").prefix().await?;
/// println!("{} keys deleted", answer.deleted);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is awaited"]
pub struct Delete<T = ()> {
    pub(crate) to: T,
    pub(crate) request: pb::DeleteRangeRequest,
}

/// Creates a delete operation for use in a transaction.
pub fn delete(key: impl IntoBytes) -> Delete {
    let key = key.into_bytes();
    Delete { to: (), request: pb::DeleteRangeRequest { key, ..Default::default() } }
}

impl Delete {
    pub(crate) fn bind(self, to: Bound) -> Delete<Bound> {
        Delete { to, request: self.request }
    }
}

impl<T> Delete<T> {
    key_options!(request);

    /// Returns the deleted keys and values.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Converts the builder into its protobuf request.
    pub fn into_request(self) -> pb::DeleteRangeRequest {
        self.request
    }
}

impl IntoFuture for Delete<Bound> {
    type Output = Result<pb::DeleteRangeResponse>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.to.kv.delete_range(self.to.options, self.request)
    }
}

call_options!(Delete);
