//! The two proxies: `gateway`, which forwards TCP connections, and `grpc-proxy`, which forwards gRPC calls.

#![forbid(unsafe_code)]

mod commands;
mod discover;
mod gateway;
mod grpc;
mod sockets;
mod stop;

pub use commands::run;

/// Exposes internal items to the fuzz targets.
#[doc(hidden)]
pub mod fuzzing {
    pub use crate::grpc::namespace::Keys;
}
