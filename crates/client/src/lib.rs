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
//! `select!` and `timeout` cancel in that way. A canceled write may still be applied. It is safe to cancel a read, or a
//! wait for the next item of any stream. Each other call that waits has a section "Cancel safety".
//!
//! # Proxies
//!
//! As in `clientv3`, connections go through the proxy that `HTTPS_PROXY` names, except to loopback addresses and to the
//! hosts in `NO_PROXY`.
//!
//! # Stability
//!
//! | Types | What a later release can change | What that means for your code |
//! |---|---|---|
//! | `Error`, `CallOptions`, `WatchSpec`, `Tls`, builders | It can add variants, fields and methods. | Give each `match` a `_` arm. |
//! | `Config`, `Refusal`, `WatchResponse`, the other plain structs and enums | It can only add methods. | Struct literals and exhaustive matches keep compiling. |
//! | `EtcdError` | It adds no variants. | A new server error arrives as a `Refusal` with its code and text, and with `error: None`. |
//! | the traits `Kv`, `Lease`, `Watcher` | It can add methods that have a default. | Your implementations keep compiling. |
//! | messages in `pb` and `etchpb` | It can add new fields of the protocol. | Build messages with `..Default::default()`. |
//!
//! The API uses types of `bytes` 1, `prost` 0.14 and `rustls` 0.23 (in `Tls::load`). All types implement `Debug`, and the
//! `Debug` output hides passwords, tokens and PEM text.
//!
//! # Spans and metrics
//!
//! The client creates `tracing` spans at the level debug: `etch_client.call`, `etch_client.dial`, `etch_client.stream` and
//! `etch_client.open`. It reports these metrics to the recorder of the crate `metrics` 0.25:
//!
//! | Metric | Labels |
//! |---|---|
//! | `etch_client_calls_total` | `method`, `outcome`: `ok`, `refused`, `no_endpoint`, `deadline`, `unknown`, `other` |
//! | `etch_client_call_seconds` (histogram), `etch_client_streams_opened_total` | `method` |
//! | `etch_client_connections_total`, `etch_client_watch_streams_broken_total`, `etch_client_keep_alive_streams_broken_total` | |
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
mod snapshot;
mod sync_stream;
mod waiter;
mod watch;

pub use crate::bytes::IntoBytes;
pub use ::bytes::Bytes;
pub use auth::{KeySpan, PermissionType};
pub use call::CallOptions;
#[doc(hidden)]
pub use call::cluster_id::is_raised_revision;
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
pub use net::dial::Route;
