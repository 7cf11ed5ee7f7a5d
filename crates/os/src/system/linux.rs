//! The Linux implementation of the platform-specific system calls.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use rustix::pipe::{self, PipeFlags, SpliceFlags};

/// Whether two sockets can bind the same address. On Linux they can with `SO_REUSEADDR`, as long as
/// at most one of them listens.
pub const CAN_SHARE_A_BOUND_PORT: bool = true;

/// A socket that does not block, and that child processes do not inherit.
pub fn tcp_socket(family: AddressFamily) -> io::Result<OwnedFd> {
    Ok(socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?)
}

/// Sets `TCP_NOTSENT_LOWAT`, so that a blocked write resumes as soon as a little data has been
/// sent. Otherwise the write waits until a third of the send buffer is free, which can exceed the
/// write timeout on a link that has become slow.
pub fn limit_unsent(socket: impl AsFd) {
    let _ = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(128 << 10);
}

/// Creates a pipe of up to `size` bytes for [`splice`], and returns its read and write ends.
/// Returns `None` if no pipe can be created.
pub fn splice_pipe(size: usize) -> Option<(OwnedFd, OwnedFd)> {
    let (out, into) = pipe::pipe_with(PipeFlags::NONBLOCK | PipeFlags::CLOEXEC).ok()?;
    // Ignore a failure: the pipe also works with its default size.
    let _ = pipe::fcntl_setpipe_size(&into, size);
    Some((out, into))
}

/// Moves up to `len` bytes between a socket and a pipe, without a copy and without blocking.
pub fn splice(from: impl AsFd, to: impl AsFd, len: usize) -> io::Result<usize> {
    Ok(pipe::splice(from, None, to, None, len, SpliceFlags::NONBLOCK | SpliceFlags::MOVE)?)
}
