//! Limits the number and duration of handshakes on one thread, and interleaves their cryptography
//! with the thread's other tasks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

/// The handshake limits of one thread.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The maximum number of concurrent handshakes. At the limit, a new handshake evicts the oldest
    /// handshake, which a legitimate client would have completed long before.
    pub handshakes: usize,
    /// The timeout of a handshake; by default that of etcd.
    pub time: Duration,
}

impl Default for Bounds {
    fn default() -> Bounds {
        Bounds { handshakes: 4096, time: Duration::from_secs(10) }
    }
}

/// Admission control for the handshakes of one thread.
#[derive(Debug)]
pub struct HandshakeLimiter {
    bounds: Bounds,
    next: Cell<u64>,
    /// The running handshakes, oldest first. Dropping a sender cancels its handshake.
    open: RefCell<BTreeMap<u64, oneshot::Sender<()>>>,
    /// A single permit that a handshake holds while it computes its signature, which is the
    /// CPU-intensive step.
    turn: Semaphore,
}

impl HandshakeLimiter {
    /// A limiter for one thread.
    pub fn new(bounds: Bounds) -> Rc<HandshakeLimiter> {
        Rc::new(HandshakeLimiter {
            bounds,
            next: Cell::new(0),
            open: RefCell::default(),
            turn: Semaphore::new(1),
        })
    }

    /// Returns the number of running handshakes.
    #[cfg(test)]
    pub(crate) fn under_way(&self) -> usize {
        self.open.borrow().len()
    }

    pub(crate) fn time(&self) -> Duration {
        self.bounds.time
    }

    /// Admits a handshake. Returns its permit, and a channel that closes if the handshake is
    /// evicted.
    pub(crate) fn enter(self: &Rc<Self>) -> (HandshakePermit, oneshot::Receiver<()>) {
        let number = self.next.get();
        self.next.set(number + 1);
        let (sender, pushed_out) = oneshot::channel();
        let mut open = self.open.borrow_mut();
        if open.len() >= self.bounds.handshakes {
            open.pop_first();
        }
        open.insert(number, sender);
        (HandshakePermit { limiter: Rc::clone(self), number }, pushed_out)
    }

    /// Runs the expensive step of a handshake. The thread's other tasks run between any two such steps, however many
    /// handshakes wait.
    pub(crate) async fn take_turn<T>(&self, step: impl AsyncFnOnce() -> T) -> T {
        // Acquiring a permit fails only if the semaphore is closed, which never happens. The result is therefore held
        // without being checked.
        let turn = self.turn.acquire().await;
        let done = step().await;
        tokio::task::yield_now().await;
        drop(turn);
        done
    }
}

/// Counts a handshake as running until it is dropped.
pub(crate) struct HandshakePermit {
    limiter: Rc<HandshakeLimiter>,
    number: u64,
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        self.limiter.open.borrow_mut().remove(&self.number);
    }
}
