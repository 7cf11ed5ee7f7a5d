//! Fallbacks for macOS of the system calls in `linux.rs`, which documents their purpose.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};
use rustix::net::{AddressFamily, SocketType, socket};

/// On macOS, two sockets can bind the same address only if both have `SO_REUSEPORT`.
pub const CAN_SHARE_A_BOUND_PORT: bool = false;

/// Creates a non-blocking, close-on-exec TCP socket. On macOS each flag needs a separate system
/// call.
pub fn tcp_socket(family: AddressFamily) -> io::Result<OwnedFd> {
    let socket = socket(family, SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    ioctl_fionbio(&socket, true)?;
    Ok(socket)
}

/// Does nothing: the system's default threshold for resuming a blocked write applies.
pub fn limit_unsent(_: impl AsFd) {}

/// Returns `None`: macOS has no `splice`, so callers copy the data instead.
pub fn splice_pipe(_: usize) -> Option<(OwnedFd, OwnedFd)> {
    None
}

/// Always fails. Callers never get here, because [`splice_pipe`] returns no pipe.
pub fn splice(_: impl AsFd, _: impl AsFd, _: usize) -> io::Result<usize> {
    Err(io::ErrorKind::Unsupported.into())
}
