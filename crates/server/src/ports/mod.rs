//! The listening ports and their connections, from the socket to the handler of a request.

pub mod accept;
#[cfg(feature = "archive")]
pub mod archive_end;
pub mod bind;
mod connection;
pub mod early;
mod failover;
mod feed;
pub mod founder;
mod operator;
mod peer;
mod peer_http;
pub mod port;
mod probes;
pub mod router;
mod stream;
pub mod thread;
pub mod waiting;
