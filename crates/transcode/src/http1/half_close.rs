//! Lets a client that closes its sending side after its request get the response.
//!
//! hyper either drops the running request at the end of the input, or does not look for that end at
//! all. In the second mode, the watch of a client that is gone would stay open. So the wrapper in this
//! file reports the end to the connection's calls at once, and to hyper only later.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use etch_rpc::stop::StopSignal;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// A connection that withholds the end of its input until nothing has been written for some time.
pub(super) struct HalfClosing<IO> {
    io: IO,
    time: Duration,
    stop: StopSignal,
    is_passthrough: Arc<AtomicBool>,
    /// The timer that runs from the end of the input, and restarts with each write.
    silence: Option<Pin<Box<Sleep>>>,
    /// Whether the last write waits for the client to read. That time does not count as silence.
    is_blocked: bool,
    /// Whether hyper waits for input, and so would notice its end.
    is_reading: bool,
    /// The byte that [`HalfClosing::look_for_end`] has read instead of the end.
    next_byte: Option<u8>,
}

/// The switch that makes a [`HalfClosing`] connection report the end of its input at once.
pub(super) struct Passthrough(Arc<AtomicBool>);

impl Passthrough {
    pub(super) fn begin(self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl<IO> HalfClosing<IO> {
    /// Wraps a connection. Without a `time`, the wrapper has no effect.
    pub(super) fn new(io: IO, time: Option<Duration>, stop: &StopSignal) -> (Self, Passthrough) {
        let is_passthrough = Arc::new(AtomicBool::new(time.is_none()));
        let switch = Passthrough(Arc::clone(&is_passthrough));
        let time = time.unwrap_or_default();
        (
            Self {
                io,
                time,
                stop: stop.clone(),
                is_passthrough,
                silence: None,
                is_blocked: false,
                is_reading: true,
                next_byte: None,
            },
            switch,
        )
    }
}

impl<IO: AsyncRead + Unpin> HalfClosing<IO> {
    /// Reports the end of the input while hyper does not read. hyper stops reading during a request if
    /// further bytes have followed the request, such as a line break.
    fn look_for_end(&mut self, cx: &mut Context<'_>) {
        if self.is_reading
            || self.next_byte.is_some()
            || self.stop.has_hung_up()
            || self.is_passthrough.load(Ordering::Relaxed)
        {
            return;
        }
        let mut byte = [0];
        let mut buf = ReadBuf::new(&mut byte);
        if Pin::new(&mut self.io).poll_read(cx, &mut buf).is_ready() {
            self.next_byte = buf.filled().first().copied();
            if self.next_byte.is_none() {
                self.stop.note_hang_up();
            }
        }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for HalfClosing<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let room = buf.remaining();
        if let Some(byte) = this.next_byte.take_if(|_| room > 0) {
            buf.put_slice(&[byte]);
            // Without this read, a large body would arrive byte by byte. The next read repeats a failure.
            let _ = Pin::new(&mut this.io).poll_read(cx, buf);
            return Poll::Ready(Ok(()));
        }
        let result = Pin::new(&mut this.io).poll_read(cx, buf);
        this.is_reading = result.is_pending();
        let result = ready!(result);
        let has_ended = match &result {
            Ok(()) => room > 0 && buf.remaining() == room,
            // TLS reports the end of the input as this error, unless the client announced it.
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
        if has_ended && !this.is_passthrough.load(Ordering::Relaxed) {
            let silence = this.silence.get_or_insert_with(|| {
                this.stop.hang_up();
                Box::pin(sleep(this.time))
            });
            loop {
                ready!(silence.as_mut().poll(cx));
                if !this.is_blocked {
                    break;
                }
                silence.as_mut().reset(Instant::now() + this.time);
            }
        }
        Poll::Ready(result)
    }
}

impl<IO> HalfClosing<IO> {
    /// Records the result of a write, and returns that result.
    fn record<T>(&mut self, written: Poll<T>) -> Poll<T> {
        self.is_blocked = written.is_pending();
        if let Some(silence) = &mut self.silence {
            silence.as_mut().reset(Instant::now() + self.time);
        }
        written
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for HalfClosing<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.record(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, pieces);
        self.record(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes whenever its task runs.
        self.look_for_end(cx);
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.is_blocked = flushed.is_pending();
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The response is complete, so the end of the input has nothing left to cancel.
        self.is_passthrough.store(true, Ordering::Relaxed);
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
