//! The loads that the benchmarks run, and their measurements.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;

use crate::closed::{self, Lane, Outcome, Requests, Until};
use crate::engine::Engine;
use crate::flush::Flushes;
use crate::measure::{Measure, Sample, Window, latencies, speed};
use crate::requests;
use crate::server::Server;
use crate::streams::{self, FanOutLoad};

use Measure::{Anonymous, BeyondFlush, BeyondStore, File, P50, Rate};

/// The gRPC path of `Put`.
pub const PUT: &str = "/etcdserverpb.KV/Put";
/// The gRPC path of `Range`.
pub const RANGE: &str = "/etcdserverpb.KV/Range";
/// The gRPC path of `Txn`.
pub const TXN: &str = "/etcdserverpb.KV/Txn";
/// The gRPC path of `LeaseGrant`.
pub const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
/// The gRPC path of `Compact`.
pub const COMPACT: &str = "/etcdserverpb.KV/Compact";
/// The gRPC path of `Snapshot`.
pub const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// The durations and data sizes of the benchmarks.
#[derive(Clone)]
pub struct Scale {
    /// How long a load lasts.
    pub time: Duration,
    /// The number of keys in the list benchmarks, and of puts in `cluster-put-memory`.
    pub keys: u64,
    /// The number of logins in `logins-repeated-memory`.
    pub logins: u64,
    /// The number of keys in `many-keys` and `cluster-memory`.
    pub many_keys: u64,
    /// Keys with values of 1 KiB that a new member has to catch up with.
    pub backlog: u64,
    /// The pause after writing the backlog or a large store. Three members write 8 GB or more, after
    /// which a virtual disk can stall for half a minute and distort the next measurement.
    pub after_backlog: Duration,
    /// How long a follower is cut off.
    pub cut_off: Duration,
    /// The size of a "GiB" in `--large` and `--jobs`, which `--quick` reduces.
    pub gib: u64,
    /// The total number of requests that etcd's `benchmark` tool sends: first for a run with several clients,
    /// and second for a run with one client.
    pub official: [u64; 2],
    /// The number of puts of 12 kB that etcd's `benchmark` tool sends.
    pub large_puts: u64,
    /// The path of etch, which creates the certificates for both servers.
    pub etch: PathBuf,
    /// The path of etcd's `benchmark` tool.
    pub benchmark: PathBuf,
}

/// The pause for pending writes to commit: ten times the backend commit interval of both servers.
pub const SETTLE: Duration = Duration::from_secs(1);

/// Runs a load through a proxy in front of the server.
pub fn behind(
    server: &mut Server,
    proxy: &str,
    load: impl FnOnce(&mut Server) -> anyhow::Result<Sample>,
) -> anyhow::Result<Sample> {
    server.put_behind(proxy)?;
    load(server)
}

/// A closed loop of one kind of unary call.
pub fn unary(
    server: &mut Server,
    scale: &Scale,
    path: &'static str,
    load: [usize; 2],
    requests: Requests,
) -> anyhow::Result<Sample> {
    as_user(server, scale, path, load, requests, "")
}

/// Like [`unary`], but authenticates with `token`.
pub fn as_user(
    server: &mut Server,
    scale: &Scale,
    path: &'static str,
    [connections, streams]: [usize; 2],
    requests: Requests,
    token: &str,
) -> anyhow::Result<Sample> {
    closed_loop(
        server,
        Lane { path, connections, streams, requests },
        Until::Time(scale.time),
        token,
    )
}

/// Like [`unary`], but makes exactly `calls` calls. Use this to compare memory: in a fixed time, the
/// faster server would store more.
pub fn counted(
    server: &Server,
    calls: u64,
    path: &'static str,
    [connections, streams]: [usize; 2],
    requests: Requests,
) -> anyhow::Result<Sample> {
    closed_loop(server, Lane { path, connections, streams, requests }, Until::Calls(calls), "")
}

