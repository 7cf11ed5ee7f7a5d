//! Closed-loop and open-loop loads. In a closed loop, each stream sends its next request after the
//! previous response. In an open loop, requests follow a fixed schedule and latency counts from the
//! scheduled time, so waiting clients cannot hide a server stall.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::bail;
use hdrhistogram::Histogram;

use crate::engine::{Driver, Engine};
use crate::link::{Event, Link};

/// The basis of the timeouts after which an unfinished load fails the benchmark.
const LIMIT: Duration = Duration::from_secs(120);
/// Latencies are kept from a microsecond to two minutes, to three digits.
const HIGHEST_US: u64 = 120_000_000;

/// Writes the next request's message into an empty buffer.
pub type Requests = Box<dyn FnMut(&mut Vec<u8>)>;

/// Connections that make the same kind of call.
pub struct Lane {
    /// The method's path.
    pub path: &'static str,
    /// How many connections.
    pub connections: usize,
    /// Calls that a connection has under way at once.
    pub streams: usize,
    /// The generator of request messages.
    pub requests: Requests,
}

/// The results of a load.
pub struct Outcome {
    /// Calls that were answered.
    pub calls: u64,
    /// Calls that were refused.
    pub refused: u64,
    /// Bytes of answers.
    pub bytes: u64,
    /// From the first request to the last answer.
    pub time: Duration,
    /// The latencies, in microseconds.
    pub latency: Histogram<u64>,
}

impl Outcome {
    /// Creates an empty result.
    pub fn new() -> Outcome {
        Outcome { calls: 0, refused: 0, bytes: 0, time: Duration::ZERO, latency: histogram() }
    }

    /// Calls a second.
    pub fn rate(&self) -> f64 {
        self.calls as f64 / self.time.as_secs_f64()
    }

    /// A percentile of the latency in microseconds.
    pub fn percentile(&self, q: f64) -> f64 {
        self.latency.value_at_quantile(q / 100.0) as f64
    }
}

/// An empty histogram of microseconds.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, HIGHEST_US, 3).expect("the bounds are right")
}

/// When a closed loop stops.
#[derive(Clone, Copy)]
pub enum Until {
    /// After this duration.
    Time(Duration),
    /// After this number of calls of every lane.
    Calls(u64),
}

/// Runs lanes side by side, each in a closed loop. Fails if a call was refused: a load that is not served
/// measures nothing.
pub fn run(engine: &mut Engine, lanes: Vec<Lane>, until: Until) -> anyhow::Result<Vec<Outcome>> {
    let start = Instant::now();
    let mut lane_of = Vec::new();
    for (at, lane) in lanes.iter().enumerate() {
        lane_of.extend(std::iter::repeat_n(at, lane.connections));
    }
    assert_eq!(lane_of.len(), engine.connections(), "lanes take all connections");
    let mut driver = ClosedLoop {
        sent: vec![0; lanes.len()],
        outcomes: lanes.iter().map(|_| Outcome::new()).collect(),
        under_way: lane_of.iter().map(|_| Vec::new()).collect(),
        lanes,
        lane_of,
        until,
        stop: match until {
            Until::Time(time) => Some(start + time),
            Until::Calls(_) => None,
        },
        message: Vec::new(),
    };
    engine.run(&mut driver, LIMIT * 5)?;
    for outcome in &mut driver.outcomes {
        outcome.time = start.elapsed();
    }
    checked(driver.outcomes)
}

fn checked(outcomes: Vec<Outcome>) -> anyhow::Result<Vec<Outcome>> {
    for one in &outcomes {
        if one.refused > 0 || one.calls == 0 {
            bail!("{} calls answered, {} refused", one.calls, one.refused);
        }
    }
    Ok(outcomes)
}

/// A call that waits for its answer.
pub struct PendingCall {
    /// The HTTP/2 stream ID.
    pub id: u32,
    /// When the request was sent or, in an open loop, was due.
    pub since: Instant,
    /// Bytes of its answer so far.
    pub bytes: u64,
}

struct ClosedLoop {
    lanes: Vec<Lane>,
    lane_of: Vec<usize>,
    until: Until,
    stop: Option<Instant>,
    sent: Vec<u64>,
    under_way: Vec<Vec<PendingCall>>,
    outcomes: Vec<Outcome>,
    message: Vec<u8>,
}

impl ClosedLoop {
    fn goes_on(&self, now: Instant, lane: usize) -> bool {
        match self.until {
            Until::Time(_) => self.stop.is_some_and(|at| now < at),
            Until::Calls(n) => self.sent[lane] < n,
        }
    }
}

impl Driver for ClosedLoop {
    fn pump(&mut self, now: Instant, conn: usize, link: &mut Link) {
        let at = self.lane_of[conn];
        while self.under_way[conn].len() < self.lanes[at].streams && self.goes_on(now, at) {
            self.message.clear();
            (self.lanes[at].requests)(&mut self.message);
            let id = link.open(self.lanes[at].path, &self.message, true);
            self.under_way[conn].push(PendingCall { id, since: now, bytes: 0 });
            self.sent[at] += 1;
        }
    }

