//! Socket input and output of a connection: reads into large buffers, batches writes, and tracks
//! how long writes have been blocked.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::clock::now;
use crate::codec::Output;
use crate::stats::Stats;

/// The size of the read buffer. It is replaced when less than half is free.
const READ_BUFFER_BYTES: usize = 32 * 1024;
/// Unconsumed input of up to this many bytes is copied out of the read buffer, so that other
/// connections can reuse the buffer.
const COPY_THRESHOLD: usize = 4 * 1024;

thread_local! {
    /// The read buffer of all connections of a thread. A connection keeps it only for an incomplete frame.
    static INPUT: RefCell<BytesMut> = RefCell::default();
}

/// A socket with its read buffer and byte counters.
pub(crate) struct Wire<IO> {
    io: IO,
    /// Unconsumed input.
    input: BytesMut,
    /// Whether `input` is borrowed from the thread's shared read buffer, `INPUT`.
    lent: bool,
    /// Bytes read and written that are not in the counters yet.
    read: u64,
    written: u64,
    /// When writes to the socket became blocked, if they are blocked now.
    blocked: Option<Instant>,
    /// A flush is due: TLS buffers writes that it cannot send yet.
    unflushed: bool,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Wire<IO> {
    pub(crate) fn new(io: IO) -> Wire<IO> {
        Wire {
            io,
            input: BytesMut::new(),
            lent: false,
            read: 0,
            written: 0,
            blocked: None,
            unflushed: false,
        }
    }

    /// Returns when writes to the socket became blocked, if they are blocked now.
    pub(crate) fn blocked_since(&self) -> Option<Instant> {
        self.blocked
    }

    /// Reads once and appends to the unused input. Zero bytes mean the end of the connection.
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.lend_input();
        let polled = {
            let reading = pin!(self.io.read_buf(&mut self.input));
            reading.poll(cx)
        };
        match &polled {
            Poll::Ready(Ok(n)) => self.read += *n as u64,
            _ => self.give_back_input(),
        }
        polled
    }

    /// Unconsumed input.
    pub(crate) fn input(&mut self) -> &mut BytesMut {
        &mut self.input
    }

    fn lend_input(&mut self) {
        if self.input.capacity() - self.input.len() >= READ_BUFFER_BYTES / 2 {
            return;
        }
        if self.input.len() <= COPY_THRESHOLD {
            let mut buffer = INPUT.take();
            buffer.clear();
            // Requests in flight keep their read buffer alive. Use the buffer's remaining capacity
            // before allocating, or each request would pin a buffer of its own.
            if !buffer.try_reclaim(READ_BUFFER_BYTES) && buffer.capacity() < READ_BUFFER_BYTES / 2 {
                buffer.reserve(READ_BUFFER_BYTES);
            }
            buffer.extend_from_slice(&self.input);
            self.input = buffer;
            self.lent = true;
        } else {
            self.input.reserve(READ_BUFFER_BYTES);
        }
    }

    /// Returns the shared read buffer to the thread, and keeps a copy of the unconsumed input. Does
    /// nothing if that input is larger than `COPY_THRESHOLD`.
    pub(crate) fn give_back_input(&mut self) {
        if !self.lent || self.input.len() > COPY_THRESHOLD {
            return;
        }
        self.lent = false;
        let rest = if self.input.is_empty() { BytesMut::new() } else { self.input[..].into() };
        INPUT.set(std::mem::replace(&mut self.input, rest));
    }

    /// Writes the queued output. Ready when the kernel has all of it.
    pub(crate) fn poll_write(
        &mut self,
        out: &mut Output,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let (n, mut polled) = out.poll_write(&mut self.io, cx);
        self.written += n as u64;
        if n > 0 {
            self.blocked = None;
            self.unflushed = true;
        }
        if self.unflushed && matches!(polled, Poll::Ready(Ok(()))) {
            polled = Pin::new(&mut self.io).poll_flush(cx);
            self.unflushed = polled.is_pending();
        }
        match polled {
            Poll::Pending => drop(self.blocked.get_or_insert_with(now)),
            Poll::Ready(_) => self.blocked = None,
        }
        polled
    }

    /// Adds what has been read and written to the counters.
    pub(crate) fn count(&mut self, stats: &Stats) {
        stats.wire_bytes_in.add(std::mem::take(&mut self.read));
        stats.wire_bytes_out.add(std::mem::take(&mut self.written));
    }

    /// Shuts down the write side, and discards input until the client closes too, so that the
    /// client receives the last bytes. The caller must apply a timeout.
    pub(crate) async fn linger(&mut self) -> io::Result<()> {
        self.io.shutdown().await?;
        loop {
            self.input.clear();
            if poll_fn(|cx| self.poll_read(cx)).await? == 0 {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn small_requests_that_are_kept_share_a_buffer() {
        const LEN: usize = 1024;
        let (mut client, server) = tokio::io::duplex(LEN);
        let mut wire = Wire::new(server);
        let mut kept = Vec::new();
        for byte in 0..34 {
            client.write_all(&[byte; LEN]).await.unwrap();
            assert_eq!(poll_fn(|cx| wire.poll_read(cx)).await.unwrap(), LEN);
            kept.push(wire.input().split());
            wire.give_back_input();
        }
        assert!(kept.iter().zip(0..).all(|(request, byte)| request[..] == [byte; LEN]));
        let buffers = kept.chunk_by(|a, b| a.as_ptr_range().end == b.as_ptr());
        assert_eq!(buffers.map(<[_]>::len).collect::<Vec<_>>(), [17, 17]);
    }
}