fn closed_loop(server: &Server, lane: Lane, until: Until, token: &str) -> anyhow::Result<Sample> {
    let mut engine = Engine::connect(server.addr(), lane.connections)?;
    engine.bear(token);
    let window = Window::open(server)?;
    let outcome = closed::run(&mut engine, vec![lane], until)?.remove(0);
    summed(window, server, &outcome, outcome.calls)
}

/// Ends a measurement, and returns the rate, the latencies and the resource use per operation.
pub fn summed(
    window: Window,
    server: &Server,
    outcome: &Outcome,
    operations: u64,
) -> anyhow::Result<Sample> {
    let mut sample = speed(outcome);
    sample[0].1 = operations as f64 / outcome.time.as_secs_f64();
    sample.extend(window.close(server, operations, outcome.time)?);
    Ok(sample)
}

/// Measures sequential puts, and how much of their latency is the disk's sync.
pub fn put_alone(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    let before = Flushes::measure(server.dir())?;
    let mut sample = unary(server, scale, PUT, [1, 1], requests::puts(100_000, 256, 2))?;
    let flush = Flushes::measure(server.dir())?.with(before).median().as_secs_f64() * 1e6;
    let at = sample
        .iter()
        .position(|(measure, _)| *measure == P50)
        .ok_or_else(|| anyhow!("no latencies"))?;
    let beyond = sample[at].1 - flush;
    sample.splice(at + 1..at + 1, [(Measure::Flush, flush), (BeyondFlush, beyond)]);
    Ok(sample)
}

/// Gets of 10,000 keys in a closed loop.
pub fn gets(server: &mut Server, scale: &Scale, serializable: bool) -> anyhow::Result<Sample> {
    fill(server, 10_000, 256)?;
    unary(server, scale, RANGE, [50, 20], requests::gets(10_000, serializable, 5))
}

/// Measures an open loop, which sends `rate` requests per second over 20 connections without waiting for
/// responses.
pub fn open(
    server: &mut Server,
    scale: &Scale,
    path: &'static str,
    requests: Requests,
    rate: f64,
) -> anyhow::Result<Sample> {
    let mut engine = Engine::connect(server.addr(), 20)?;
    let window = Window::open(server)?;
    let outcome = closed::run_open(&mut engine, path, requests, rate, scale.time)?;
    summed(window, server, &outcome, outcome.calls)
}

/// Puts the first `keys` keys, a hundred in a transaction.
pub fn fill(server: &Server, keys: u64, size: usize) -> anyhow::Result<Outcome> {
    let mut engine = Engine::connect(server.addr(), 4)?;
    let requests = requests::txns(keys, 100, size);
    let lane = Lane { path: TXN, connections: 4, streams: 4, requests };
    Ok(closed::run(&mut engine, vec![lane], Until::Calls(keys / 100))?.remove(0))
}

/// Measures the latency of 4 readers while 64 writers run at full speed.
pub fn reads_under_writes(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    fill(server, 10_000, 256)?;
    let mut engine = Engine::connect(server.addr(), 68)?;
    let window = Window::open(server)?;
    let requests = requests::puts(10_000, 256, 7);
    let writers = Lane { path: PUT, connections: 64, streams: 1, requests };
    let requests = requests::gets(10_000, false, 8);
    let readers = Lane { path: RANGE, connections: 4, streams: 1, requests };
    let outcomes = closed::run(&mut engine, vec![writers, readers], Until::Time(scale.time))?;
    summed(window, server, &outcomes[1], outcomes[0].calls + outcomes[1].calls)
}

/// Measures puts at full speed while 8 clients list pages of 10,000 keys without a pause. Each of up to
/// eight network threads then walks the index, which the puts must change.
pub fn puts_beside_lists(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    const PAGE: u64 = 10_000;
    fill(server, scale.keys, 32)?;
    thread::sleep(SETTLE);
    let mut engine = Engine::connect(server.addr(), 58)?;
    let window = Window::open(server)?;
    let requests = requests::pages(scale.keys, PAGE);
    let lists = Lane { path: RANGE, connections: 8, streams: 1, requests };
    let requests = requests::puts_elsewhere(100_000, 256, 1);
    let puts = Lane { path: PUT, connections: 50, streams: 20, requests };
    let outcomes = closed::run(&mut engine, vec![lists, puts], Until::Time(scale.time))?;
    let mut sample = summed(window, server, &outcomes[1], outcomes[1].calls)?;
    sample.push((Measure::Other("listed keys/s"), outcomes[0].rate() * PAGE as f64));
    Ok(sample)
}

