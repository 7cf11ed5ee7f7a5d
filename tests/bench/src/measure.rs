//! The metrics of the benchmarks, and the interval over which resource use is measured.

use std::time::Duration;

use crate::closed::Outcome;
use crate::device;
use crate::server::Server;
use crate::usage::{Usage, own_cpu};

/// A metric that a benchmark reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Operations a second.
    Rate,
    /// The median latency, in microseconds.
    P50,
    /// The 99th percentile of the latency, in microseconds.
    P99,
    /// The 99.9th percentile of the latency, in microseconds.
    P999,
    /// The median latency of a small write and its sync on the idle disk, before and after the load.
    Flush,
    /// `P50` minus the disk's own sync time (`Flush`).
    BeyondFlush,
    /// The server's CPU time per operation, in microseconds.
    Cpu,
    /// The load generator's CPU time per operation, in microseconds.
    LoaderCpu,
    /// The peak anonymous resident memory, in MB.
    Anonymous,
    /// The peak file-backed resident memory, in MB.
    File,
    /// `Anonymous` plus `File` minus the size of `db`, in MB.
    BeyondStore,
    /// The bytes that the device receives per operation.
    Written,
    /// WAL syncs per 1,000 operations.
    LogFlushes,
    /// Commits of `db` a second.
    Commits,
    /// The time from process start to the first response, in milliseconds.
    Start,
    /// The 99th percentile of gets while nothing else goes on, microseconds.
    IdleGet,
    /// The p99 of puts without concurrent lists, in microseconds.
    IdlePut,
    /// The p99 of gets during large lists, as a multiple of `IdleGet`.
    GetBeside,
    /// The p99 of puts during large lists, as a multiple of `IdlePut`.
    PutBeside,
    /// The throughput of the listing client, in MB per second.
    Listed,
    /// The longest time without a successful put, milliseconds.
    Pause,
    /// The 99th percentile with a follower's disk slow, as a multiple of `P99`.
    SlowFollower,
    /// The p99 with a slow disk on the leader, as a multiple of `P99`.
    SlowLeader,
    /// The time for a new member to catch up with the leader, in milliseconds.
    CaughtUp,
    /// The p99 while a new member catches up, as a multiple of `P99`.
    CatchingUp,
    /// The leader's peak anonymous memory while a follower is cut off, in MB.
    CutOff,
    /// The time of a restore, seconds.
    Restore,
    /// `Anonymous` of the member, in a row that measures a tool.
    MemberAnonymous,
    /// A metric that is specific to one benchmark, identified by its label.
    Other(&'static str),
}

impl Measure {
    /// Its name and unit in the table.
    pub fn label(self) -> &'static str {
        match self {
            Measure::Rate => "operations/s",
            Measure::P50 => "p50, us",
            Measure::P99 => "p99, us",
            Measure::P999 => "p99.9, us",
            Measure::Flush => "the disk's own flush, us",
            Measure::BeyondFlush => "p50 beyond the flush, us",
            Measure::Cpu => "server CPU, us/op",
            Measure::LoaderCpu => "loader CPU, us/op",
            Measure::Anonymous => "peak anonymous, MB",
            Measure::File => "peak file-backed, MB",
            Measure::BeyondStore => "memory beyond `db`, MB",
            Measure::Written => "written, B/op",
            Measure::LogFlushes => "log flushes/1000 ops",
            Measure::Commits => "db commits/s",
            Measure::Start => "start, ms",
            Measure::IdleGet => "get p99 at rest, us",
            Measure::IdlePut => "put p99 at rest, us",
            Measure::GetBeside => "get p99 beside lists, x rest",
            Measure::PutBeside => "put p99 beside lists, x rest",
            Measure::Listed => "listed, MB/s",
            Measure::Pause => "longest pause, ms",
            Measure::SlowFollower => "p99 a follower's disk slow, x healthy",
            Measure::SlowLeader => "p99 the leader's disk slow, x healthy",
            Measure::CaughtUp => "caught up, ms",
            Measure::CatchingUp => "p99 meanwhile, x rest",
            Measure::CutOff => "leader's peak, follower cut off, MB",
            Measure::Restore => "restore, s",
            Measure::MemberAnonymous => "the member's peak anonymous, MB",
            Measure::Other(label) => label,
        }
    }
}

/// The figures of one run of a row.
pub type Sample = Vec<(Measure, f64)>;

/// The resource counters at the start of a measurement.
pub struct Window {
    usage: Usage,
    loader: Duration,
    written: Option<u64>,
}

impl Window {
    /// Starts a measurement, and resets the server's peak memory.
    pub fn open(server: &Server) -> anyhow::Result<Window> {
        server.peak();
        Ok(Window {
            usage: server.usage()?,
            loader: own_cpu()?,
            written: device::written(server.dir()),
        })
    }

    /// Ends the measurement, and returns the resource use of `operations` that took `time`.
    pub fn close(self, server: &Server, operations: u64, time: Duration) -> anyhow::Result<Sample> {
        let used = server.usage()?.since(self.usage);
        let loader = own_cpu()?.saturating_sub(self.loader);
        let written = device::written(server.dir()).zip(self.written).map(|(now, then)| now - then);
        let peak = server.peak();
        let each = |d: Duration| d.as_secs_f64() * 1e6 / operations as f64;
        let mut sample = vec![
            (Measure::Cpu, each(used.cpu)),
            (Measure::LoaderCpu, each(loader)),
            (Measure::Anonymous, peak.anonymous as f64 / 1e6),
            (Measure::File, peak.file as f64 / 1e6),
            (Measure::LogFlushes, used.log_flushes as f64 * 1e3 / operations as f64),
            (Measure::Commits, used.commits as f64 / time.as_secs_f64()),
        ];
        sample.extend(written.map(|bytes| (Measure::Written, bytes as f64 / operations as f64)));
        Ok(sample)
    }
}

/// Rate and latencies of an outcome.
pub fn speed(outcome: &Outcome) -> Sample {
    let mut sample = vec![(Measure::Rate, outcome.rate())];
    sample.extend(latencies(|q| outcome.percentile(q)));
    sample
}

/// The three percentiles that every row has.
pub fn latencies(percentile: impl Fn(f64) -> f64) -> Sample {
    vec![
        (Measure::P50, percentile(50.0)),
        (Measure::P99, percentile(99.0)),
        (Measure::P999, percentile(99.9)),
    ]
}