    fn event(&mut self, now: Instant, conn: usize, event: Event<'_>) {
        settle(&mut self.under_way[conn], &mut self.outcomes[self.lane_of[conn]], now, &event);
    }

    fn wake_at(&self) -> Option<Instant> {
        None
    }

    fn finished(&self, now: Instant) -> bool {
        self.under_way.iter().all(Vec::is_empty)
            && (0..self.lanes.len()).all(|lane| !self.goes_on(now, lane))
    }
}

/// Updates a connection's pending calls and `outcome` for a received event.
pub fn settle(
    under_way: &mut Vec<PendingCall>,
    outcome: &mut Outcome,
    now: Instant,
    event: &Event<'_>,
) {
    match event {
        Event::Data(id, bytes) => {
            if let Some(call) = under_way.iter_mut().find(|c| c.id == *id) {
                call.bytes += bytes.len() as u64;
            }
        }
        Event::End(id) => {
            let Some(at) = under_way.iter().position(|c| c.id == *id) else { return };
            let call = under_way.swap_remove(at);
            // A call that fails has no message.
            if call.bytes == 0 {
                outcome.refused += 1;
                return;
            }
            outcome.calls += 1;
            outcome.bytes += call.bytes;
            let us = now.saturating_duration_since(call.since).as_micros() as u64;
            outcome.latency.saturating_record(us.max(1));
        }
    }
}

/// Sends `rate` requests a second, evenly over all connections, for `time`. Fails if a call was refused.
pub fn run_open(
    engine: &mut Engine,
    path: &'static str,
    requests: Requests,
    rate: f64,
    time: Duration,
) -> anyhow::Result<Outcome> {
    let outcome = offer(engine, path, requests, rate, time)?;
    checked(vec![outcome]).map(|mut all| all.remove(0))
}

/// Like [`run_open`], but counts refused calls instead of failing.
pub fn offer(
    engine: &mut Engine,
    path: &'static str,
    requests: Requests,
    rate: f64,
    time: Duration,
) -> anyhow::Result<Outcome> {
    offer_paced(engine, path, requests, Pace { rate, burst: 1, time }, &AtomicBool::new(false))
}

/// When the requests of an open loop are due.
#[derive(Clone, Copy)]
pub struct Pace {
    /// Requests a second, on average.
    pub rate: f64,
    /// The number of requests that are sent together.
    pub burst: u32,
    /// The maximum duration of the load.
    pub time: Duration,
}

/// Runs an open loop at the given pace, until its time is up or `stop` is set. Refused calls are
/// counted.
pub fn offer_paced(
    engine: &mut Engine,
    path: &'static str,
    requests: Requests,
    Pace { rate, burst, time }: Pace,
    stop: &AtomicBool,
) -> anyhow::Result<Outcome> {
    let start = Instant::now();
    let mut driver = OpenLoop {
        burst,
        stop,
        path,
        requests,
        start,
        gap: Duration::from_secs_f64(1.0 / rate),
        total: (rate * time.as_secs_f64()) as u32,
        connections: engine.connections(),
        sent: 0,
        under_way: (0..engine.connections()).map(|_| Vec::new()).collect(),
        outcome: Outcome::new(),
        message: Vec::new(),
    };
    engine.run(&mut driver, time + LIMIT)?;
    driver.outcome.time = start.elapsed();
    Ok(driver.outcome)
}

struct OpenLoop<'s> {
    burst: u32,
    stop: &'s AtomicBool,
    path: &'static str,
    requests: Requests,
    start: Instant,
    gap: Duration,
    total: u32,
    connections: usize,
    sent: u32,
    under_way: Vec<Vec<PendingCall>>,
    outcome: Outcome,
    message: Vec<u8>,
}

impl OpenLoop<'_> {
    /// When the next request is due.
    fn due(&self) -> Instant {
        self.start + self.gap * (self.sent - self.sent % self.burst)
    }
}

impl Driver for OpenLoop<'_> {
    /// Sends this connection's due requests. Requests are assigned to connections round-robin.
    fn pump(&mut self, now: Instant, conn: usize, link: &mut Link) {
        if self.sent > 0 && self.stop.load(Ordering::Relaxed) {
            self.total = self.sent;
        }
        while self.sent < self.total
            && self.sent as usize % self.connections == conn
            && self.due() <= now
        {
            self.message.clear();
            (self.requests)(&mut self.message);
            let id = link.open(self.path, &self.message, true);
            let since = self.due();
            self.under_way[conn].push(PendingCall { id, since, bytes: 0 });
            self.sent += 1;
        }
    }

    fn event(&mut self, now: Instant, conn: usize, event: Event<'_>) {
        settle(&mut self.under_way[conn], &mut self.outcome, now, &event);
    }

    fn wake_at(&self) -> Option<Instant> {
        (self.sent < self.total).then(|| self.due())
    }

    fn finished(&self, _now: Instant) -> bool {
        self.sent >= self.total && self.under_way.iter().all(Vec::is_empty)
    }
}
