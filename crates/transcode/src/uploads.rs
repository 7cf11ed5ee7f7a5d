//! Bounds the memory of the large requests that arrive over HTTP/1.1 and WebSocket. Over HTTP/2,
//! `etch_rpc` does the same with flow control.
//!
//! A request that outgrows [`SMALL`] must reserve room for its greatest possible size. Until then,
//! its socket is not read. An admitted request needs no further room, so requests cannot deadlock
//! each other. A client that stalls loses its room only if another request waits for room.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use etch_rpc::{Code, Status};
use tokio::sync::{Notify, OnceCell, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep_until};

/// A request of up to this many bytes needs no room.
pub(crate) const SMALL: usize = 64 << 10;
/// A client stalls if it sends fewer than [`PROGRESS_BYTES`] in this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
const PROGRESS_BYTES: usize = 16 << 10;
/// How long a WebSocket that has sent a whole message does not count as stalled. A write has timed out by then.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The room for the large requests of a process. Clones share the room.
#[derive(Clone)]
pub struct Uploads {
    free: Arc<Semaphore>,
    total: u32,
    /// The number of requests that wait for room.
    waiting: watch::Sender<usize>,
}

impl Uploads {
    /// Creates room for `bytes`. A larger request takes all of the room.
    pub fn new(bytes: usize) -> Self {
        let total = u32::try_from(bytes).unwrap_or(u32::MAX);
        Self { free: Arc::new(Semaphore::new(total as usize)), total, waiting: <_>::default() }
    }
}

impl Default for Uploads {
    /// Creates room for 64 MiB.
    fn default() -> Self {
        Self::new(64 << 20)
    }
}

/// Counts a request in [`Uploads::waiting`] until it is dropped.
struct Waiting<'a>(&'a Uploads);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.send_modify(|waiting| *waiting -= 1);
    }
}

/// The room of one request, or of one WebSocket. Dropping the upload frees its room.
pub(crate) struct Upload {
    uploads: Uploads,
    bytes: u32,
    permit: OnceCell<OwnedSemaphorePermit>,
    /// Notified when `permit` is set.
    admitted: Notify,
    /// The bytes that have arrived since `stalls_at` was set.
    progress: Cell<usize>,
    stalls_at: Cell<Instant>,
}

impl Upload {
    /// Creates an upload of at most `bytes`, which has no room yet.
    pub(crate) fn new(uploads: &Uploads, bytes: usize) -> Self {
        Self {
            uploads: uploads.clone(),
            bytes: bytes.min(uploads.total as usize) as u32,
            permit: OnceCell::new(),
            admitted: Notify::new(),
            progress: Cell::new(0),
            stalls_at: Cell::new(Instant::now()),
        }
    }

    /// Returns an upload of the same size, which has no room yet.
    pub(crate) fn renewed(&self) -> Self {
        Self::new(&self.uploads, self.bytes as usize)
    }

    pub(crate) fn has_room(&self) -> bool {
        self.permit.initialized()
    }

    /// Waits until the upload has its room. Cancel-safe.
    pub(crate) async fn reserve(&self) {
        let acquire = async || {
            let free = || Arc::clone(&self.uploads.free);
            let permit = if let Ok(permit) = free().try_acquire_many_owned(self.bytes) {
                Ok(permit)
            } else {
                self.uploads.waiting.send_modify(|waiting| *waiting += 1);
                let _waiting = Waiting(&self.uploads);
                free().acquire_many_owned(self.bytes).await
            };
            self.allow(STALL_TIMEOUT);
            permit
        };
        // The semaphore is never closed.
        let _ = self.permit.get_or_try_init(acquire).await;
        self.admitted.notify_waiters();
    }

    /// Records that `bytes` have arrived.
    pub(crate) fn received(&self, bytes: usize) {
        self.progress.update(|progress| progress + bytes);
        if self.progress.get() >= PROGRESS_BYTES {
            self.allow(STALL_TIMEOUT);
        }
    }

    /// Records that a whole message has arrived, whose client may now wait for the response.
    pub(crate) fn completed(&self) {
        self.allow(ANSWER_TIMEOUT);
    }

    fn allow(&self, pause: Duration) {
        self.progress.set(0);
        self.stalls_at.set(Instant::now() + pause);
    }

    /// Completes when the client stalls while another request waits for room. Returns the error for the client.
    pub(crate) async fn evicted(&self) -> Status {
        if !self.has_room() {
            self.admitted.notified().await;
        }
        let mut waiting = self.uploads.waiting.subscribe();
        loop {
            sleep_until(self.stalls_at.get()).await;
            // The upload keeps the sender alive.
            let _ = waiting.wait_for(|waiting| *waiting > 0).await;
            if self.stalls_at.get() <= Instant::now() {
                return Status::new(
                    Code::ResourceExhausted,
                    "too many bytes of unfinished requests",
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_stalls_while_another_waits_loses_its_room() {
        let uploads = Uploads::new(100);
        let (first, second) = (Upload::new(&uploads, 1000), Upload::new(&uploads, 1));
        first.reserve().await;
        assert!(second.reserve().now_or_never().is_none());
        assert!(timeout(100 * STALL_TIMEOUT, first.evicted()).await.is_err(), "nobody waits");
        let began = Instant::now();
        first.received(PROGRESS_BYTES);
        let send = async {
            // The last two pieces are too small.
            for bytes in [PROGRESS_BYTES, PROGRESS_BYTES, 1, 1] {
                sleep(STALL_TIMEOUT / 2).await;
                first.received(bytes);
            }
            second.reserve().await;
        };
        tokio::select! {
            ((), ()) = async { tokio::join!(send, second.reserve()) } => panic!("there is no room"),
            _ = first.evicted() => assert_eq!(began.elapsed(), 2 * STALL_TIMEOUT),
        }
        drop(first);
        assert!(second.reserve().now_or_never().is_some());
    }
}
