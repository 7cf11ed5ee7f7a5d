//! Writing a key.

use std::future::IntoFuture;

use etch_api::pb::etcdserverpb as pb;

use super::{Bound, BoxFuture, call_options};
use crate::bytes::IntoBytes;
use crate::error::Result;

/// A builder for a put request. Await the builder to send the request, or add the builder to a
/// transaction.
///
/// A put is not retried if the connection breaks before the response: see
/// [`crate::Error::may_have_happened`].
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let answer = client.put("color", "blue").prev_kv().await?;
/// if let Some(before) = answer.prev_kv {
///     println!("it was {:?}", before.value);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is awaited"]
pub struct Put<T = ()> {
    pub(crate) to: T,
    pub(crate) request: pb::PutRequest,
}

/// Creates a put operation for use in a transaction.
pub fn put(key: impl IntoBytes, value: impl IntoBytes) -> Put {
    let key = key.into_bytes();
    let value = value.into_bytes();
    Put { to: (), request: pb::PutRequest { key, value, ..Default::default() } }
}

impl Put {
    pub(crate) fn bind(self, to: Bound) -> Put<Bound> {
        Put { to, request: self.request }
    }
}

impl<T> Put<T> {
    /// Deletes the key when this lease ends.
    pub fn lease(mut self, lease: i64) -> Self {
        self.request.lease = lease;
        self
    }

    /// Asks the server to include the previous key and value in the response.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Keeps the key's current value. The value passed to `put` must be empty.
    pub fn ignore_value(mut self) -> Self {
        self.request.ignore_value = true;
        self
    }

    /// Keeps the key's current lease.
    pub fn ignore_lease(mut self) -> Self {
        self.request.ignore_lease = true;
        self
    }

    /// Converts the builder into its protobuf request.
    pub fn into_request(self) -> pb::PutRequest {
        self.request
    }
}

impl IntoFuture for Put<Bound> {
    type Output = Result<pb::PutResponse>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.to.kv.put(self.to.options, self.request)
    }
}

call_options!(Put);
