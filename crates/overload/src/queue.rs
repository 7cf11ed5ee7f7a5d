//! The order in which waiting jobs start. The caller passes the time, so the rules are tested without a clock.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// A caller who leaves sooner than this says nothing about the load.
pub const PATIENCE_MIN: Duration = Duration::from_millis(100);
/// A job is refused a tenth of its timeout before its deadline, but at most this long before.
const NOTICE_MAX: Duration = Duration::from_millis(100);
/// How long a queue counts as overloaded after it has lost a job.
const OVERLOAD_MEMORY: Duration = Duration::from_secs(2);
/// While the newest jobs go first, one of this many turns goes to the oldest job.
const TURNS_PER_OLDEST: u64 = 8;
/// The shortest time between two changes of the typical duration. The jobs that end together after a stall
/// therefore count once.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Whether an overloaded queue may change the order of its jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// The jobs keep their order. This is for writes: an abandoned write must not follow a newer one.
    Arrival,
    /// The newest jobs go first during an overload.
    NewestFirst,
}

/// Identifies a job in its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    number: i64,
    /// When the job must be refused if it has not started.
    pub refuse_at: Option<Instant>,
}

#[derive(Debug)]
struct Waiter<T> {
    job: T,
    client: u64,
    since: Instant,
    deadline: Option<Instant>,
    refuse_at: Option<Instant>,
}

impl<T> Waiter<T> {
    fn is_over(&mut self, now: Instant, has_left: impl FnOnce(&mut T, Duration) -> bool) -> bool {
        self.refuse_at.is_some_and(|at| at <= now) || has_left(&mut self.job, now - self.since)
    }
}

/// The jobs of one client that may still start.
#[derive(Debug)]
struct Client {
    rank: i64,
    tickets: BTreeSet<i64>,
}

/// Jobs that wait to start. The documentation of the crate has the rules.
#[derive(Debug)]
pub struct Queue<T> {
    order: Order,
    /// The jobs that may still start, by their tickets.
    waiting: BTreeMap<i64, Waiter<T>>,
    /// The jobs that will not start, and only wait for their refusal.
    passed_over: BTreeMap<i64, Waiter<T>>,
    clients: HashMap<u64, Client>,
    /// The clients by their ranks. A client that begins to wait gets the highest rank.
    ranks: BTreeMap<i64, u64>,
    /// The source of tickets and ranks.
    counter: i64,
    turns: u64,
    lost_at: Option<Instant>,
    /// About the median duration of a job.
    typical: Duration,
    sampled_at: Option<Instant>,
}

impl<T> Queue<T> {
    /// Creates an empty queue.
    pub fn new(order: Order) -> Self {
        Self {
            order,
            waiting: BTreeMap::new(),
            passed_over: BTreeMap::new(),
            clients: HashMap::new(),
            ranks: BTreeMap::new(),
            counter: 0,
            turns: 0,
            lost_at: None,
            typical: Duration::ZERO,
            sampled_at: None,
        }
    }

