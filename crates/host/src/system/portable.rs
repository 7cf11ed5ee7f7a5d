//! What macOS does instead of the calls of Linux. Not here: their descriptions (`linux`).

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};
use rustix::net::{AddressFamily, SocketType, socket};

/// Both sockets would need `SO_REUSEPORT`.
pub const CAN_SHARE_A_BOUND_PORT: bool = false;

/// The flags take calls of their own.
pub fn tcp_socket(family: AddressFamily) -> io::Result<OwnedFd> {
    let socket = socket(family, SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    ioctl_fionbio(&socket, true)?;
    Ok(socket)
}

/// The system's own timeout applies.
pub fn set_send_timeout(_: impl AsFd, _: Duration) {}

/// The system's own threshold applies.
pub fn limit_unsent(_: impl AsFd) {}

/// Does nothing, since `nice` would slow the whole process.
pub fn lower_thread_priority(_: i32) {}

/// There is none, so callers copy.
pub fn splice_pipe(_: usize) -> Option<(OwnedFd, OwnedFd)> {
    None
}

/// It cannot be called without a pipe.
pub fn splice(_: impl AsFd, _: impl AsFd, _: usize) -> io::Result<usize> {
    Err(io::ErrorKind::Unsupported.into())
}
