//! etch as a library: a member or a whole cluster within another program or a test.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = etch_server::Cluster::start(3)?;
//! let client = cluster.client().await?;
//! client.put("color", "blue").await?;
//! assert_eq!(client.get("color").await?.kvs[0].value, "blue");
//! # Ok(())
//! # }
//! ```
//!
//! [`Cluster`] chooses ports and directories itself, and leaves nothing behind. [`Server`] is one member with the flags
//! of the program `etch`. Neither handles signals or ends the process, and each has threads of its own, so the caller
//! needs a runtime only for the client.
//!
//! The default features `archive`, `pprof` and `tracing` add continuous backup, CPU profiles and distributed tracing.
//! Without them, `--archive-url`, `--enable-pprof` and `--enable-distributed-tracing` are refused.

#![forbid(unsafe_code)]

#[cfg(feature = "archive")]
mod archive;
mod auth;
mod calls;
mod cluster;
mod console;
mod features;
mod gauges;
mod health;
mod http;
mod judgment;
mod limits_thread;
mod memory;
mod ports;
mod process;
mod resources;
mod run;
mod server;
mod services;
mod shared;
mod slow_requests;
mod status;
mod stop;
mod traces;
mod usage;
mod vitals;
mod watchdog;

pub use cluster::Cluster;
pub use etch_client as client;
pub use etch_member::lifecycle::{End, Fatal};
pub use etch_member::start::StartFailure;
pub use etch_os::logging::Level as LogLevel;
pub use server::{Builder, Server, StartError, Stopper};

/// For the program `etch` and the fuzz targets. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use etch_member::peers::frames::Frame;

    pub use crate::auth::jwt;
    pub use crate::features::check_features;
    pub use crate::http::{cleaned, host_name, pairs};
    pub use crate::process::start::start;
    pub use crate::run::{Deployment, Event};
}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/developers/embedding.md")]
struct Manual;
