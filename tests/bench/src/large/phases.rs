//! What is measured on a large store, phase by phase.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;
use rustix::process::Signal;

use super::objects;
use crate::closed::{self, Lane, Outcome, Pace, Requests, Until};
use crate::engine::Engine;
use crate::loads::{COMPACT, GRANT, PUT, RANGE, SNAPSHOT};
use crate::measure::Measure::{self, Other};
use crate::measure::Sample;
use crate::rows::Aim::{self, AtMost, Own};
use crate::server::{Server, Subject};
use crate::{call, catch_up};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// The objects that are read all the time.
const HOT_OBJECTS: u64 = 1000;
/// One in this many objects is updated before the compaction.
const COMPACTED_SHARE: u64 = 50;
/// The time to live of the lease that must not be lost, and the interval of its renewals.
const LEASE: (i64, Duration) = (5, Duration::from_secs(1));

const START: Measure = Other("start with a cold cache, s");
const START_KILLED: Measure = Other("the same after kill -9, s");
const START_MEMORY: Measure = Other("a member's peak anonymous at the start, MB");
const MEMORY: Measure = Other("the same afterwards, MB");
const HOT: Measure = Other("cached gets: p99 at rest, us");
const HOT_BESIDE: Measure = Other("cached gets: p99 beside cold reads, us");
const HOT_FACTOR: Measure = Other("the same, x rest");
const COLD: Measure = Other("cold gets: p99, ms");
const COLD_PAGES: Measure = Other("cold pages of 500: p50, ms");
const ELECTIONS: Measure = Other("elections");
const LOST_LEASES: Measure = Other("lost leases");
const REFUSED: Measure = Other("refused puts");
/// Each pair has the duration of a background operation, and the p99.9 of puts during it.
const SNAPSHOTTING: [Measure; 2] = [Other("snapshot, s"), Other("puts: p99.9 in the snapshot, ms")];
const COMPACTING: [Measure; 2] =
    [Other("compaction, s"), Other("puts: p99.9 in the compaction, ms")];
const CATCHING_UP: [Measure; 2] = [Other("catch-up, s"), Other("puts: p99.9 in the catch-up, ms")];

/// The performance targets for large stores.
pub const AIMS: &[(Measure, Aim)] = &[
    (START, AtMost(1.0 / 3.0)),
    (START_KILLED, AtMost(1.0 / 3.0)),
    (START_MEMORY, AtMost(0.25)),
    (MEMORY, AtMost(0.25)),
    (HOT_FACTOR, Own(2.0)),
    (SNAPSHOTTING[1], Own(50.0)),
    (COMPACTING[1], Own(50.0)),
    (CATCHING_UP[1], Own(50.0)),
    (ELECTIONS, Own(0.0)),
    (LOST_LEASES, Own(0.0)),
    (REFUSED, Own(0.0)),
];

/// The state of one measurement of etch or etcd on a filled store.
pub struct Run<'a> {
    /// The cluster that holds the store.
    pub server: &'a mut Server,
    /// The program that is measured.
    pub subject: &'a Subject,
    /// The number of objects.
    pub objects: u64,
    /// The base duration of the read loads.
    pub time: Duration,
    /// The figures so far.
    pub sample: Sample,
}

