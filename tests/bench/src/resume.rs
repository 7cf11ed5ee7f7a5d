//! Watchers of large ranges resume at an old revision, as those of Kubernetes do after a lost
//! connection.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use etch_api::pb::etcdserverpb as pb;
use prost::Message as _;

use crate::call;
use crate::closed::{self, Lane, Until};
use crate::engine::{Driver, Engine};
use crate::link::{Event, Link};
use crate::loads::{self, PUT, RANGE, SETTLE, Scale};
use crate::measure::{Measure, Sample, Window};
use crate::requests;
use crate::server::Server;
use crate::streams::{Messages, WATCH, WatchSummary};

const LIMIT: Duration = Duration::from_secs(120);
/// How often the watchers resume. One catch-up is too short for the resolution of CPU times.
const REPEATS: u64 = 5;

/// Divides the keys into `ranges` ranges, and updates random keys. Then one watcher for each range
/// reads these updates with their previous values.
pub fn run(server: &mut Server, scale: &Scale, ranges: u64) -> anyhow::Result<Sample> {
    let keys = 3 * scale.keys;
    loads::fill(server, keys, 256)?;
    let before = revision(server)?;
    let requests = requests::puts(keys, 256, 1);
    let lane = Lane { path: PUT, connections: 20, streams: 10, requests };
    let mut engine = Engine::connect(server.addr(), lane.connections)?;
    closed::run(&mut engine, vec![lane], Until::Calls(keys / 10))?;
    let updates = (revision(server)? - before) as u64;
    thread::sleep(SETTLE);
    let create = |range: u64| pb::WatchCreateRequest {
        key: requests::key_of(keys * range / ranges).into(),
        range_end: requests::key_of(keys * (range + 1) / ranges).into(),
        start_revision: before + 1,
        prev_kv: true,
        ..Default::default()
    };
    let window = Window::open(server)?;
    let began = Instant::now();
    for _ in 0..REPEATS {
        let streams = (0..ranges).map(|range| (Some(create(range)), Messages::default())).collect();
        let mut watchers = Watchers { streams, expected: updates, events: 0 };
        Engine::connect(server.addr(), ranges as usize)?.run(&mut watchers, LIMIT)?;
        ensure!(watchers.events == updates, "{} events for {updates} updates", watchers.events);
    }
    let time = began.elapsed();
    let events = REPEATS * updates;
    let mut sample = vec![(Measure::Rate, events as f64 / time.as_secs_f64())];
    sample.extend(window.close(server, events, time)?);
    Ok(sample)
}

fn revision(server: &Server) -> anyhow::Result<i64> {
    let get = pb::RangeRequest { key: requests::end().into(), ..Default::default() };
    let response: pb::RangeResponse = call::unary(server.addr(), RANGE, &get)?;
    Ok(response.header.unwrap_or_default().revision)
}

/// One watcher on each connection.
struct Watchers {
    /// Each watcher's request, until the request is sent, and its responses.
    streams: Vec<(Option<pb::WatchCreateRequest>, Messages)>,
    expected: u64,
    events: u64,
}

impl Driver for Watchers {
    fn pump(&mut self, _: Instant, conn: usize, link: &mut Link) {
        if let Some(create) = self.streams[conn].0.take() {
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            link.open(WATCH, &pb::WatchRequest { request_union }.encode_to_vec(), false);
        }
    }

    fn event(&mut self, _: Instant, conn: usize, event: Event<'_>) {
        if let Event::Data(_, piece) = event {
            self.streams[conn]
                .1
                .push(piece, |message| self.events += WatchSummary::read(message).events);
        }
    }

    fn wake_at(&self) -> Option<Instant> {
        None
    }

    fn finished(&self, _: Instant) -> bool {
        self.events >= self.expected
    }
}
