//! A short history of this member's size, rates and latencies, so that plots have something to show
//! when the page is opened: one sample every ten seconds for an hour, some 40 KiB.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etch_member::Member;
use etch_member::clock::unix_ms;
use etch_member::metrics::{Metrics, Op};
use etch_os::metrics::Histogram;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::MissedTickBehavior;

/// Time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Samples that are kept: an hour of them.
const MAX_SAMPLES: usize = 360;
/// The quantile of the latencies shown.
const QUANTILE: f64 = 0.99;
/// Types of requests that are counted as reads.
const READS: [Op; 2] = [Op::Range, Op::ReadonlyTxn];
/// Types of requests that are counted as writes.
const WRITES: [Op; 3] = [Op::Put, Op::DeleteRange, Op::Txn];

/// The newest samples.
#[derive(Default)]
pub struct History(Mutex<Ring>);

#[derive(Default)]
struct Ring {
    samples: VecDeque<Sample>,
    /// How many older samples were dropped.
    dropped: usize,
}

/// Declares each plotted series once: as a field of `Sample` and as a column of `Columns`.
macro_rules! plotted {
    ($($(#[$doc:meta])* $name:ident: $type:ty,)*) => {
        /// Rates are per second and latencies in milliseconds, both since the sample before.
        #[derive(Clone, Copy, Debug, Default, PartialEq)]
        struct Sample {
            $($(#[$doc])* $name: $type,)*
        }

        /// Samples as columns, which is shorter and easier to plot.
        #[derive(Debug, Default, Serialize)]
        #[serde(rename_all = "camelCase")]
        pub struct Columns {
            /// The number of the first sample, counted from the start of the member.
            from: usize,
            $($name: Vec<$type>,)*
        }

        impl Columns {
            fn push(&mut self, sample: &Sample) {
                $(self.$name.push(sample.$name);)*
            }
        }
    };
}

plotted! {
    /// Milliseconds since 1970.
    at: u64,
    size: u64,
    in_use: u64,
    reads: f64,
    writes: f64,
    failures: f64,
    events: f64,
    /// The 99th percentile of read latency, or `None` if the interval had no reads.
    read_ms: Option<f64>,
    write_ms: Option<f64>,
    sync_ms: Option<f64>,
    commit_ms: Option<f64>,
}

impl History {
    fn add(&self, sample: Sample) {
        let mut ring = self.0.lock();
        ring.samples.push_back(sample);
        if ring.samples.len() > MAX_SAMPLES {
            ring.samples.pop_front();
            ring.dropped += 1;
        }
    }

    /// Returns the samples from sample `number` on. Returns all samples if `number` is beyond the next sample, which
    /// means that the member has restarted since the browser's last request.
    pub fn since(&self, number: usize) -> Columns {
        let ring = self.0.lock();
        let end = ring.dropped + ring.samples.len();
        let from = if number > end { ring.dropped } else { number.max(ring.dropped) };
        let mut columns = Columns { from, ..Columns::default() };
        ring.samples.iter().skip(from - ring.dropped).for_each(|sample| columns.push(sample));
        columns
    }
}

/// The member's cumulative counters at one time.
struct Totals {
    at: Instant,
    reads: Vec<u64>,
    writes: Vec<u64>,
    syncs: Vec<u64>,
    commits: Vec<u64>,
    failures: u64,
    events: u64,
}

impl Totals {
    fn now(metrics: &Metrics, events: u64) -> Totals {
        let succeeded = |ops: &[Op]| {
            let mut sums = metrics.ops.requests(ops[0])[1].buckets();
            for op in &ops[1..] {
                let more = metrics.ops.requests(*op)[1].buckets();
                sums.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
            }
            sums
        };
        Totals {
            at: Instant::now(),
            reads: succeeded(&READS),
            writes: succeeded(&WRITES),
            syncs: metrics.disk.wal_fsync.buckets(),
            commits: metrics.disk.backend_commit.buckets(),
            failures: metrics.grpc.failed(),
            events,
        }
    }

    /// The sample for the interval since `before`.
    fn sample(&self, before: &Totals, metrics: &Metrics, (size, in_use): (u64, u64)) -> Sample {
        let seconds = self.at.duration_since(before.at).as_secs_f64().max(1e-3);
        let rate = |count: u64| rounded(count as f64 / seconds);
        let added = |now: &[u64], then: &[u64]| -> Vec<u64> {
            now.iter().zip(then).map(|(now, then)| now.saturating_sub(*then)).collect()
        };
        let latency = |histogram: &Histogram, added: &[u64]| {
            histogram.quantile(QUANTILE, added).map(|seconds| rounded(seconds * 1e3))
        };
        let reads = added(&self.reads, &before.reads);
        let writes = added(&self.writes, &before.writes);
        let disk = &metrics.disk;
        Sample {
            at: unix_ms(),
            size,
            in_use,
            reads: rate(reads.iter().sum()),
            writes: rate(writes.iter().sum()),
            failures: rate(self.failures.saturating_sub(before.failures)),
            events: rate(self.events.saturating_sub(before.events)),
            read_ms: latency(&metrics.ops.requests(Op::Range)[1], &reads),
            write_ms: latency(&metrics.ops.requests(Op::Put)[1], &writes),
            sync_ms: latency(&disk.wal_fsync, &added(&self.syncs, &before.syncs)),
            commit_ms: latency(&disk.backend_commit, &added(&self.commits, &before.commits)),
        }
    }
}

/// Rounds to three decimal places: more would only make the response longer.
fn rounded(number: f64) -> f64 {
    (number * 1e3).round() / 1e3
}

/// Takes samples for as long as the member runs.
pub async fn keep(history: &History, member: &Member) {
    let count = || {
        let events = member.hub.counters().events_total.load(Ordering::Relaxed);
        Totals::now(&member.metrics, events)
    };
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut before = count();
    loop {
        ticks.tick().await;
        let now = count();
        history.add(now.sample(&before, &member.metrics, member.sizes()));
        before = now;
    }
}

#[cfg(test)]
mod tests {
    use etch_api::{Code, Method};

    use super::*;
    use etch_config::Config;

    #[test]
    fn a_sample_covers_the_interval_since_the_one_before() {
        let metrics = Metrics::new(&Config::default());
        let took = Duration::from_millis(3);
        metrics.ops.requested(Op::Put, true, took);
        let before = Totals::now(&metrics, 5);
        for _ in 0..20 {
            metrics.ops.requested(Op::Put, true, took);
            metrics.ops.requested(Op::Txn, true, took);
        }
        metrics.ops.requested(Op::Range, false, took);
        metrics.handled(Method::Range, Code::OutOfRange, 3);
        let now = Totals { at: before.at + SAMPLE_INTERVAL, ..Totals::now(&metrics, 15) };
        let sample = now.sample(&before, &metrics, (10, 9));
        assert_eq!((sample.size, sample.in_use), (10, 9));
        let rates = [sample.reads, sample.writes, sample.failures, sample.events];
        assert_eq!(rates, [0.0, 4.0, 0.1, 1.0]);
        assert_eq!((sample.read_ms, sample.write_ms), (None, Some(3.98)));
    }

    #[test]
    fn the_oldest_samples_go_and_numbers_stay() {
        let history = History::default();
        assert_eq!(history.since(7).from, 0);
        for at in 0..MAX_SAMPLES as u64 + 10 {
            history.add(Sample { at, ..Sample::default() });
        }
        let all = history.since(0);
        assert_eq!((all.from, all.at.len(), all.at[0]), (10, MAX_SAMPLES, 10));
        let new = history.since(MAX_SAMPLES + 8);
        assert_eq!(
            (new.from, new.at),
            (MAX_SAMPLES + 8, vec![MAX_SAMPLES as u64 + 8, MAX_SAMPLES as u64 + 9])
        );
        assert!(history.since(MAX_SAMPLES + 10).at.is_empty());
        assert_eq!(history.since(MAX_SAMPLES + 11).from, 10, "counted by a member that is gone");
    }
}
