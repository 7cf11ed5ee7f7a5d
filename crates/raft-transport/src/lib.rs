//! The raft transport: the server and client sides of etcd's peer protocol.
//!
//! This crate carries raft messages and snapshots, and tracks which peers are reachable. The caller
//! supplies the listeners and TLS ([`Dialer`]), and writes the logs and metrics ([`Event`],
//! [`Stats`]). The HTTP [`Client`] is re-exported for the caller's other requests to peers.
//!
//! Data on a stream flows towards the member that dialed: a member receives on the streams that it
//! opens, and sends on the streams that its peers open. If a peer has not opened a stream, each
//! message to that peer is sent as a POST request, which etcd calls the pipeline.
//!
//! [`Transport::serve`] answers peers and [`Transport::run`] dials them. Both should run on the
//! same event loop. [`Transport::send`] only queues messages.

#![forbid(unsafe_code)]

mod attached;
mod body;
pub mod codec;
mod date;
pub mod duplex;
mod event;
mod header;
mod owner;
mod peer;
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

pub use etch_net::http_client::{
    BoxError, BoxFuture, CallError, CallLimits, Client, Deadline, Dialer, Exclusive, Plain,
};
pub use etch_net::{Address, Stream};
pub use event::{Event, Level, Line, Value};
pub use owner::{InstallError, Job, LocalBoxFuture, Owner};
pub use settings::{Settings, connect_timeout};
pub use snapshot::{SnapshotBody, SnapshotSource};
pub use stats::{Histogram, PeerStats, Stats, Transfers};
pub use transport::Transport;

/// The body of a request or of a response on the server's side.
pub type PlainBody = std::pin::Pin<Box<dyn http_body::Body<Data = bytes::Bytes, Error = BoxError>>>;
