//! What is measured on a large store, phase by phase.

use std::fs::File;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use etch_api::pb::etcdserverpb as pb;

use super::objects;
use super::report::{self, Figure, Figures, Line};
use crate::closed::{self, Lane, Outcome, Pace, Requests, Until};
use crate::engine::Engine;
use crate::loads::{COMPACT, GRANT, PUT, RANGE, SNAPSHOT};
use crate::options::Options;
use crate::server::{Server, Subject};
use crate::{call, catch_up};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// The objects that are read all the time.
const HOT_OBJECTS: u64 = 1000;
/// The lines that each round of reads measures.
const READ_LINES: [Line; 4] = [report::HOT, report::HOT_BESIDE, report::COLD, report::COLD_READ];
/// A snapshot is read for at most the limit of a phase divided by this number. Its speed is steady,
/// so a part of the snapshot is enough.
const SNAPSHOT_LIMIT_DIVISOR: u32 = 4;
/// The time to live of the lease that must not be lost, and the interval of its renewals.
const LEASE: (i64, Duration) = (5, Duration::from_secs(1));

/// The state of one measurement of etch or etcd on a filled store.
pub struct Run<'a> {
    /// The cluster that holds the store.
    pub server: &'a mut Server,
    /// The program that is measured.
    pub subject: &'a Subject,
    /// The number of objects.
    pub objects: u64,
    /// The command-line options.
    pub options: &'a Options,
    /// The figures so far.
    pub figures: &'a mut Figures,
}