    /// Whether the queue has no job, not even one that waits for its refusal.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.passed_over.is_empty()
    }

    /// Whether the queue has a job that may still start.
    pub fn has_next(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether this client has a job that may still start.
    pub fn has_client(&self, client: u64) -> bool {
        self.clients.contains_key(&client)
    }

    /// Whether the queue has lately lost a job.
    pub fn is_overloaded(&self, now: Instant) -> bool {
        self.lost_at.is_some_and(|at| now - at < OVERLOAD_MEMORY)
    }

    /// Adds a job. The owner must bound the number of jobs.
    pub fn push(&mut self, now: Instant, client: u64, deadline: Option<Instant>, job: T) -> Ticket {
        self.counter += 1;
        let number = self.counter;
        let refuse_at = deadline.map(|at| at - ((at - now) / 10).min(NOTICE_MAX));
        self.waiting.insert(number, Waiter { job, client, since: now, deadline, refuse_at });
        let new_client = || {
            self.ranks.insert(number, client);
            Client { rank: number, tickets: BTreeSet::new() }
        };
        self.clients.entry(client).or_insert_with(new_client).tickets.insert(number);
        Ticket { number, refuse_at }
    }

    /// Takes the job that starts next. `has_left` gets a job and the duration of its wait, and returns whether its
    /// caller has left. Such a job stays for [`Queue::sweep`].
    pub fn pop(
        &mut self,
        now: Instant,
        mut has_left: impl FnMut(&mut T, Duration) -> bool,
    ) -> Option<T> {
        loop {
            let is_overloaded = self.is_overloaded(now);
            let is_reversed = is_overloaded && self.order == Order::NewestFirst;
            let number = self.next(is_reversed)?;
            let mut waiter = self.take(number)?;
            if waiter.is_over(now, &mut has_left) {
                waiter.refuse_at = Some(now);
            } else if !(is_overloaded && self.has_better_than(&waiter, now)) {
                self.end_turn(waiter.client, is_reversed);
                return Some(waiter.job);
            }
            self.note_loss(now, &waiter);
            self.passed_over.insert(number, waiter);
        }
    }

    /// Takes the jobs that must be refused now, and those whose callers have left. It visits all jobs.
    pub fn sweep(
        &mut self,
        now: Instant,
        mut has_left: impl FnMut(&mut T, Duration) -> bool,
    ) -> Vec<T> {
        let all = self.waiting.iter_mut().chain(&mut self.passed_over);
        let over: Vec<i64> = all
            .filter_map(|(number, waiter)| waiter.is_over(now, &mut has_left).then_some(*number))
            .collect();
        let remove = |number| self.remove(now, Ticket { number, refuse_at: None });
        over.into_iter().filter_map(remove).collect()
    }

    /// Takes a job that is refused, or whose caller has left. Returns `None` if the job has started.
    pub fn remove(&mut self, now: Instant, ticket: Ticket) -> Option<T> {
        let Some(waiter) = self.take(ticket.number) else {
            return self.passed_over.remove(&ticket.number).map(|waiter| waiter.job);
        };
        self.note_loss(now, &waiter);
        Some(waiter.job)
    }

    /// Records that a caller has given up a job after `took`. The queue does this itself for the jobs that wait.
    pub fn record_abandoned(&mut self, now: Instant, took: Duration) {
        if took >= PATIENCE_MIN {
            self.lost_at = Some(now);
        }
    }

    /// Records the duration of a job, from its start to its end.
    pub fn record(&mut self, now: Instant, took: Duration) {
        if self.sampled_at.is_some_and(|at| now - at < SAMPLE_INTERVAL) {
            return;
        }
        self.sampled_at = Some(now);
        // Bounded steps follow the median, so a stall or a few slow readers do not make all jobs seem hopeless.
        let step = self.typical / 4 + Duration::from_millis(1);
        self.typical = took.clamp(self.typical.saturating_sub(step), self.typical + step);
    }

    /// Whether a job would probably miss its deadline, and the newest job has clearly more time.
    fn has_better_than(&self, waiter: &Waiter<T>, now: Instant) -> bool {
        let (Some(deadline), Some(newest)) = (waiter.deadline, self.waiting.values().next_back())
        else {
            return false;
        };
        let left = deadline - now;
        // The client's own deadline is earlier, by the time that the request has spent in the network. A tenth of the
        // timeout allows for that.
        left < 2 * self.typical + (deadline - waiter.since) / 10
            && newest.deadline.is_none_or(|at| left < (at - now) / 4 * 3)
    }

    /// The ticket of the job whose turn it is.
    fn next(&self, is_reversed: bool) -> Option<i64> {
        let tickets = |(_, client): (_, &u64)| &self.clients[client].tickets;
        if !is_reversed {
            tickets(self.ranks.first_key_value()?).first().copied()
        } else if self.turns.is_multiple_of(TURNS_PER_OLDEST) {
            self.waiting.keys().next().copied()
        } else {
            tickets(self.ranks.last_key_value()?).last().copied()
        }
    }

    /// Puts a client behind all others, in the direction in which they are served.
    fn end_turn(&mut self, id: u64, is_reversed: bool) {
        self.turns += 1;
        let Some(client) = self.clients.get_mut(&id) else { return };
        self.counter += 1;
        self.ranks.remove(&client.rank);
        client.rank = if is_reversed { -self.counter } else { self.counter };
        self.ranks.insert(client.rank, id);
    }

    fn take(&mut self, number: i64) -> Option<Waiter<T>> {
        let waiter = self.waiting.remove(&number)?;
        let client = self.clients.get_mut(&waiter.client).expect("a waiting job has a client");
        client.tickets.remove(&number);
        if client.tickets.is_empty() {
            self.ranks.remove(&client.rank);
            self.clients.remove(&waiter.client);
        }
        Some(waiter)
    }

    fn note_loss(&mut self, now: Instant, waiter: &Waiter<T>) {
        self.record_abandoned(now, now - waiter.since);
    }
}

#[cfg(test)]
mod tests;
