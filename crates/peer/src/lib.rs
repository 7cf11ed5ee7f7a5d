//! How the members of a cluster talk to each other: etcd's peer protocol, as server and as client.
//!
//! What lives here: raft's messages on streams and in requests, snapshots on their way, which peers can be reached,
//! and a small HTTP/1.1 client for whatever else members ask each other. What does not: raft, storage, listening
//! sockets, TLS ([`Dialer`] brings it), logs and metrics as text ([`Event`] and [`Stats`] hold their content).
//!
//! Data on a stream flows towards the member that dialled. A member hears its peers on the streams that it opens,
//! and speaks to them on those that they have opened with it; until then it sends each message as a request.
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

/// What went wrong in a body.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a request or of an answer on the server's side.
pub type PlainBody = std::pin::Pin<Box<dyn http_body::Body<Data = bytes::Bytes, Error = BoxError>>>;

/// Locks, also after a panic elsewhere: what is behind these locks is complete at any time.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