impl Run<'_> {
    /// Runs the phases, until one fails. The compaction is last, because it removes the history.
    pub fn all(&mut self) -> anyhow::Result<()> {
        self.start()?;
        self.reads()?;
        if self.options.is_reads_only {
            return Ok(());
        }
        self.snapshot()?;
        if self.server.members().len() > 1 {
            self.replace_member()?;
        }
        self.compact()?;
        self.record_memory(report::MEMORY);
        Ok(())
    }

    fn record(&mut self, line: Line, figure: Figure) {
        eprintln!("large: {}: {}: {}", self.subject.name, line.label, figure.text(line));
        self.figures.set(line, figure);
    }

    /// Records the duration of a phase. `None` means that the phase has reached its limit.
    fn record_time(&mut self, line: Line, took: Option<Duration>) {
        let over = Figure::Over(self.options.limit.as_secs_f64());
        self.record(line, took.map_or(over, |took| Figure::Exact(took.as_secs_f64())));
    }

    fn record_memory(&mut self, line: Line) {
        self.record(line, Figure::Exact(self.server.peak_of_asked().anonymous as f64 / 1e6));
    }

    fn record_bytes(&mut self, line: Line, bytes: u64) {
        self.record(line, Figure::Exact(bytes as f64 / 1e6));
    }

    /// Adds `count` to the total of `line`.
    fn count(&mut self, line: Line, count: u64) {
        let before = match self.figures.get(line) {
            Some(Figure::Exact(before)) => before,
            _ => 0.0,
        };
        self.figures.set(line, Figure::Exact(before + count as f64));
    }

    fn start(&mut self) -> anyhow::Result<()> {
        let took = self.server.restart_cold(self.subject, self.options.limit)?;
        self.record_time(report::START, took);
        if took.is_none() {
            bail!("a member did not start within {:?} (--limit)", self.options.limit);
        }
        self.record_bytes(report::START_READ, self.server.read_bytes_of_asked()?);
        self.record_memory(report::START_MEMORY);
        self.server.find_leader()?;
        // Discard the leader's peak of its own start.
        self.server.peak_of_asked();
        Ok(())
    }

    /// Reads a snapshot, and discards its bytes.
    fn snapshot(&mut self) -> anyhow::Result<()> {
        let addr = self.server.addr();
        let limit = self.options.limit / SNAPSHOT_LIMIT_DIVISOR;
        let bytes = AtomicU64::new(0);
        let took = self.beside_puts(limit, || {
            call::drain_within(addr, SNAPSHOT, &pb::SnapshotRequest {}, &bytes, limit)
        })?;
        let speed = bytes.into_inner() as f64 / 1e6 / took.unwrap_or(limit).as_secs_f64();
        self.record(report::SNAPSHOT_SPEED, Figure::Exact(speed));
        Ok(())
    }

    /// Removes a follower with its data, and measures how an empty member takes its place.
    fn replace_member(&mut self) -> anyhow::Result<()> {
        self.server.remove_follower()?;
        let leader = self.server.addr();
        let limit = self.options.limit;
        let learner = self.server.add_learner()?;
        let took = self.beside_puts(limit, || {
            let is_level = catch_up::wait_until_level(learner, leader, limit)?;
            is_level.then_some(()).ok_or_else(|| anyhow!("the new member has not caught up"))
        })?;
        self.record_time(report::REPLACEMENT, took);
        if took.is_some() {
            let newest = self.server.members().last().ok_or_else(|| anyhow!("no member"))?;
            self.record_bytes(report::REPLACEMENT_READ, newest.read_bytes()?);
            return self.server.promote_learner();
        }
        // An unfinished transfer would disturb the compaction, which therefore has one member less.
        self.server.kill_learner();
        Ok(())
    }

    /// Compacts the whole history, and waits until the leader has removed the versions.
    fn compact(&mut self) -> anyhow::Result<()> {
        let addr = self.server.addr();
        let limit = self.options.limit;
        let revision = self.server.status()?.header.unwrap_or_default().revision;
        let request = pb::CompactionRequest { revision, physical: true };
        let before = self.server.read_bytes_of_asked()?;
        let took = self.beside_puts(limit, || {
            call::unary_within::<pb::CompactionResponse>(addr, COMPACT, &request, limit).map(drop)
        })?;
        self.record_time(report::COMPACTION, took);
        if took.is_some() {
            self.record_bytes(report::COMPACTION_READ, self.server.read_bytes_of_asked()? - before);
        }
        Ok(())
    }

    /// Records the medians of several rounds of reads. A single stall of the disk decides the p99 of a round.
    fn reads(&mut self) -> anyhow::Result<()> {
        // A fast start would otherwise meet the disk while it is still busy with the fill, and with
        // the deleted files of the previous program.
        rustix::fs::syncfs(File::open(self.server.dir())?)?;
        thread::sleep(self.options.scale.after_backlog);
        let rounds = (1..=self.options.rounds as u64).map(|round| self.read_round(round));
        let mut rounds = rounds.collect::<anyhow::Result<Vec<_>>>()?;
        for (at, line) in READ_LINES.into_iter().enumerate() {
            rounds.sort_by(|a, b| a[at].total_cmp(&b[at]));
            self.record(line, Figure::Exact(rounds[rounds.len() / 2][at]));
        }
        Ok(())
    }

    /// Measures 1,000 gets per second of a few frequently read objects. The gets run first alone, and then
    /// while other clients send 1,000 gets and 2 list requests per second for objects from the whole store.
    /// Returns the figures of [`READ_LINES`].
    fn read_round(&self, round: u64) -> anyhow::Result<[f64; 4]> {
        let addr = self.server.addr();
        let all = self.objects;
        let time = self.options.scale.time;
        // The two programs leave different parts of the database in the page cache when they start.
        self.server.evict_asked()?;
        let few = all.min(HOT_OBJECTS);
        let warm =
            Lane { path: RANGE, connections: 4, streams: 4, requests: objects::gets(few, 1) };
        closed::run(&mut Engine::connect(addr, 4)?, vec![warm], Until::Calls(8 * few))?;
        let load = |requests: fn(u64, u64) -> Requests, objects, rate| {
            closed::run_open(
                &mut Engine::connect(addr, 10)?,
                RANGE,
                requests(objects, 1 + round),
                rate,
                time,
            )
        };
        let rest = load(objects::gets, few, 1000.0)?;
        let before = self.server.read_bytes_of_asked()?;
        let (beside, cold) = thread::scope(|scope| {
            let cold = scope.spawn(|| load(objects::gets, all, 1000.0));
            let pages = scope.spawn(|| load(objects::pages, all, 2.0));
            let beside = load(objects::gets, few, 1000.0)?;
            join(pages)?;
            anyhow::Ok((beside, join(cold)?))
        })?;
        let megabytes = (self.server.read_bytes_of_asked()? - before) as f64 / 1e6;
        let [p50, p99, slowest] = [50.0, 99.0, 100.0].map(|q| cold.percentile(q) / 1e3);
        eprintln!(
            "large: {}: round {round} of cold gets: median {p50} ms, p99 {p99} ms, slowest {slowest} ms, {megabytes:.0} MB",
            self.subject.name
        );
        Ok([rest.percentile(99.0) / 1e3, beside.percentile(99.0) / 1e3, p99, megabytes])
    }

    /// Runs the operation `work` during a load of 500 puts of 12 kB per second, while a lease is kept
    /// alive, and counts the failures. `work` must fail when `limit` has passed.
    /// Returns the duration of `work`, or `None` if it has reached the limit.
    fn beside_puts(
        &mut self,
        limit: Duration,
        work: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<Option<Duration>> {
        let addr = self.server.addr();
        let all = self.objects;
        let term = self.server.status()?.raft_term;
        let is_done = AtomicBool::new(false);
        let puts = || -> anyhow::Result<Outcome> {
            let pace = Pace { rate: 500.0, burst: 1, time: limit };
            let requests = objects::puts(all, term);
            closed::offer_paced(&mut Engine::connect(addr, 10)?, PUT, requests, pace, &is_done)
        };
        let (took, puts, is_lost) = thread::scope(|scope| {
            let puts = scope.spawn(puts);
            let lease = scope.spawn(|| loses_lease(addr, &is_done));
            let began = Instant::now();
            let took = match work() {
                Ok(()) => Ok(Some(began.elapsed())),
                Err(_) if began.elapsed() >= limit => Ok(None),
                Err(why) => Err(why),
            };
            is_done.store(true, Ordering::Relaxed);
            anyhow::Ok((took, join(puts)?, join(lease)?))
        })?;
        self.count(report::ELECTIONS, self.server.status()?.raft_term - term);
        self.count(report::LOST_LEASES, is_lost.into());
        self.count(report::REFUSED, puts.refused);
        took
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
