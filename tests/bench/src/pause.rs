//! How long a cluster takes no writes when its leader dies: puts at a steady rate, through the
//! other members.

use std::time::{Duration, Instant};

use crate::closed::Requests;
use crate::engine::{Driver, Engine};
use crate::link::{Event, Link};

const PUT: &str = "/etcdserverpb.KV/Put";
/// The interval between puts.
const GAP: Duration = Duration::from_millis(5);
/// The delay before the leader is killed.
const QUIET: Duration = Duration::from_secs(1);
/// The duration of the load, which is enough for several elections.
const TIME: Duration = Duration::from_secs(10);

/// Sends steady puts, calls `kill` to kill the leader, and returns the longest time without a successful put.
/// A put that never succeeds does not itself lengthen the result, because clients would retry the put.
pub fn longest(
    engine: &mut Engine,
    requests: Requests,
    kill: impl FnOnce(),
) -> anyhow::Result<Duration> {
    let start = Instant::now();
    let mut driver = SteadyPuts {
        requests,
        kill: Some(kill),
        start,
        sent: 0,
        connections: engine.connections(),
        answered: Vec::new(),
        last: start,
        longest: Duration::ZERO,
        message: Vec::new(),
    };
    engine.run(&mut driver, TIME * 2)?;
    // An answer that is still missing at the end is a pause as well.
    Ok(driver.longest.max(driver.last.elapsed()))
}

struct SteadyPuts<K> {
    requests: Requests,
    kill: Option<K>,
    start: Instant,
    sent: u32,
    connections: usize,
    /// The connection and stream ID of each call that has received response data. A failed call
    /// receives none.
    answered: Vec<(usize, u32)>,
    last: Instant,
    longest: Duration,
    message: Vec<u8>,
}

impl<K: FnOnce()> Driver for SteadyPuts<K> {
    fn pump(&mut self, now: Instant, conn: usize, link: &mut Link) {
        if now > self.start + QUIET
            && let Some(kill) = self.kill.take()
        {
            kill();
        }
        while self.sent as usize % self.connections == conn && self.start + GAP * self.sent <= now {
            self.message.clear();
            (self.requests)(&mut self.message);
            link.open(PUT, &self.message, true);
            self.sent += 1;
        }
    }

    fn event(&mut self, now: Instant, conn: usize, event: Event<'_>) {
        match event {
            Event::Data(id, _) => self.answered.push((conn, id)),
            Event::End(id) => {
                let Some(at) = self.answered.iter().position(|call| *call == (conn, id)) else {
                    return;
                };
                self.answered.swap_remove(at);
                self.longest = self.longest.max(now.saturating_duration_since(self.last));
                self.last = now;
            }
        }
    }

    fn wake_at(&self) -> Option<Instant> {
        Some(self.start + GAP * self.sent)
    }

    fn finished(&self, now: Instant) -> bool {
        now > self.start + TIME
    }
}
