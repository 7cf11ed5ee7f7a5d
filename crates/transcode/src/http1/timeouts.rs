//! Timeouts of an HTTP/1.1 connection, matching Go's server. The timeout for a request's headers
//! starts at their first byte, so a connection can be idle between requests. The caller configures
//! the length of that timeout. After the server has closed its side, the client has 500 ms to close
//! the connection.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// How long the server waits for the client to close the connection, after closing its own side.
const LINGER: Duration = Duration::from_millis(500);

/// Wraps a connection, and returns a timer for hyper's header timeout that starts only when the
/// first byte of a request arrives.
pub fn timed<IO>(io: IO) -> (TimedConnection<IO>, HeadTimer) {
    let heard = Arc::new(AtomicBool::new(false));
    let open = watch::Sender::new(());
    (TimedConnection { io, heard: Arc::clone(&heard), lingers: None, open }, HeadTimer { heard })
}

/// A connection wrapper that records whether bytes of a request have arrived. On shutdown during a
/// request, it waits briefly for the client to close the connection.
pub struct TimedConnection<IO> {
    io: IO,
    heard: Arc<AtomicBool>,
    /// The `LINGER` timer, which starts when the server closes its side of the connection.
    lingers: Option<Pin<Box<tokio::time::Sleep>>>,
    /// A channel without messages, whose receivers notice when the connection is dropped.
    open: watch::Sender<()>,
}

impl<IO> TimedConnection<IO> {
    /// Completes when the connection has been dropped. A WebSocket outlives hyper's future for the
    /// connection, so a graceful stop must wait for this future too.
    pub fn closed(&self) -> impl Future<Output = ()> + use<IO> {
        let mut open = self.open.subscribe();
        async move {
            let _ = open.changed().await;
        }
    }
}

/// A hyper timer whose sleeps start only when the connection receives its next byte.
pub struct HeadTimer {
    heard: Arc<AtomicBool>,
}

struct HeadSleep {
    heard: Arc<AtomicBool>,
    time: Duration,
    sleep: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Timer for HeadTimer {
    fn sleep(&self, time: Duration) -> Pin<Box<dyn Sleep>> {
        self.heard.store(false, Ordering::Relaxed);
        Box::pin(HeadSleep { heard: Arc::clone(&self.heard), time, sleep: None })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

impl Sleep for HeadSleep {}

impl Future for HeadSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // No waker is needed, because hyper polls this timer again after each read.
        if self.sleep.is_none() && !self.heard.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        let time = self.time;
        self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep(time))).as_mut().poll(cx)
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for TimedConnection<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        if buf.filled().len() > before {
            self.heard.store(true, Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> TimedConnection<IO> {
    /// Discards incoming bytes until the client closes its side or `LINGER` has elapsed. Closing a
    /// socket with unread data resets the connection, and the client could then lose the response
    /// to a request that was refused early.
    fn poll_linger(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let lingers = self.lingers.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        loop {
            if lingers.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            let mut room = [0; 4096];
            let mut dropped = ReadBuf::new(&mut room);
            let read = ready!(Pin::new(&mut self.io).poll_read(cx, &mut dropped));
            if read.is_err() || dropped.filled().is_empty() {
                return Poll::Ready(());
            }
        }
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TimedConnection<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.lingers.is_none() {
            ready!(Pin::new(&mut self.io).poll_shutdown(cx))?;
            if !self.heard.load(Ordering::Relaxed) {
                // The connection is idle between requests, so a stopping server need not wait for
                // the client.
                return Poll::Ready(Ok(()));
            }
        }
        self.poll_linger(cx).map(Ok)
    }
}
