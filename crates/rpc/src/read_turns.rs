//! Keeps the rounds of a thread's event loop short while more requests arrive than the thread can read.
//!
//! A call needs several rounds, and a round would otherwise read all busy connections. So busy connections take
//! turns, and a round has only a few such turns. A quiet connection, such as one that only renews its leases or checks
//! the health, is read at once. Responses are written without a turn.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// A connection is busy if it has read this many bytes in the current or the previous [`PERIOD`].
const BUSY_BYTES: usize = 2 << 10;
const PERIOD: Duration = Duration::from_secs(1);
/// The bytes that the busy connections read in one round.
const ROUND_BYTES: usize = 512 << 10;
/// A turn counts as at least this many bytes, for its system calls.
const TURN_BYTES_MIN: usize = 8 << 10;

thread_local! {
    static TURNS: RefCell<Turns> = RefCell::default();
}

#[derive(Default)]
struct Turns {
    /// The bytes of the turns since the last new round. Rounds are counted only while a connection waits.
    used: usize,
    waiting: VecDeque<Waiting>,
    /// Whether the task of [`give_turns`] exists.
    has_task: bool,
}

struct Waiting {
    is_due: Rc<Cell<bool>>,
    waker: Waker,
    since: Instant,
    bytes: usize,
}

/// Decides when one connection may read.
#[derive(Default)]
pub(crate) struct ReadTurn {
    /// The start of the current period, and the bytes read in the current and the previous period.
    periods: Option<(Instant, [usize; 2])>,
    /// The size of the last turn that has read anything.
    last_bytes: usize,
    /// Set while the connection is in the queue.
    is_due: Option<Rc<Cell<bool>>>,
}

impl ReadTurn {
    /// Returns `Ready` if the connection may read now. The caller must then [`record`](Self::record) the turn.
    pub(crate) fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.is_due.is_none() && !self.is_busy() { Poll::Ready(()) } else { self.poll_queue(cx) }
    }

    fn poll_queue(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.is_due.is_some() {
            return self
                .is_due
                .take_if(|is_due| is_due.get())
                .map_or(Poll::Pending, |_| Poll::Ready(()));
        }
        TURNS.with_borrow_mut(|turns| {
            let bytes = self.last_bytes.max(TURN_BYTES_MIN);
            if turns.waiting.is_empty() && turns.used < ROUND_BYTES {
                turns.used += bytes;
                return Poll::Ready(());
            }
            let is_due = Rc::clone(self.is_due.insert(Rc::default()));
            let waker = cx.waker().clone();
            turns.waiting.push_back(Waiting { is_due, waker, since: Instant::now(), bytes });
            if !std::mem::replace(&mut turns.has_task, true) {
                tokio::task::spawn_local(give_turns(Task));
            }
            Poll::Pending
        })
    }

    fn is_busy(&self) -> bool {
        self.periods.is_some_and(|(_, [current, previous])| current.max(previous) >= BUSY_BYTES)
    }

    /// Records that the connection has read `bytes`, which is more than 0.
    pub(crate) fn record(&mut self, now: Instant, bytes: usize) {
        self.last_bytes = bytes;
        self.periods = Some(match self.periods {
            Some((began, [current, previous])) if now - began < PERIOD => {
                (began, [current + bytes, previous])
            }
            Some((_, [current, _])) => (now, [bytes, current]),
            None => (now, [bytes, 0]),
        });
    }
}

/// Lets the next connection start a new task when this task ends, or is dropped with its runtime.
struct Task;

impl Drop for Task {
    fn drop(&mut self) {
        let _ = TURNS.try_with(|turns| turns.borrow_mut().has_task = false);
    }
}

/// Wakes the waiting connections, a few in each round.
async fn give_turns(_task: Task) {
    while TURNS.with_borrow(|turns| !turns.waiting.is_empty()) {
        tokio::task::yield_now().await;
        TURNS.with_borrow_mut(|Turns { used, waiting, .. }| {
            *used = 0;
            while let Some(next) = waiting.pop_front_if(|_| *used < ROUND_BYTES) {
                *used += next.bytes;
                next.is_due.set(true);
                next.waker.wake();
            }
        });
    }
}

/// Returns for how long requests now wait in the sockets of this thread. The deadline of a call counts only from when
/// the call is read, so the client's own deadline can be earlier by this time.
pub fn input_lag(now: Instant) -> Duration {
    TURNS.with_borrow(|turns| {
        turns.waiting.front().map_or(Duration::ZERO, |first| now - first.since)
    })
}

/// Completes when each connection of this thread that waits to read has had its turn.
pub async fn after_read_turns() {
    let mut turn = ReadTurn::default();
    poll_fn(|cx| turn.poll_queue(cx)).await;
}

#[cfg(test)]
mod tests {
    use tokio::task::{LocalSet, spawn_local, yield_now};

    use super::*;

    #[tokio::test]
    async fn a_round_reads_a_few_busy_connections_and_every_quiet_connection() {
        const BUSY: usize = 800;
        let reads = Rc::new(Cell::new(0));
        let connection = |bytes| {
            let mut turn = ReadTurn::default();
            turn.record(Instant::now(), bytes);
            async move { poll_fn(|cx| turn.poll(cx)).await }
        };
        let test = async {
            for _ in 0..BUSY {
                let (turn, reads) = (connection(BUSY_BYTES), Rc::clone(&reads));
                spawn_local(async move {
                    turn.await;
                    reads.update(|count| count + 1);
                });
            }
            while reads.get() == 0 {
                yield_now().await;
            }
            connection(BUSY_BYTES - 1).await;
            assert!(reads.get() < BUSY / 2, "{}", reads.get());
            while reads.get() < BUSY / 2 {
                yield_now().await;
            }
            spawn_local(after_read_turns()).await.expect("the task");
            assert_eq!(reads.get(), BUSY);
        };
        LocalSet::new().run_until(test).await;
    }
}
