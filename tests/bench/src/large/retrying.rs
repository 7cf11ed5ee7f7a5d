//! The load that fills a large store. Without syncs, the writes can outrun the disk, and the member
//! then answers `too many requests`. This load repeats such requests after a pause.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::anyhow;

use crate::closed::Requests;
use crate::engine::{Driver, Engine};
use crate::link::{Event, Link};
use crate::loads::TXN;

const STREAMS: usize = 8;
const PAUSE: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(600);

/// Sends `count` transactions until each has succeeded. Returns the number of refusals.
pub fn run(engine: &mut Engine, requests: Requests, count: u64) -> anyhow::Result<u64> {
    let mut load = Retrying::new(requests, count);
    engine.run(&mut load, TIMEOUT).map_err(|why| anyhow!("{why} ({} refusals)", load.refusals))?;
    Ok(load.refusals)
}

struct Retrying {
    requests: Requests,
    unsent: u64,
    /// The requests without a response, by connection and stream ID.
    pending: HashMap<(usize, u32), Vec<u8>>,
    refused: Vec<Vec<u8>>,
    refusals: u64,
    paused_until: Option<Instant>,
}

impl Retrying {
    fn new(requests: Requests, unsent: u64) -> Self {
        let (pending, refused) = Default::default();
        Self { requests, unsent, pending, refused, refusals: 0, paused_until: None }
    }

    fn next_request(&mut self, now: Instant) -> Option<Vec<u8>> {
        self.paused_until = self.paused_until.filter(|until| now < *until);
        if self.paused_until.is_some() || self.pending.len() >= STREAMS {
            return None;
        }
        self.refused.pop().or_else(|| {
            self.unsent = self.unsent.checked_sub(1)?;
            let mut request = Vec::new();
            (self.requests)(&mut request);
            Some(request)
        })
    }
}

impl Driver for Retrying {
    fn pump(&mut self, now: Instant, conn: usize, link: &mut Link) {
        while let Some(request) = self.next_request(now) {
            self.pending.insert((conn, link.open(TXN, &request, true)), request);
        }
    }

    fn event(&mut self, now: Instant, conn: usize, event: Event<'_>) {
        let (Event::Data(id, _) | Event::End(id)) = event;
        // A refused call ends without a message.
        if let (Some(request), Event::End(_)) = (self.pending.remove(&(conn, id)), event) {
            self.refused.push(request);
            self.refusals += 1;
            self.paused_until = Some(now + PAUSE);
        }
    }

    fn wake_at(&self) -> Option<Instant> {
        self.paused_until
    }

    fn finished(&self, _: Instant) -> bool {
        self.unsent == 0 && self.pending.is_empty() && self.refused.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refused_request_is_repeated() {
        let mut numbers = 1u8..;
        let mut load = Retrying::new(Box::new(move |out| out.extend(numbers.next())), 2);
        let now = Instant::now();
        for id in [1, 3] {
            let request = load.next_request(now).unwrap();
            load.pending.insert((0, id), request);
        }
        for event in [Event::End(1), Event::Data(3, b"response"), Event::End(3)] {
            load.event(now, 0, event);
        }
        assert!(!load.finished(now));
        assert_eq!(load.next_request(now), None);
        assert_eq!(load.next_request(now + PAUSE), Some(vec![1]));
        assert_eq!(load.next_request(now + PAUSE), None);
    }
}
