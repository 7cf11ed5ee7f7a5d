//! How the members of a cluster talk to each other: etcd's peer protocol, as server and as client.
//!
//! It has raft's messages, snapshot transfer, the reachability of peers, and a small HTTP/1.1 client. Not here: raft,
//! storage, listeners, TLS ([`Dialer`]), the output of logs and metrics ([`Event`], [`Stats`]).
//!
//! Data on a stream flows towards the member that dialed: a member receives on the streams that it opens, and sends on
//! those that its peers open. Without one, it sends each message as a request.
//!
//! [`Transport::serve`] answers peers and [`Transport::run`] does the dialling, best on one event loop;
//! [`Transport::send`] only puts messages into queues.

#![forbid(unsafe_code)]

mod attached;
mod body;
mod client;
pub mod codec;
mod connection;
mod date;
mod deadline;
mod dial;
pub mod duplex;
mod event;
mod header;
mod owner;
mod peer;
mod pool;
mod post;
mod probe;
mod queue;
mod run;
mod serve;
mod settings;
mod snapshot;
mod stats;
mod stream;
mod transport;

pub use client::{CallError, CallLimits, Client};
pub use deadline::Deadline;
pub use dial::{BoxFuture, Dialer, Plain, Stream};
pub use etch_net::Address;
pub use event::{Event, Level, Line, Value};
pub use owner::{InstallError, Job, LocalBoxFuture, Owner};
pub use settings::Settings;
pub use snapshot::{SnapshotBody, SnapshotSource};
pub use stats::{Histogram, PeerStats, Stats, Transfers};
pub use transport::Transport;

/// The error of a body.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a request or of a response on the server's side.
pub type PlainBody = std::pin::Pin<Box<dyn http_body::Body<Data = bytes::Bytes, Error = BoxError>>>;

/// Ignores poisoning: the data behind these locks is always consistent.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
