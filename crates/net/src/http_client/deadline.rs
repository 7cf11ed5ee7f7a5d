//! Timeouts for the individual reads and writes of a connection. They do not limit the duration of
//! a whole request.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// A stream with read and write timeouts.
///
/// Each accepted peer connection needs the write timeout. Otherwise a peer that has stopped
/// reading, or whose host is gone, holds the connection and its send queue until TCP gives up after
/// 15 minutes.
#[derive(Debug)]
pub struct Deadline<S> {
    stream: S,
    read: Timeout,
    write: Timeout,
}

impl<S> Deadline<S> {
    /// Wraps a stream; `None` means no timeout.
    pub fn new(stream: S, read: Option<Duration>, write: Option<Duration>) -> Deadline<S> {
        Deadline { stream, read: Timeout::new(read), write: Timeout::new(write) }
    }
}

/// The timeout state for either reads or writes.
#[derive(Debug)]
struct Timeout {
    limit: Option<Duration>,
    /// When the pending operation began.
    since: Option<Instant>,
    /// The timer is not reset when an operation completes, so it may still have the deadline of an
    /// earlier operation.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Timeout {
    fn new(limit: Option<Duration>) -> Timeout {
        Timeout { limit, since: None, timer: None }
    }

    /// Returns `result` unchanged, unless the operation has been pending for longer than the limit.
    /// Then it returns a `TimedOut` error.
    fn check<T>(
        &mut self,
        result: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        let Some(limit) = self.limit else { return result };
        if result.is_ready() {
            self.since = None;
            return result;
        }
        let end = *self.since.get_or_insert_with(Instant::now) + limit;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(end)));
        loop {
            ready!(timer.as_mut().poll(cx));
            if timer.deadline() >= end {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")));
            }
            timer.as_mut().reset(end);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Deadline<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.read.check(result, cx)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Deadline<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.write.check(result, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, pieces);
        self.write.check(result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.write.check(result, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.write.check(result, cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn a_silent_peer_fails_the_read_and_not_sooner() {
        let (near, mut far) = duplex(64);
        let mut near = Deadline::new(near, Some(LIMIT), Some(LIMIT));
        for _ in 0..3 {
            let (read, ()) = tokio::join!(near.read_u8(), async {
                tokio::time::sleep(LIMIT - Duration::from_millis(1)).await;
                far.write_u8(7).await.expect("room");
            });
            assert_eq!(read.expect("in time"), 7);
        }
        let began = Instant::now();
        let error = near.read_u8().await.expect_err("nothing comes");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed().as_secs(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_takes_nothing_fails_the_write() {
        let (near, _far) = duplex(64);
        let mut near = Deadline::new(near, None, Some(LIMIT));
        near.write_all(&[0; 64]).await.expect("room");
        let error = near.write_all(&[0; 64]).await.expect_err("no room");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
