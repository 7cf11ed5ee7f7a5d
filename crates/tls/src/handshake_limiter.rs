//! Limits the number and duration of handshakes on one thread, and interleaves their cryptography
//! with the thread's other tasks.
//!
//! When a server stops, all its clients arrive at another server at once. The order of work is then:
//! established connections, handshakes that the server has answered, and new handshakes. Otherwise
//! all clients would advance together, and none could renew its lease before the last had connected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use etch_overload::Gate;
use tokio::sync::{Semaphore, oneshot};

/// The most first steps, and the most later steps, of handshakes that run before the thread polls its sockets again. More than one,
/// so that a thread with many busy connections still accepts new clients quickly.
pub(crate) const STEPS_PER_ROUND: usize = 8;
/// A first step counts as one further step for each such time that it takes. A signature with a large RSA key can take
/// milliseconds, and every call and every other handshake needs several rounds.
const STEP_TIME: Duration = Duration::from_micros(500);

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
    /// A handshake holds one of these permits for each step but the first.
    turns: Semaphore,
    /// A handshake holds some of these permits for its first step, so that later steps do not wait behind it.
    first_turns: Semaphore,
    /// A new handshake needs a place here to wait for `first_turns`.
    gate: Gate,
    /// The duration of the last first step.
    first_step_time: Cell<Duration>,
}

impl HandshakeLimiter {
    /// A limiter for one thread.
    pub fn new(bounds: Bounds) -> Rc<HandshakeLimiter> {
        Rc::new(HandshakeLimiter {
            bounds,
            next: Cell::new(0),
            open: RefCell::default(),
            turns: Semaphore::new(STEPS_PER_ROUND),
            first_turns: Semaphore::new(STEPS_PER_ROUND),
            gate: Gate::new(STEPS_PER_ROUND),
            first_step_time: Cell::default(),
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

    /// Waits until a new handshake may take its first step. The caller must not wait for the client
    /// while it holds the result.
    pub(crate) async fn first_turn(&self, from: Option<IpAddr>) -> impl Sized {
        let _place = self.gate.enter(from, None).await;
        let steps = 1 + self.first_step_time.get().div_duration_f64(STEP_TIME) as usize;
        turn(&self.first_turns, steps.min(STEPS_PER_ROUND)).await
    }

    /// Polls a handshake until it is done. Each poll but the first waits for a turn, because any poll
    /// may verify the client's certificate. `first_turn` covers the first step, which has begun at
    /// `began`, and ends with the first poll.
    pub(crate) async fn run<T>(
        &self,
        first_turn: impl Sized,
        began: Instant,
        mut handshake: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        let mut step = async || poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
        let mut polled = step().await;
        self.first_step_time.set(began.elapsed());
        drop(first_turn);
        loop {
            if let Poll::Ready(done) = polled {
                return done;
            }
            woken().await;
            let _turn = turn(&self.turns, 1).await;
            polled = step().await;
        }
    }
}

/// Waits for permits for this many steps, and then for the next round.
async fn turn(permits: &Semaphore, steps: usize) -> impl Sized {
    // Acquiring a permit fails only if the semaphore is closed, which never happens. The result is therefore held
    // without being checked.
    let turn = permits.acquire_many(steps as u32).await;
    tokio::task::yield_now().await;
    turn
}

/// Completes when the task is polled again. Another future must have registered the task's waker.
async fn woken() {
    let mut is_woken = false;
    poll_fn(|_| if mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending })
        .await;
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