impl Run<'_> {
    /// Runs the phases, until one fails.
    pub fn all(&mut self) -> anyhow::Result<()> {
        self.start(START, Signal::TERM)?;
        self.record_memory(START_MEMORY);
        self.reads()?;
        let addr = self.server.addr();
        self.beside_puts(SNAPSHOTTING, || {
            call::drain(addr, SNAPSHOT, &pb::SnapshotRequest {}, &AtomicU64::new(0))
        })?;
        super::update(self.server, self.objects, self.objects / COMPACTED_SHARE)?;
        let request = super::compaction(self.server)?;
        self.beside_puts(COMPACTING, || {
            call::unary::<pb::CompactionResponse>(addr, COMPACT, &request).map(drop)
        })?;
        if self.server.addrs().len() == 1 {
            self.record_memory(MEMORY);
            return self.start(START_KILLED, Signal::KILL);
        }
        let learner = self.server.add_learner()?;
        self.beside_puts(CATCHING_UP, || {
            let is_level = catch_up::wait_until_level(learner, addr, call::LIMIT)?;
            is_level.then_some(()).ok_or_else(|| anyhow!("the new member has not caught up"))
        })?;
        self.record_memory(MEMORY);
        self.server.remove_learner()
    }

    /// Prints `value`, and adds it to the sample's total for the metric `measure`.
    fn record(&mut self, measure: Measure, value: f64) {
        eprintln!("large: {}: {}: {value:.1}", self.subject.name, measure.label());
        match self.sample.iter_mut().find(|(known, _)| *known == measure) {
            Some((_, sum)) => *sum += value,
            None => self.sample.push((measure, value)),
        }
    }

    fn record_memory(&mut self, measure: Measure) {
        self.record(measure, self.server.peak_of_asked().anonymous as f64 / 1e6);
    }

    fn start(&mut self, measure: Measure, signal: Signal) -> anyhow::Result<()> {
        let took = self.server.restart_cold(self.subject, signal)?;
        self.record(measure, took.as_secs_f64());
        Ok(())
    }

    /// Measures 1,000 gets per second of a few frequently read objects. The gets run first alone, and then
    /// while other clients send 1,000 gets and 2 list requests per second for objects from the whole store.
    fn reads(&mut self) -> anyhow::Result<()> {
        let addr = self.server.addr();
        let all = self.objects;
        let time = self.time * 2;
        let few = all.min(HOT_OBJECTS);
        let warm =
            Lane { path: RANGE, connections: 4, streams: 4, requests: objects::gets(few, 1) };
        closed::run(&mut Engine::connect(addr, 4)?, vec![warm], Until::Calls(20 * few))?;
        let load = |requests: fn(u64, u64) -> Requests, objects, rate| {
            closed::run_open(
                &mut Engine::connect(addr, 10)?,
                RANGE,
                requests(objects, 2),
                rate,
                time,
            )
        };
        let rest = load(objects::gets, few, 1000.0)?.percentile(99.0);
        let (beside, cold, pages) = thread::scope(|scope| {
            let cold = scope.spawn(|| load(objects::gets, all, 1000.0));
            let pages = scope.spawn(|| load(objects::pages, all, 2.0));
            let beside = load(objects::gets, few, 1000.0)?.percentile(99.0);
            anyhow::Ok((beside, join(cold)?, join(pages)?))
        })?;
        self.record(HOT, rest);
        self.record(HOT_BESIDE, beside);
        self.record(HOT_FACTOR, beside / rest);
        self.record(COLD, cold.percentile(99.0) / 1e3);
        self.record(COLD_PAGES, pages.percentile(50.0) / 1e3);
        Ok(())
    }

    /// Runs the operation `work` during a load of 500 puts of 4 KiB per second, while a lease is kept alive.
    /// Records the duration of `work` and the tail latency of the puts.
    fn beside_puts(
        &mut self,
        [duration, tail]: [Measure; 2],
        work: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let addr = self.server.addr();
        let all = self.objects;
        let term = self.server.status()?.raft_term;
        let is_done = AtomicBool::new(false);
        let puts = || -> anyhow::Result<Outcome> {
            let pace = Pace { rate: 500.0, burst: 1, time: call::LIMIT };
            let requests = objects::puts(all, term);
            closed::offer_paced(&mut Engine::connect(addr, 10)?, PUT, requests, pace, &is_done)
        };
        let (took, puts, is_lost) = thread::scope(|scope| {
            let puts = scope.spawn(puts);
            let lease = scope.spawn(|| loses_lease(addr, &is_done));
            let began = Instant::now();
            let took = work().map(|()| began.elapsed());
            is_done.store(true, Ordering::Relaxed);
            anyhow::Ok((took, join(puts)?, join(lease)?))
        })?;
        self.record(tail, puts.percentile(99.9) / 1e3);
        self.record(ELECTIONS, (self.server.status()?.raft_term - term) as f64);
        self.record(LOST_LEASES, u8::from(is_lost).into());
        self.record(REFUSED, puts.refused as f64);
        let took = took.map_err(|why| anyhow!("{}: {why}", duration.label()))?;
        self.record(duration, took.as_secs_f64());
        Ok(())
    }
}

fn join<T>(load: thread::ScopedJoinHandle<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    load.join().map_err(|_| anyhow!("a load has panicked"))?
}

/// Renews a lease until `is_done` is set, and says whether it has expired.
fn loses_lease(addr: SocketAddr, is_done: &AtomicBool) -> anyhow::Result<bool> {
    let request = pb::LeaseGrantRequest { ttl: LEASE.0, id: 0 };
    let id = call::unary::<pb::LeaseGrantResponse>(addr, GRANT, &request)?.id;
    while !is_done.load(Ordering::Relaxed) {
        thread::sleep(LEASE.1);
        let request = pb::LeaseKeepAliveRequest { id };
        // A client repeats a renewal that fails.
        let renewed = call::unary::<pb::LeaseKeepAliveResponse>(addr, KEEP_ALIVE, &request);
        if renewed.is_ok_and(|renewed| renewed.ttl <= 0) {
            return Ok(true);
        }
    }
    Ok(false)
}
