//! Runs the rounds of a network thread's [`CatchUpQueue`], with slices that are measured in time.

use std::cell::RefCell;
use std::time::Instant;

use etch_state::watch::CatchUpQueue;
use tokio::sync::Notify;

/// The minimum time per round in which a thread's watch streams may read history: 1 ms. It applies to a thread with
/// little other work.
const SLICE_MIN_NANOS: u64 = 1_000_000;
/// The maximum time per round in which a thread's watch streams may read history: 10 ms. It applies to a saturated
/// thread.
const SLICE_MAX_NANOS: u64 = 10_000_000;

/// Decides when each watch stream of one thread may read history.
#[derive(Default)]
pub struct CatchUps {
    queue: RefCell<CatchUpQueue>,
    /// Wakes [`CatchUps::run`].
    round_needed: Notify,
}

impl CatchUps {
    /// Makes a stream wait for a turn. The stream is woken when its turn has come.
    pub fn join(&self, stream: u64) {
        self.queue.borrow_mut().join(stream);
        self.round_needed.notify_one();
    }

    /// Forgets a stream that has ended.
    pub fn leave(&self, stream: u64) {
        self.queue.borrow_mut().leave(stream);
    }

    /// Runs one poll of a stream. The argument of `poll` says whether the poll may read history.
    pub fn poll<T>(&self, stream: u64, poll: impl FnOnce(bool) -> T) -> T {
        let mut queue = self.queue.borrow_mut();
        if !queue.take_turn(stream) {
            // A stream that was woken too late for this round needs another round.
            if queue.needs_round() {
                self.round_needed.notify_one();
            }
            return poll(false);
        }
        let began = Instant::now();
        let result = poll(true);
        queue.charge(nanos_since(began));
        result
    }

    /// Runs rounds for as long as the thread lives. `wake` wakes a stream.
    pub async fn run(&self, wake: impl Fn(u64)) {
        let mut other_work = 0;
        loop {
            while !self.queue.borrow().needs_round() {
                self.round_needed.notified().await;
            }
            let began = Instant::now();
            // Catching up gets up to half of a busy thread, so that watchers outrun the compaction.
            let slice = other_work.clamp(SLICE_MIN_NANOS, SLICE_MAX_NANOS);
            self.queue.borrow_mut().begin_round(slice).into_iter().for_each(&wake);
            // The runtime polls the sockets before it resumes this task.
            tokio::task::yield_now().await;
            other_work = nanos_since(began).saturating_sub(self.queue.borrow().spent());
        }
    }
}

fn nanos_since(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX)
}
