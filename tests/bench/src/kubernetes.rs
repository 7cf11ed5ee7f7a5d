//! A Kubernetes-style load: reads, conditional updates, paginated lists, leases and range watches.
//! The request order is fixed, so both servers get the same mix.

use std::time::{Duration, Instant};

use anyhow::bail;
use etch_api::pb::etcdserverpb as pb;
use prost::Message as _;

use crate::closed::{Outcome, PendingCall, Requests, settle};
use crate::engine::{Driver, Engine};
use crate::link::{Event, Link};
use crate::requests;

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const LIMIT: Duration = Duration::from_secs(120);

/// Objects of one list.
const PAGE: u64 = 500;
/// Calls that a connection has under way at once.
const STREAMS: usize = 8;
/// The percentages of updates, reads and lists. The remaining requests are lease grants.
const SHARES: [usize; 3] = [48, 48, 2];

/// Runs the load for `time`. The first `watching` connections watch all keys, and the others send
/// requests. Each request counts as one operation.
pub fn run(
    engine: &mut Engine,
    watching: usize,
    keys: u64,
    time: Duration,
) -> anyhow::Result<Outcome> {
    let mut driver = KubernetesLoad {
        watching,
        opened: vec![false; watching],
        kinds: [
            (TXN, requests::updates(keys, 1024, 1)),
            (RANGE, requests::gets(keys, false, 2)),
            (RANGE, requests::pages(keys, PAGE.min(keys))),
            (GRANT, requests::grants()),
        ],
        sent: 0,
        under_way: (0..engine.connections()).map(|_| Vec::new()).collect(),
        outcome: Outcome::new(),
        ended: 0,
        stop: Instant::now() + time,
        message: Vec::new(),
    };
    let start = Instant::now();
    engine.run(&mut driver, time + LIMIT)?;
    let mut outcome = driver.outcome;
    outcome.time = start.elapsed();
    if outcome.refused > 0 || driver.ended > 0 {
        bail!("{} calls refused, {} watches ended", outcome.refused, driver.ended);
    }
    Ok(outcome)
}

struct KubernetesLoad {
    watching: usize,
    opened: Vec<bool>,
    kinds: [(&'static str, Requests); 4],
    sent: usize,
    under_way: Vec<Vec<PendingCall>>,
    outcome: Outcome,
    /// Watches that have ended, which none should.
    ended: usize,
    stop: Instant,
    message: Vec<u8>,
}

impl KubernetesLoad {
    /// The kind of the next request: the shares are spread evenly over each hundred.
    fn next_kind(&mut self) -> usize {
        // 37 is coprime to 100, so each value in `0..100` occurs once per 100 requests.
        let mut drawn = self.sent * 37 % 100;
        self.sent += 1;
        for (kind, share) in SHARES.into_iter().enumerate() {
            if drawn < share {
                return kind;
            }
            drawn -= share;
        }
        SHARES.len()
    }
}

impl Driver for KubernetesLoad {
    fn pump(&mut self, now: Instant, conn: usize, link: &mut Link) {
        if conn < self.watching {
            if !std::mem::replace(&mut self.opened[conn], true) {
                let key = requests::key_of(0).into();
                let range_end = requests::end().into();
                let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
                let union = pb::watch_request::RequestUnion::CreateRequest(create);
                let request = pb::WatchRequest { request_union: Some(union) };
                link.open(WATCH, &request.encode_to_vec(), false);
            }
            return;
        }
        while self.under_way[conn].len() < STREAMS && now < self.stop {
            let kind = self.next_kind();
            self.message.clear();
            let (path, requests) = &mut self.kinds[kind];
            requests(&mut self.message);
            let id = link.open(path, &self.message, true);
            self.under_way[conn].push(PendingCall { id, since: now, bytes: 0 });
        }
    }

    fn event(&mut self, now: Instant, conn: usize, event: Event<'_>) {
        if conn >= self.watching {
            settle(&mut self.under_way[conn], &mut self.outcome, now, &event);
        } else if matches!(event, Event::End(_)) {
            self.ended += 1;
        }
    }

    fn wake_at(&self) -> Option<Instant> {
        None
    }

    fn finished(&self, now: Instant) -> bool {
        self.ended > 0 || now >= self.stop && self.under_way.iter().all(Vec::is_empty)
    }
}
