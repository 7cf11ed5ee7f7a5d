//! Shares a network thread between the watch streams that read history and all other work.
//!
//! The streams wait in one queue. In each round of the thread's event loop, the streams at the front
//! take one step each until the round's time slice is used up. So a lease renewal waits for one
//! slice, however many watchers are behind. A stream holds nothing between two steps, so a client
//! that stops reading does not delay other streams.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// The time slice of a round on a thread with little other work.
const SLICE_MIN: Duration = Duration::from_millis(1);
/// The time slice of a round on a saturated thread.
const SLICE_MAX: Duration = Duration::from_millis(10);
/// The most streams that are woken in one round.
const STREAMS_PER_ROUND: usize = 32;

/// The watch streams of one thread that wait to read history. Each stream has at most one entry.
#[derive(Default)]
pub struct CatchUpQueue {
    /// The `Notify` that wakes each waiting stream, by ticket number.
    waiting: RefCell<BTreeMap<u64, Rc<Notify>>>,
    next_ticket: Cell<u64>,
    slice: Cell<Duration>,
    /// The time that the steps of this round have taken.
    spent: Cell<Duration>,
    added: Notify,
}

impl CatchUpQueue {
    /// Adds a stream to the end of the queue. `wake` is notified when the stream's turn has come.
    pub fn join(&self, wake: &Rc<Notify>) -> Ticket<'_> {
        let number = self.next_ticket.replace(self.next_ticket.get() + 1);
        let ticket = Ticket { queue: self, number, wake: Rc::clone(wake) };
        ticket.wait();
        ticket
    }

    /// Runs rounds for as long as the thread lives.
    pub async fn run(&self) {
        let mut other_work = Duration::ZERO;
        loop {
            while self.waiting.borrow().is_empty() {
                self.added.notified().await;
            }
            let began = Instant::now();
            // Catching up gets up to half of a busy thread, so that watchers outrun the compaction.
            self.begin_round(other_work.clamp(SLICE_MIN, SLICE_MAX));
            // The runtime polls the sockets before it resumes this task.
            tokio::task::yield_now().await;
            other_work = began.elapsed().saturating_sub(self.spent.get());
        }
    }

    fn begin_round(&self, slice: Duration) {
        self.slice.set(slice);
        self.spent.take();
        let mut waiting = self.waiting.borrow_mut();
        for (_, wake) in std::iter::from_fn(|| waiting.pop_first()).take(STREAMS_PER_ROUND) {
            wake.notify_one();
        }
    }
}

/// A stream's place in the [`CatchUpQueue`]. Dropping the ticket leaves the queue.
pub struct Ticket<'q> {
    queue: &'q CatchUpQueue,
    number: u64,
    wake: Rc<Notify>,
}

impl Ticket<'_> {
    /// Returns whether the stream may take a step now. Otherwise the stream keeps its place, and is
    /// woken in a later round.
    pub fn try_turn(&self) -> bool {
        let is_waiting = self.queue.waiting.borrow().contains_key(&self.number);
        let has_time = self.queue.spent.get() < self.queue.slice.get();
        if !is_waiting && !has_time {
            self.wait();
        }
        !is_waiting && has_time
    }

    /// Charges the duration of the stream's step to the current round.
    pub fn finish(self, took: Duration) {
        self.queue.spent.update(|spent| spent + took);
    }

    fn wait(&self) {
        self.queue.waiting.borrow_mut().insert(self.number, Rc::clone(&self.wake));
        self.queue.added.notify_one();
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.queue.waiting.borrow_mut().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_round_has_few_steps_however_many_streams_wait_and_each_stream_gets_its_turn() {
        let queue = CatchUpQueue::default();
        // This stream is blocked by its client, and never takes its turn.
        let _blocked = queue.join(&Rc::default());
        let mut tickets: Vec<_> = (0..400).map(|_| queue.join(&Rc::default())).collect();
        let mut steps = vec![0; tickets.len()];
        for round in 1..=200 {
            queue.begin_round(SLICE_MIN);
            let is_woken =
                |stream: &usize| tickets[*stream].wake.notified().now_or_never().is_some();
            let mut woken: Vec<usize> = (0..tickets.len()).filter(is_woken).collect();
            woken.sort_by_key(|&stream| tickets[stream].number);
            for stream in woken {
                if tickets[stream].try_turn() {
                    let next = queue.join(&tickets[stream].wake);
                    std::mem::replace(&mut tickets[stream], next).finish(SLICE_MIN / 4);
                    steps[stream] += 1;
                }
            }
            assert_eq!(steps.iter().sum::<usize>(), 4 * round);
        }
        assert_eq!(steps, [2; 400]);
        drop(tickets);
        assert!(queue.waiting.borrow().is_empty());
    }
}
