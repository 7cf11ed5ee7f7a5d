//! The wire of etch: messages, the tables of methods and request errors, ranges and groups of
//! keys, and the form of a raft entry.
//!
//! No logic, no runtime, no gRPC library: a request is bytes and plain types here, and who carries them
//! is decided in `rpc`, `client` and `server`.

#![forbid(unsafe_code)]

pub mod canonical;
pub mod decode;
pub mod error;
pub mod guard;
pub mod internal;
pub mod levels;
pub mod lock_queue;
pub mod methods;
pub mod pb;
pub mod range;
mod schema;
mod secret;
pub mod stored;
pub mod wire;

/// The release of etcd that etch stands for: what clients are told, and choose features by. All other versions derive
/// from it; `docs/development/etcd-release.md` says what moving to another one takes.
pub const ETCD_VERSION: &str = "3.7.5";

/// The version of its API: the release without the patch.
pub const API_VERSION: &str = {
    let (bytes, mut end) = (ETCD_VERSION.as_bytes(), ETCD_VERSION.len());
    while bytes[end - 1] != b'.' {
        end -= 1;
    }
    ETCD_VERSION.split_at(end - 1).0
};

pub use error::{Code, Error, Status};
pub use methods::Method;
pub use range::KeyRange;
