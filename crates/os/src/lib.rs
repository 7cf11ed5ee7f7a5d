//! Operating system integration for the server and the proxies: logging (`logging`), metrics
//! (`metrics`), systemd notifications (`notify`), listening sockets (`tcp`, `unix`), CPU profiling
//! (`profile`), thread counts (`threads`), releasing free memory (`allocator`) and
//! platform-specific system calls (`system`).

#![forbid(unsafe_code)]

pub mod allocator;
pub mod logging;
pub mod metrics;
pub mod notify;
#[cfg(feature = "pprof")]
pub mod profile;
pub mod system;
pub mod tcp;
pub mod threads;
mod unix;

pub use unix::UnixSocket;
