//! The `Kv` implementation that calls the server, and the builder for compaction requests.

use std::future::IntoFuture;
use std::sync::Arc;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;

use super::{Bound, BoxFuture, Kv, RangeStream, call_options};
use crate::call::method::Call;
use crate::call::{CallOptions, Core};
use crate::error::Result;

/// The innermost `Kv` layer, which sends calls to the server.
#[derive(Clone)]
pub(crate) struct CoreKv(pub Arc<Core>);

macro_rules! unary {
    ($($name:ident $method:ident $request:ident $response:ident;)*) => {
        $(fn $name(
            &self,
            options: CallOptions,
            request: pb::$request,
        ) -> BoxFuture<Result<pb::$response>> {
            let core = self.0.clone();
            Box::pin(async move { core.call(&options, Method::$method, request).await })
        })*
    };
}

impl Kv for CoreKv {
    unary! {
        range Range RangeRequest RangeResponse;
        put Put PutRequest PutResponse;
        delete_range DeleteRange DeleteRangeRequest DeleteRangeResponse;
        compact Compact CompactionRequest CompactionResponse;
    }

    fn txn(
        &self,
        options: CallOptions,
        request: pb::TxnRequest,
    ) -> BoxFuture<Result<pb::TxnResponse>> {
        let core = self.0.clone();
        let call = if reads_only(&request) { Call::TXN_READ } else { Method::Txn.into() };
        Box::pin(async move { core.call(&options, call, request).await })
    }

    fn range_stream(&self, options: CallOptions, request: pb::RangeRequest) -> RangeStream {
        RangeStream::from_server(self.0.clone(), options, request)
    }
}

pub(crate) fn reads_only(request: &pb::TxnRequest) -> bool {
    use pb::request_op::Request;
    request.success.iter().chain(&request.failure).all(|op| match &op.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(inner)) => reads_only(inner),
        _ => false,
    })
}

/// A builder for a compaction request. Await the builder to send the request.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let answer = client.put("color", "blue").await?;
/// let revision = answer.header.map_or(0, |header| header.revision);
/// client.compact(revision).physical().await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is awaited"]
pub struct Compact<T = ()> {
    pub(crate) to: T,
    pub(crate) request: pb::CompactionRequest,
}

impl<T> Compact<T> {
    /// Waits until the history is removed from the database.
    pub fn physical(mut self) -> Self {
        self.request.physical = true;
        self
    }
}

impl IntoFuture for Compact<Bound> {
    type Output = Result<pb::CompactionResponse>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.to.kv.compact(self.to.options, self.request)
    }
}

call_options!(Compact);
