//! The protocol types of etch: protobuf messages, the tables of gRPC methods and request errors,
//! key ranges and prefix groups, and the encoding of raft entries.
//!
//! This crate has no server logic, and depends on no async runtime or gRPC library. The crates
//! `rpc`, `client` and `server` transport the messages.

#![forbid(unsafe_code)]

pub mod canonical;
pub mod committed;
pub mod decode;
pub mod error;
pub mod guard;
pub mod internal;
pub mod levels;
pub mod lists;
pub mod lock_queue;
pub mod methods;
pub mod pb;
pub mod range;
mod schema;
mod secret;
pub mod stored;
pub mod wire;

/// The etcd release that etch reports to clients, which use it to choose features. All other
/// reported etcd versions derive from this constant. `docs/internals/etcd-release.md` explains
/// how to move to another release.
pub const ETCD_VERSION: &str = "3.7.5";

/// The etcd API version: [`ETCD_VERSION`] without the patch number.
pub const API_VERSION: &str = {
    let bytes = ETCD_VERSION.as_bytes();
    let mut end = ETCD_VERSION.len();
    while bytes[end - 1] != b'.' {
        end -= 1;
    }
    ETCD_VERSION.split_at(end - 1).0
};

pub use error::{Code, Error, Status};
pub use methods::Method;
pub use range::KeyRange;
