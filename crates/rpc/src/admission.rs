//! Back pressure for large requests: each waits for permits for its length before its stream's window is opened, and holds
//! them until it is answered. Not here: the frames (`codec::window`), refusing clients that ignore them (`shared`).
//!
//! An admitted request needs nothing more in order to complete, so requests cannot deadlock each other.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::codec::frame::MAX_FRAME;
use crate::codec::streams::Key;
use crate::limits::Limits;
use crate::shared::Shared;

/// Requests up to this length are small: they never wait for large ones.
pub(crate) const SMALL: usize = MAX_FRAME;
/// Bytes of small requests that a throttled connection admits at a time.
const SMALL_BYTES: usize = 4 << 20;
/// Waiting large requests from which a connection is throttled: each holds up to an initial window of data.
const THROTTLE_FROM: usize = 16;
/// A request that brings less than a frame in this time returns its permits of the process, so that a stopped client does
/// not block the others.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a complete request holds its permits at most. A write has timed out by then, and a campaign may wait for days.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of requests that may be in progress at a time. Clones share the permits, also between threads.
#[derive(Clone, Debug)]
pub struct Permits {
    free: Arc<Semaphore>,
    total: u32,
}

impl Permits {
    /// Permits for this many bytes. A larger request takes all of them.
    pub fn new(bytes: usize) -> Permits {
        let total = u32::try_from(bytes).unwrap_or(u32::MAX);
        Permits { free: Arc::new(Semaphore::new(total as usize)), total }
    }

    fn count(&self, bytes: usize) -> u32 {
        bytes.min(self.total as usize) as u32
    }

    fn try_acquire(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_many_owned(self.count(bytes)).ok()
    }

    /// Waits in the order of arrival. The semaphore is never closed, so the result is never `None`.
    async fn acquire(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).acquire_many_owned(self.count(bytes)).await.ok()
    }
}

/// The permits of one connection.
pub(crate) struct Admission {
    small: Permits,
    large: Permits,
    /// Large requests that wait for permits.
    waiting: Cell<usize>,
}

impl Admission {
    pub(crate) fn new(limits: &Limits) -> Admission {
        Admission {
            small: Permits::new(SMALL_BYTES),
            large: Permits::new(limits.admitted_bytes),
            waiting: Cell::new(0),
        }
    }
}

/// A request's place in the queue, and later its permits. Dropping it gives them up.
pub(crate) struct Ticket(AbortHandle);

impl Drop for Ticket {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Lets the client send the first `len` bytes of this stream, now or when there are permits for them.
pub(crate) fn admit(shared: &Rc<Shared>, key: Key, len: usize) -> Option<Ticket> {
    let request = Request { shared: Rc::clone(shared), key, len };
    if len <= SMALL && !shared.mux_no_wake(|mux| mux.is_throttled()) {
        request.open_window();
        return None;
    }
    let task = match request.try_acquire() {
        Some(acquired) => {
            request.open_window();
            tokio::task::spawn_local(request.hold(acquired))
        }
        None => {
            let waiting = (len > SMALL).then(|| Waiting::new(shared));
            tokio::task::spawn_local(async move {
                let acquired = request.acquire().await;
                drop(waiting);
                request.open_window();
                request.hold(acquired).await;
            })
        }
    };
    Some(Ticket(task.abort_handle()))
}

struct Request {
    shared: Rc<Shared>,
    key: Key,
    len: usize,
}

struct Acquired {
    _connection: Option<OwnedSemaphorePermit>,
    process: Option<OwnedSemaphorePermit>,
}

impl Request {
    /// The permits that it needs: of its connection, and of the process if it is large.
    fn needs(&self) -> (&Permits, Option<&Permits>) {
        let Shared { admission, limits, .. } = &*self.shared;
        if self.len <= SMALL {
            return (&admission.small, None);
        }
        (&admission.large, Some(&limits.admitted_in_process))
    }

    fn try_acquire(&self) -> Option<Acquired> {
        let (connection, process) = self.needs();
        let connection = connection.try_acquire(self.len)?;
        let process = match process {
            Some(process) => Some(process.try_acquire(self.len)?),
            None => None,
        };
        Some(Acquired { _connection: Some(connection), process })
    }

    /// The connection's permits come first, so that one connection cannot fill the queue of the process.
    async fn acquire(&self) -> Acquired {
        let (connection, process) = self.needs();
        let connection = connection.acquire(self.len).await;
        let process = match process {
            Some(process) => process.acquire(self.len).await,
            None => None,
        };
        Acquired { _connection: connection, process }
    }

    fn open_window(&self) {
        self.shared.mux(|mux| mux.allow(self.key, self.len));
    }

    /// The bytes that have arrived; `None` once the request is complete.
    fn progress(&self) -> Option<u64> {
        self.shared
            .mux_no_wake(|mux| mux.received(self.key))
            .filter(|bytes| *bytes < self.len as u64)
    }

    /// Keeps the permits. Nearly always the [`Ticket`] is dropped before the first timeout.
    async fn hold(self, mut acquired: Acquired) {
        while let Some(before) = self.progress() {
            sleep(STALL_TIMEOUT).await;
            if self.progress().is_some_and(|now| now - before < MAX_FRAME as u64) {
                drop(acquired.process.take());
            }
        }
        sleep(HOLD_TIMEOUT).await;
        drop(acquired);
    }
}

/// Counts a large request while it waits. The connection is throttled from [`THROTTLE_FROM`] of them until none is left.
struct Waiting(Rc<Shared>);

impl Waiting {
    fn new(shared: &Rc<Shared>) -> Waiting {
        let waiting = &shared.admission.waiting;
        waiting.set(waiting.get() + 1);
        if waiting.get() == THROTTLE_FROM {
            shared.mux(|mux| mux.throttle(true));
        }
        Waiting(Rc::clone(shared))
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let waiting = &self.0.admission.waiting;
        waiting.set(waiting.get() - 1);
        if waiting.get() == 0 {
            self.0.mux(|mux| mux.throttle(false));
        }
    }
}
