//! The rules of a queue, in a model of one server and its callers.

use super::*;

const JOB: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
struct Job {
    client: u64,
    since: Instant,
    /// When the caller leaves.
    leaves: Instant,
}

/// A server that needs [`JOB`] for each job.
struct Server {
    queue: Queue<Job>,
    now: Instant,
    /// The jobs that have ended before their callers left.
    served: Vec<Job>,
    refused: usize,
}

impl Server {
    fn new(order: Order) -> Self {
        Self { queue: Queue::new(order), now: Instant::now(), served: Vec::new(), refused: 0 }
    }

    fn call(&mut self, client: u64, timeout: Duration, is_told: bool) {
        let job = Job { client, since: self.now, leaves: self.now + timeout };
        self.queue.push(self.now, client, is_told.then_some(job.leaves), job);
    }

    /// Runs one job.
    fn step(&mut self) {
        let now = self.now;
        let has_left = |job: &mut Job, _| job.leaves <= now;
        self.refused += self.queue.sweep(now, has_left).len();
        let job = self.queue.pop(now, has_left);
        self.now += JOB;
        self.queue.record(self.now, JOB);
        self.served.extend(job.filter(|job| job.leaves > self.now));
    }

    /// Runs steps with ten new jobs each. `client` gets the number of a job.
    fn overload(&mut self, steps: u64, is_told: bool, client: impl Fn(u64) -> u64) {
        for step in 0..steps {
            (0..10).for_each(|n| self.call(client(step * 10 + n), TIMEOUT, is_told));
            self.step();
        }
    }

    fn served_of(&self, client: u64) -> usize {
        self.served.iter().filter(|job| job.client == client).count()
    }
}

#[test]
fn at_ten_times_the_capacity_most_jobs_end_in_time() {
    for (order, is_told) in
        [(Order::Arrival, true), (Order::NewestFirst, true), (Order::NewestFirst, false)]
    {
        for clients in [1, 20, u64::MAX] {
            let mut server = Server::new(order);
            server.overload(600, is_told, |n| n % clients);
            let served = server.served.len();
            assert!(served >= 520, "{order:?}, {is_told}, {clients}: {served} of 600");
        }
    }
}

#[test]
fn a_backlog_that_drains_in_time_keeps_its_order_and_is_not_refused() {
    let mut server = Server::new(Order::NewestFirst);
    // One stall, and one caller with a tiny timeout, are no overload.
    server.queue.record(server.now, 5 * TIMEOUT);
    server.call(0, JOB / 2, true);
    (1..185).for_each(|client| server.call(client, TIMEOUT, true));
    for client in 185..500 {
        server.call(client, TIMEOUT, true);
        server.step();
    }
    assert_eq!(server.refused, 0);
    assert!(server.served.iter().map(|job| job.client).eq(1..315));
}

#[test]
fn a_job_that_was_passed_over_is_refused_only_shortly_before_its_deadline() {
    let mut server = Server::new(Order::Arrival);
    server.overload(250, true, |_| 0);
    assert!(!server.queue.passed_over.is_empty());
    let now = server.now;
    let refused = server.queue.sweep(now, |_, _| false);
    assert!(!refused.is_empty() && refused.iter().all(|job| job.leaves - now <= NOTICE_MAX));
}

#[test]
fn writes_keep_their_order_in_an_overload() {
    for clients in [1, u64::MAX] {
        let mut server = Server::new(Order::Arrival);
        server.overload(400, true, |n| n % clients);
        assert!(server.refused > 0 && server.served.is_sorted_by_key(|job| job.since));
    }
}

#[test]
fn a_modest_client_loses_nothing_beside_busy_clients() {
    const MODEST: u64 = 99;
    for order in [Order::Arrival, Order::NewestFirst] {
        let mut server = Server::new(order);
        for _ in 0..60 {
            server.call(MODEST, 10 * JOB, true);
            server.overload(10, true, |n| n % 3);
        }
        assert_eq!(server.served_of(MODEST), 60, "{order:?}");
        assert!((0..3).all(|client| server.served_of(client) >= 140), "{order:?}");
    }
}

#[test]
fn a_patient_caller_is_served_although_newer_jobs_keep_coming() {
    const PATIENT: u64 = u64::MAX;
    let mut server = Server::new(Order::NewestFirst);
    server.overload(300, true, |n| n);
    server.call(PATIENT, 100 * TIMEOUT, false);
    server.overload(300, true, |n| 10_000 + n);
    assert_eq!(server.served_of(PATIENT), 1);
}

#[test]
fn a_slow_job_and_an_impatient_caller_cost_a_burst_nothing() {
    for is_outdated in [false, true] {
        let mut server = Server::new(Order::Arrival);
        server.queue.record(server.now, 10 * TIMEOUT);
        if is_outdated {
            server.queue.typical = 10 * TIMEOUT;
        }
        (0..100).for_each(|client| server.call(client, TIMEOUT, true));
        server.call(100, 2 * PATIENCE_MIN, true);
        (0..100).for_each(|_| server.step());
        assert_eq!((server.served.len(), server.refused), (100, 1));
    }
}

#[test]
fn the_freshest_writes_start_if_all_seem_hopeless() {
    let mut server = Server::new(Order::Arrival);
    server.overload(250, true, |n| n);
    server.queue.typical = 1000 * TIMEOUT;
    server.served.clear();
    server.overload(1, true, |n| 10_000 + n);
    assert!(server.served[0].leaves - server.now > TIMEOUT / 2);
}

#[test]
fn nothing_stays_behind_after_an_overload() {
    let mut server = Server::new(Order::NewestFirst);
    server.overload(300, true, |n| n % 50);
    (0..500).for_each(|_| server.step());
    let Queue { clients, ranks, .. } = &server.queue;
    assert!(server.queue.is_empty() && clients.is_empty() && ranks.is_empty());
    server.served.clear();
    (0..3).for_each(|client| server.call(client, TIMEOUT, true));
    (0..3).for_each(|_| server.step());
    assert!(server.served.iter().map(|job| job.client).eq(0..3));
}
