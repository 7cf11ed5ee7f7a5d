//! One direction of a proxied connection: bytes from one socket to another. Small amounts are
//! copied through a buffer that the thread's connections share; large ones go through a kernel pipe
//! (`splice`). If the receiver is slow, one buffer or one pipe is held and reading stops.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use etch_os::system::splice;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use super::pipes::{Pipe, Pipes, SPLICE_BYTES_MAX};

/// The buffer and pipes that a thread's connections share.
pub(super) struct Buffers {
    /// Idle pipes.
    pub(super) pipes: Pipes,
    buffer: RefCell<Vec<u8>>,
}

impl Buffers {
    /// Creates the buffer and the pipe pool of one thread. `pipes` is the maximum number of open
    /// pipes.
    pub(super) fn new(pipes: usize) -> Self {
        Self { pipes: Pipes::new(pipes), buffer: RefCell::default() }
    }
}

/// The size of the copy buffer in bytes. After a read that fills the buffer, the data is forwarded
/// with `splice` instead of being copied.
const BUFFER: usize = 16 * 1024;
/// The number of read-and-write steps after which a `Flow` yields to other tasks.
const ROUNDS: u32 = 16;
/// If a `splice` moves fewer bytes than this, the flow goes back to copying, which is cheaper for
/// small amounts.
const SPLICE_BYTES_MIN: usize = 4 * 1024;

/// Forwards the bytes of one direction of a proxied connection. The flow ends at the sender's EOF,
/// or when a write fails.
#[derive(Default)]
pub(super) struct Flow {
    held: Unwritten,
    /// Whether the last read was large enough for `splice`.
    is_bulk: bool,
    ended: bool,
    /// The number of bytes read from the sender so far. At shutdown, the gateway uses this count to
    /// find idle connections.
    pub(super) moved: u64,
}

/// Bytes that were read and not yet written.
#[derive(Default)]
enum Unwritten {
    #[default]
    Nothing,
    Bytes(Box<[u8]>, usize),
    Pipe(Pipe, usize),
}

/// The result of one read from the sender: more data may follow, or the sender has reached EOF.
enum Step {
    More,
    Ended,
}

impl Flow {
    /// Whether bytes wait for the receiver.
    pub(super) fn holds(&self) -> bool {
        !matches!(self.held, Unwritten::Nothing)
    }

    /// Forwards bytes, and is ready when the flow has ended. An error is a read error, which ends both directions.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut TcpStream,
        to: &mut TcpStream,
        buffers: &Buffers,
    ) -> Poll<io::Result<()>> {
        for _ in 0..ROUNDS {
            if self.ended {
                return Poll::Ready(Ok(()));
            }
            if ready!(self.poll_write(cx, to, buffers)).is_err() {
                // The write has failed, but the other direction may still have data.
                self.ended = true;
                continue;
            }
            match ready!(self.poll_read(cx, from, to, buffers))? {
                Step::More => {}
                Step::Ended => {
                    self.ended = true;
                    // Pass the EOF on to the receiver. Ignore errors, because the receiver may have
                    // disconnected.
                    let _ = rustix::net::shutdown(&*to, rustix::net::Shutdown::Write);
                }
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Writes the pending bytes.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        to: &mut TcpStream,
        buffers: &Buffers,
    ) -> Poll<io::Result<()>> {
        loop {
            match &mut self.held {
                Unwritten::Nothing => return Poll::Ready(Ok(())),
                Unwritten::Bytes(bytes, at) => {
                    let written = ready!(Pin::new(&mut *to).poll_write(cx, &bytes[*at..]))?;
                    *at += written;
                    if *at == bytes.len() {
                        self.held = Unwritten::Nothing;
                    }
                }
                Unwritten::Pipe(pipe, left) => {
                    ready!(to.poll_write_ready(cx))?;
                    let moved = to.try_io(Interest::WRITABLE, || splice(&pipe.out, &*to, *left));
                    match moved {
                        Ok(moved) => *left -= moved,
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                        Err(error) => return Poll::Ready(Err(error)),
                    }
                    if *left == 0
                        && let Unwritten::Pipe(pipe, _) = std::mem::take(&mut self.held)
                    {
                        buffers.pipes.give(pipe);
                    }
                }
            }
        }
    }

    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut TcpStream,
        to: &mut TcpStream,
        buffers: &Buffers,
    ) -> Poll<io::Result<Step>> {
        if self.is_bulk
            && let Some(pipe) = buffers.pipes.take()
        {
            return self.poll_splice(cx, from, pipe, buffers);
        }
        self.poll_copy(cx, from, to, buffers)
    }

    /// Splices bytes from the sender's socket into a pipe, without copying them to user space.
    fn poll_splice(
        &mut self,
        cx: &mut Context<'_>,
        from: &TcpStream,
        pipe: Pipe,
        buffers: &Buffers,
    ) -> Poll<io::Result<Step>> {
        loop {
            if let Poll::Ready(Err(error)) = from.poll_read_ready(cx) {
                buffers.pipes.give(pipe);
                return Poll::Ready(Err(error));
            }
            let moved =
                from.try_io(Interest::READABLE, || splice(from, &pipe.into, SPLICE_BYTES_MAX));
            match moved {
                Ok(0) => {
                    buffers.pipes.give(pipe);
                    return Poll::Ready(Ok(Step::Ended));
                }
                Ok(moved) => {
                    self.moved += moved as u64;
                    self.is_bulk = moved >= SPLICE_BYTES_MIN;
                    self.held = Unwritten::Pipe(pipe, moved);
                    return Poll::Ready(Ok(Step::More));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if from.poll_read_ready(cx).is_pending() {
                        buffers.pipes.give(pipe);
                        return Poll::Pending;
                    }
                }
                Err(error) => {
                    buffers.pipes.give(pipe);
                    return Poll::Ready(Err(error));
                }
            }
        }
    }

    /// Reads from the sender into the thread's buffer, and writes to the receiver immediately.
    fn poll_copy(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut TcpStream,
        to: &mut TcpStream,
        buffers: &Buffers,
    ) -> Poll<io::Result<Step>> {
        let mut buffer = buffers.buffer.borrow_mut();
        buffer.resize(BUFFER, 0);
        let mut read = ReadBuf::new(&mut buffer);
        ready!(Pin::new(from).poll_read(cx, &mut read))?;
        let bytes = read.filled();
        if bytes.is_empty() {
            return Poll::Ready(Ok(Step::Ended));
        }
        self.moved += bytes.len() as u64;
        self.is_bulk = bytes.len() == BUFFER;
        let written = match Pin::new(to).poll_write(cx, bytes) {
            Poll::Ready(Ok(written)) => written,
            // A write error recurs in `poll_write`, which handles it.
            Poll::Ready(Err(_)) | Poll::Pending => 0,
        };
        if written < bytes.len() {
            self.held = Unwritten::Bytes(bytes[written..].into(), 0);
        }
        Poll::Ready(Ok(Step::More))
    }
}

#[cfg(test)]
mod tests;