/// One key and many watchers, on connections to all members in turn.
pub fn fan_out(
    server: &mut Server,
    scale: &Scale,
    connections: usize,
    each: usize,
) -> anyhow::Result<Sample> {
    events(server, scale, connections, FanOutLoad::small(each, 4))
}

/// Measures a watch load with watchers on `connections` connections. An operation is an event.
pub fn events(
    server: &Server,
    scale: &Scale,
    connections: usize,
    load: FanOutLoad<'_>,
) -> anyhow::Result<Sample> {
    let mut engine = server.connect(connections + 1)?;
    let mut window = None;
    let begin = || window = Some(Window::open(server));
    let seen = streams::fan_out(&mut engine, load, scale.time, begin)?;
    let mut sample = vec![(Rate, seen.events as f64 / seen.time.as_secs_f64())];
    sample.extend(latencies(|q| seen.latency.value_at_quantile(q / 100.0) as f64));
    let window = window.ok_or_else(|| anyhow!("no watch came to stand"))??;
    sample.extend(window.close(server, seen.events, seen.time)?);
    Ok(sample)
}

/// Lists of all keys, with values of `size`, by pages of `page` keys.
pub fn list(server: &mut Server, scale: &Scale, size: usize, page: u64) -> anyhow::Result<Sample> {
    fill(server, scale.keys, size)?;
    // Wait for the fill to be committed, so that only the lists are measured.
    thread::sleep(SETTLE);
    let mut engine = server.connect(1)?;
    let window = Window::open(server)?;
    let requests =
        if page == scale.keys { requests::lists() } else { requests::pages(scale.keys, page) };
    let lane = Lane { path: RANGE, connections: 1, streams: 1, requests };
    let outcome = closed::run(&mut engine, vec![lane], Until::Time(scale.time))?.remove(0);
    let mut sample = summed(window, server, &outcome, outcome.calls * page)?;
    let memory = sample.iter().filter(|(measure, _)| matches!(measure, Anonymous | File));
    let memory: f64 = memory.map(|(_, mb)| mb).sum();
    sample.push((BeyondStore, memory - server.db_len()? as f64 / 1e6));
    Ok(sample)
}

/// Keep-alives of 10,000 leases on 50 streams.
pub fn keep_alive(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    const LEASES: i64 = 10_000;
    let mut engine = Engine::connect(server.addr(), 50)?;
    let mut next = 0;
    let requests: Requests = Box::new(move |out| {
        next += 1;
        prost::Message::encode(&pb::LeaseGrantRequest { ttl: 3600, id: next }, out)
            .expect("a vector grows");
    });
    let lane = Lane { path: GRANT, connections: 50, streams: 4, requests };
    closed::run(&mut engine, vec![lane], Until::Calls(LEASES as u64))?;
    let window = Window::open(server)?;
    let kept = streams::keep_alive(&mut engine, (1..=LEASES).collect(), 20, scale.time)?;
    let mut sample = vec![(Rate, kept.answers as f64 / kept.time.as_secs_f64())];
    sample.extend(latencies(|q| kept.latency.value_at_quantile(q / 100.0) as f64));
    sample.extend(window.close(server, kept.answers, kept.time)?);
    Ok(sample)
}

/// Measures loading many small keys, and the time to restart with them.
pub fn many_keys(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    let window = Window::open(server)?;
    let outcome = fill(server, scale.many_keys, 32)?;
    let mut sample = summed(window, server, &outcome, scale.many_keys)?;
    let start = server.restart()?;
    sample.push((Measure::Start, start.as_secs_f64() * 1e3));
    Ok(sample)
}
