//! The calls of Linux. Not here: what other systems do instead (`portable`).

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use rustix::pipe::{self, PipeFlags, SpliceFlags};

/// Sockets with `SO_REUSEADDR` can have one address while at most one of them listens.
pub const CAN_SHARE_A_BOUND_PORT: bool = true;

/// A socket that does not block, and that child processes do not inherit.
pub fn tcp_socket(family: AddressFamily) -> io::Result<OwnedFd> {
    Ok(socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?)
}

/// Ends the connection if sent data stays unacknowledged for this long.
pub fn set_send_timeout(socket: impl AsFd, timeout: Duration) {
    let _ = sockopt::set_tcp_user_timeout(socket, u32::try_from(timeout.as_millis()).unwrap_or(0));
}

/// Makes a blocked write go on as soon as a little was sent. Otherwise it waits for a third of the buffer, which on a
/// link that has become narrow takes longer than a write timeout.
pub fn limit_unsent(socket: impl AsFd) {
    let _ = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(128 << 10);
}

/// Raises the nice value of this thread alone. If that fails, its work is still done.
pub fn lower_thread_priority(by: i32) {
    let _ = rustix::process::nice(by);
}

/// The reading and the writing end of a pipe for [`splice`], of up to `size` bytes; `None` if there is none.
pub fn splice_pipe(size: usize) -> Option<(OwnedFd, OwnedFd)> {
    let (out, into) = pipe::pipe_with(PipeFlags::NONBLOCK | PipeFlags::CLOEXEC).ok()?;
    // The default size works too.
    let _ = pipe::fcntl_setpipe_size(&into, size);
    Some((out, into))
}

/// Moves up to `len` bytes between a socket and a pipe, without a copy and without blocking.
pub fn splice(from: impl AsFd, to: impl AsFd, len: usize) -> io::Result<usize> {
    Ok(pipe::splice(from, None, to, None, len, SpliceFlags::NONBLOCK | SpliceFlags::MOVE)?)
}
