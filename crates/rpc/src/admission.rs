//! Back pressure for large requests. A request must acquire one permit for each of its bytes before
//! its stream's flow-control window is opened. It holds the permits until it is answered.
//!
//! An admitted request needs no further permits to complete, so requests cannot deadlock each
//! other. Clients that ignore flow control are refused in `shared`.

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
/// The maximum total bytes of small requests that a connection has in progress while it is
/// throttled, which happens when many large requests wait for permits.
const SMALL_BYTES: usize = 4 << 20;
/// The number of large requests waiting for permits at which a connection is throttled. Each
/// waiting request buffers up to one initial stream window of data.
const THROTTLE_FROM: usize = 16;
/// If less than one full frame of a request arrives in this time, the request releases its
/// process-wide permits, so that a stalled client does not block other clients.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that a fully received request holds its permits. A write has timed out by then,
/// but an election's `Campaign` call may stay unanswered for days.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// A semaphore that limits the total bytes of the requests in progress. Clones share the permits,
/// also between threads.
#[derive(Clone, Debug)]
pub struct Permits {
    free: Arc<Semaphore>,
    total: u32,
}

impl Permits {
    /// Creates a semaphore with one permit for each of `bytes`. A request larger than `bytes` takes
    /// all permits.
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

    /// Waits for permits for `bytes`, in FIFO order. The semaphore is never closed, so the result
    /// is never `None`.
    async fn acquire(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).acquire_many_owned(self.count(bytes)).await.ok()
    }
}

/// The semaphores that limit the bytes of one connection's small and large requests.
pub(crate) struct Admission {
    small: Permits,
    large: Permits,
    /// The number of large requests that are waiting for permits.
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

/// A handle to the task that acquires and holds a request's permits. Dropping the ticket cancels
/// the wait or releases the permits.
pub(crate) struct Ticket(AbortHandle);

impl Drop for Ticket {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Opens the stream's flow-control window for the first `len` bytes of the request, as soon as
/// permits are available. Returns `None` if the request needs no permits.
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
    /// Returns the semaphores that the request needs permits from: the connection's, and for a
    /// large request also the process-wide semaphore.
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

    /// Waits for the connection's permits and then for the process-wide permits. This order keeps
    /// one connection from filling the queue of the process-wide semaphore.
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

    /// Returns how many bytes of the request have arrived, or `None` once the request is complete.
    fn progress(&self) -> Option<u64> {
        self.shared
            .mux_no_wake(|mux| mux.received(self.key))
            .filter(|bytes| *bytes < self.len as u64)
    }

    /// Holds the permits, subject to [`STALL_TIMEOUT`] and [`HOLD_TIMEOUT`]. Nearly always the
    /// [`Ticket`] is dropped first, which aborts this task.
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

/// A guard that counts a large request while it waits for permits. Throttling of the connection
/// starts when the count reaches [`THROTTLE_FROM`] and ends when the count returns to zero.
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
