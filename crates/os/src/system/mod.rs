//! The system calls that differ between Linux and macOS.
//!
//! File system calls are in `etch_disk`. `etch_net` and `etch_tls` also run on Windows, and make
//! their own system calls.

#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "portable.rs")]
mod imp;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) use self::imp::{CAN_SHARE_A_BOUND_PORT, tcp_socket};
pub use self::imp::{limit_unsent, splice, splice_pipe};

/// The number of files that the process may have open.
pub fn file_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the open file limit as far as the system allows, as Go's runtime does for etcd. A failure
/// is ignored.
pub fn raise_file_limit() {
    /// The highest open file limit that every version of macOS accepts, although macOS reports its
    /// hard limit as unlimited.
    const OPEN_MAX: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(OPEN_MAX).max(file_limit());
    let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit });
}
