//! Back pressure for rate limits: a request that exceeds a rate waits in the budget's queue, first
//! in, first out. It is refused if the wait would be too long or the queue is full.

#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use etch_api::{Error, KeyRange, Method, Status};
use etch_raft_node::requests::Adds;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::bucket::SECOND;
use super::{Budget, Budgets, CachedBudgets, Table, now};
use crate::usage::RequestInfo;

/// The longest wait of a request, in nanoseconds.
pub const MAX_WAIT: u64 = 60 * SECOND;
/// The divisor for the part of a request's timeout that is not spent waiting for a rate limit. The last tenth is left
/// for the request's execution, or for the refusal to reach the client.
const TIMEOUT_PARTS: u32 = 10;
/// Once a rate has been available for this long, the queue is not waiting for the rate but for a slow range. Then
/// requests bypass it, so that a limit never allows less than its rate.
const BYPASS_AFTER: u64 = SECOND;
/// How often a waiting request polls for a changed limits file and for the server's stop.
const POLL_INTERVAL: u64 = SECOND / 2;

/// The limit on the total size of the requests that wait in the queue of one budget.
const QUEUE_BYTES: u64 = 8 << 20;
/// The limit on the total size of the requests that wait in the queues of all budgets.
const ALL_QUEUES_BYTES: u64 = 32 << 20;
/// The minimum size that a request counts in a queue, to cover its task and its call.
const MIN_REQUEST_BYTES: u64 = 8 << 10;

/// The requests that wait for the rates of one budget. The mutexes are fair, and so define the order.
#[derive(Default)]
pub struct Queue {
    bytes: AtomicU64,
    /// Held by the request that is next.
    head: Mutex<()>,
    /// Held by a range from before it competes for `head` until it has ended. Its answer is charged only then: ranges
    /// that started together would exceed the rate many times.
    range: Arc<Mutex<()>>,
}

/// A request's bytes in a queue's total, released on drop.
struct Queued<'a>(&'a AtomicU64, u64);

impl<'a> Queued<'a> {
    /// Adds `bytes` to the queue's total, or returns `None` if the queue is full. The last request
    /// may exceed the bound, so that a request of any size can wait.
    fn new(queue: &'a AtomicU64, bytes: u64, bound: u64) -> Option<Self> {
        let add = |queued| (queued < bound).then_some(queued + bytes);
        queue.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(Self(queue, bytes))
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Budget {
    /// Whether a request may start without waiting.
    pub(super) fn is_open(&self, now: u64) -> bool {
        self.start_at(self.queue.bytes.load(Ordering::Relaxed) == 0) <= now
    }

    fn start_at(&self, is_next: bool) -> u64 {
        self.ready_at().saturating_add(if is_next { 0 } else { BYPASS_AFTER })
    }
}

/// A request that has to wait. Each budget is charged only when the request passes it, so dropping the request costs
/// nothing more.
pub struct Delay {
    table: Arc<Table>,
    generation: u64,
    /// The indexes of the request's budgets in `table`. Those that are used up come first: a
    /// request that fails there must not have been charged to budgets that other clients share.
    positions: Vec<usize>,
    received: usize,
    is_range: bool,
    /// The deadline of the wait, in nanoseconds.
    until: u64,
}

/// Shows that a request has waited and was charged. Keep it until the answer is charged too.
#[derive(Debug, Default)]
pub struct Paid {
    ranges: Vec<OwnedMutexGuard<()>>,
}

impl Delay {
    /// Prepares the wait for the budgets of the last lookup, or refuses the request if it is known to take too long.
    pub(super) fn new(
        budgets: &Budgets,
        cached: &CachedBudgets,
        request: &RequestInfo<'_>,
        deadline: Option<Instant>,
        now: u64,
    ) -> Result<Box<Self>, Status> {
        let latest = |deadline: Instant| {
            let timeout = deadline.saturating_duration_since(request.at);
            budgets.nanos(deadline - timeout / TIMEOUT_PARTS)
        };
        let until = deadline.map_or(u64::MAX, latest).min(budgets.nanos(request.at) + MAX_WAIT);
        if let Some(budget) = cached.found().find(|budget| budget.ready_at() > until.max(now)) {
            return Err(budget.refuse_rate());
        }
        let mut positions = cached.found.clone();
        positions.sort_by_cached_key(|position| cached.table.budgets[*position].is_open(now));
        let subject = request.subject;
        let is_range = matches!(request.method, Method::Range | Method::RangeStream | Method::Txn)
            && subject.adds == Adds::Nothing
            && subject.all().any(|keys| !matches!(keys, KeyRange::Single(_)));
        let table = Arc::clone(&cached.table);
        let generation = cached.generation;
        let received = request.received;
        Ok(Box::new(Self { table, generation, positions, received, is_range, until }))
    }

    /// Waits for each budget in turn. Returns `None` if the limits file has changed meanwhile: the
    /// request has to be admitted anew.
    pub async fn wait(&self, budgets: &Budgets) -> Result<Option<Paid>, Status> {
        let mut paid = Paid::default();
        for budget in self.positions.iter().map(|position| &self.table.budgets[*position]) {
            let now = budgets.nanos(now());
            if budget.is_open(now) {
                budget.take(1, self.received, now);
            } else if !self.wait_in_queue(budgets, budget, &mut paid).await? {
                return Ok(None);
            }
        }
        Ok(Some(paid))
    }

    /// Waits in the queue of one budget. Returns `true` once the request is charged, or `false` if
    /// the limits file has changed.
    async fn wait_in_queue(
        &self,
        budgets: &Budgets,
        budget: &Budget,
        paid: &mut Paid,
    ) -> Result<bool, Status> {
        let queue = &budget.queue;
        let bytes = (self.received + size_of_val(&self.positions[..])) as u64;
        let bytes = bytes.max(MIN_REQUEST_BYTES);
        let _queued = Queued::new(&queue.bytes, bytes, QUEUE_BYTES)
            .zip(Queued::new(&budgets.waiting_bytes, bytes, ALL_QUEUES_BYTES))
            .ok_or_else(|| budget.refuse_rate())?;
        budget.taken.delayed.fetch_add(1, Ordering::Relaxed);
        let mut locking = pin!(async {
            let range = match self.is_range && budget.bytes.is_some() {
                true => Some(Arc::clone(&queue.range).lock_owned().await),
                false => None,
            };
            (range, queue.head.lock().await)
        });
        let mut locks: Option<(Option<OwnedMutexGuard<()>>, _)> = None;
        loop {
            if budgets.is_stopping.load(Ordering::Relaxed) {
                return Err(Error::Stopped.into());
            }
            if budgets.generation.load(Ordering::Acquire) != self.generation {
                return Ok(false);
            }
            let now = budgets.nanos(now());
            let start = budget.start_at(locks.is_some());
            if start <= now {
                budget.take(1, self.received, now);
                paid.ranges.extend(locks.and_then(|(range, _head)| range));
                return Ok(true);
            }
            if now >= self.until || budget.ready_at() > self.until {
                return Err(budget.refuse_rate());
            }
            let wake = budgets.began
                + Duration::from_nanos(start.min(self.until).min(now + POLL_INTERVAL));
            tokio::select! {
                biased;
                locked = &mut locking, if locks.is_none() => locks = Some(locked),
                () = tokio::time::sleep_until(wake.into()) => {}
            }
        }
    }
}
