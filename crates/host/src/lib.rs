//! What a long-running process owes to the machine that it runs on, the same for the server and the proxies:
//! its log (`logging`), its metrics (`metrics`), word to the service manager (`notify`), the sockets that
//! it listens on (`tcp`, `unix`), where its time goes (`profile`), the calls that differ between systems (`system`).
//! Not here: accepting, flags, anything of etcd's.

#![forbid(unsafe_code)]

pub mod logging;
pub mod metrics;
pub mod notify;
#[cfg(feature = "pprof")]
pub mod profile;
pub mod system;
pub mod tcp;
mod unix;

pub use unix::UnixSocket;
