//! A client for etch and for etcd 3.4 and later, with the guarantees of Go's `clientv3`.
//!
//! ```
//! use etch_client::Client;
//!
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
//! # let cluster = etch_server::Cluster::start(1)?; let served = cluster.client().await?;
//! let client = Client::connect(["127.0.0.1:2379"]).await?;
//! # let client = served;
//! client.put("color", "blue").await?;
//! println!("{:?}", client.get("color").await?.kvs[0].value);
//! # Ok(()) }
//! ```
//!
//! # Retries and cancellation
//!
//! Reads are retried when the server is unavailable. A write is retried only if the first attempt certainly did
//! nothing; after an error, [`Error::may_have_happened`] tells whether it may have been applied. Dropping a future or a
//! stream cancels it, on the server too.
//!
//! # Proxies
//!
//! As in `clientv3`, connections go through the proxy that `HTTPS_PROXY` names, except to loopback addresses and to the
//! hosts in `NO_PROXY`.
//!
#![doc = include_str!("../clientv3.md")]
#![forbid(unsafe_code)]
#![warn(missing_debug_implementations)]

#[macro_use]
mod debug;

mod auth;
mod bytes;
mod call;
mod client;
mod cluster;
pub mod concurrency;
mod config;
// Public only for use by etch's server and proxies.
#[doc(hidden)]
pub mod dns;
mod error;
mod header;
mod kv;
mod lease;
mod leasing;
mod ledger;
mod maintenance;
pub mod mirror;
mod namespace;
pub mod naming;
mod net;
mod ordering;
pub mod recipes;
mod requests;
mod snapshot;
mod waiter;
mod watch;

pub use crate::bytes::IntoBytes;
pub use auth::{KeySpan, PermissionType};
pub use call::CallOptions;
pub use client::Client;
pub use config::{Config, Pem, Tls};
pub use error::{Error, EtcdError, Refusal, Result};
pub use etch_api::pb::etcdserverpb as pb;
pub use etch_api::pb::etchpb;
pub use etch_api::pb::mvccpb::{Event, KeyValue, event::EventType};
pub use etch_api::{Code, KeyRange};
pub use header::HasHeader;
pub use kv::{
    Bound, BoxFuture, BoxStream, Compact, Compare, Comparison, Delete, Get, Kv, Op, Put,
    RangeStream, SortOrder, SortTarget, Txn, delete, get, put, txn,
};
pub use lease::{Grant, KeepAlive, Lease};
pub use maintenance::DowngradeAction;
pub use namespace::Namespace;
pub use snapshot::Snapshot;
pub use watch::{Overflow, Watch, WatchResponse, WatchSpec, WatchStream, Watcher};

/// The response to a read.
pub type GetResponse = pb::RangeResponse;
/// The response to a write.
pub type PutResponse = pb::PutResponse;
/// The response to a deletion.
pub type DeleteResponse = pb::DeleteRangeResponse;
/// The response to a transaction.
pub type TxnResponse = pb::TxnResponse;
#[doc(hidden)]
pub use net::{dial::Route, page::get_page};
