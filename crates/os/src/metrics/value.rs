//! Counters, gauges and histograms as relaxed atomics.

use std::mem::DropGuard;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use etch_gotext::Float;
use etch_per_thread::PerThread;

use super::Family;

/// A value that only increases.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds 1.
    pub fn inc(&self) {
        self.add(1);
    }

    /// Adds `n`.
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Relaxed);
    }

    /// Overwrites the counter with `n`. Use this for a count that is maintained elsewhere and copied here before each
    /// Prometheus scrape.
    pub fn set(&self, n: u64) {
        self.0.store(n, Relaxed);
    }

    /// The count.
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A value that increases and decreases.
#[derive(Debug, Default)]
pub struct Gauge(AtomicI64);

impl Gauge {
    /// Adds `n`, which can be negative.
    pub fn add(&self, n: i64) {
        self.0.fetch_add(n, Relaxed);
    }

    /// Adds 1 until the returned guard is dropped.
    pub fn hold(&self) -> impl Drop + '_ {
        self.add(1);
        DropGuard::new(self, |gauge| gauge.add(-1))
    }

    /// Sets the value.
    pub fn set(&self, n: i64) {
        self.0.store(n, Relaxed);
    }

    /// Sets the value, saturating at `i64::MAX`.
    pub fn set_size(&self, n: u64) {
        self.set(n.try_into().unwrap_or(i64::MAX));
    }

    /// The value.
    pub fn get(&self) -> i64 {
        self.0.load(Relaxed)
    }
}

/// A Prometheus histogram. Values are recorded as integers in a small unit, such as nanoseconds,
/// and multiplied by `scale` for export.
#[derive(Debug)]
pub struct Histogram {
    bounds: Box<[u64]>,
    recorded: PerThread<Recorded>,
    scale: f64,
}

/// The maximum number of buckets in a histogram.
const BUCKETS_MAX: usize = 31;

/// The values that one thread has recorded in a histogram.
#[derive(Debug, Default)]
struct Recorded {
    sum: AtomicU64,
    /// One count for each bound, and then a count for the values above all bounds.
    buckets: [AtomicU64; BUCKETS_MAX],
}

/// Returns `N` bucket bounds that start at `first` and double each time.
const fn doubling<const N: usize>(first: f64) -> [f64; N] {
    let mut bounds = [first; N];
    let mut at = 1;
    while at < N {
        bounds[at] = bounds[at - 1] * 2.0;
        at += 1;
    }
    bounds
}

impl Histogram {
    fn new(bounds: &[f64], scale: f64) -> Histogram {
        let bounds: Box<[u64]> =
            bounds.iter().map(|bound| (bound / scale).round() as u64).collect();
        assert!(bounds.len() < BUCKETS_MAX, "a histogram has too many buckets");
        Histogram { bounds, recorded: PerThread::default(), scale }
    }

    /// Creates a histogram of durations, exported in seconds, with bounds from 1 ms to 8.192 s.
    pub fn millis() -> Histogram {
        Histogram::new(&doubling::<14>(0.001), 1e-9)
    }

    /// Creates a histogram of durations, exported in seconds, with bounds from 0.1 ms to 52.4 s.
    pub fn fine() -> Histogram {
        Histogram::new(&doubling::<20>(0.0001), 1e-9)
    }

    /// Creates a histogram of durations, exported in seconds, with `N` bounds that double from
    /// 10 ms.
    pub fn centis<const N: usize>() -> Histogram {
        Histogram::new(&doubling::<N>(0.01), 1e-9)
    }

    /// Creates a histogram of durations, exported in seconds, with `N` bounds that double from
    /// 100 ms.
    pub fn decis<const N: usize>() -> Histogram {
        Histogram::new(&doubling::<N>(0.1), 1e-9)
    }

    /// Creates a histogram of durations, exported in milliseconds, with `N` bounds that double from
    /// `first`.
    pub fn in_millis<const N: usize>(first: f64) -> Histogram {
        Histogram::new(&doubling::<N>(first), 1e-6)
    }

    /// Creates a histogram of plain numbers, with `N` bounds that double from 1.
    pub fn plain<const N: usize>() -> Histogram {
        Histogram::new(&doubling::<N>(1.0), 1.0)
    }

    /// Creates a histogram of call durations, exported in seconds, with Prometheus' default bounds.
    pub fn calls() -> Histogram {
        let bounds = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
        Histogram::new(&bounds, 1e-9)
    }

    /// Records a duration.
    pub fn observe(&self, took: Duration) {
        self.record(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Records an unscaled value. Durations are in nanoseconds.
    pub fn record(&self, value: u64) {
        self.record_many(value, 1);
    }

    /// Records `value` `n` times.
    pub fn record_many(&self, value: u64, n: u64) {
        let at = self.bounds.iter().position(|bound| value <= *bound).unwrap_or(self.bounds.len());
        let own = self.recorded.own();
        own.buckets[at].fetch_add(n, Relaxed);
        own.sum.fetch_add(value.saturating_mul(n), Relaxed);
    }

    /// Returns the number of recorded values.
    pub fn count(&self) -> u64 {
        self.buckets().iter().sum()
    }

    /// How many values are in each bucket.
    pub fn buckets(&self) -> Vec<u64> {
        let count = |at: usize| self.recorded.all().map(|of| of.buckets[at].load(Relaxed)).sum();
        (0..=self.bounds.len()).map(count).collect()
    }

    /// Estimates the quantile `share` (0 to 1) of the counts in `buckets`, in the exported unit.
    /// Returns `None` if all counts are zero.
    ///
    /// As in Prometheus, values are assumed to be spread evenly within a bucket, and values above
    /// the last bound count as that bound.
    pub fn quantile(&self, share: f64, buckets: &[u64]) -> Option<f64> {
        let wanted = buckets.iter().sum::<u64>() as f64 * share;
        let mut below = 0.0;
        let mut low = 0.0;
        for (bound, count) in self.bounds.iter().zip(buckets) {
            let high = *bound as f64 * self.scale;
            let count = *count as f64;
            if count > 0.0 && below + count >= wanted {
                return Some(low + (high - low) * (wanted - below) / count);
            }
            below += count;
            low = high;
        }
        (wanted > 0.0).then_some(low)
    }

    /// Writes the histogram's samples with the given labels.
    pub fn write(&self, family: &mut Family<'_>, labels: &str) {
        // Round after scaling, so that 0.1 is not printed as 0.09999999999999999.
        let scaled = |n: u64| rounded(n as f64 * self.scale);
        let mut count = 0;
        let cumulative = self.buckets().into_iter().map(|bucket| {
            count += bucket;
            Float(count as f64)
        });
        let bounds = self.bounds.iter().map(|bound| scaled(*bound));
        let sum = self.recorded.all().map(|of| of.sum.load(Relaxed)).fold(0, u64::wrapping_add);
        family.histogram(labels, bounds, cumulative, scaled(sum));
    }
}

/// Rounds `x` to nine decimal places. Values of a million or more are returned unchanged.
fn rounded(x: f64) -> f64 {
    if x.abs() < 1e6 { (x * 1e9).round() / 1e9 } else { x }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_counts_up_to_each_bound() {
        let histogram = Histogram::millis();
        histogram.observe(Duration::from_millis(1));
        // Another thread has its own counts.
        std::thread::scope(|scope| {
            scope.spawn(|| histogram.observe(Duration::from_micros(1_001)));
        });
        histogram.observe(Duration::from_secs(9));
        let mut out = String::new();
        histogram.write(&mut Family::begin(&mut out, "x", "histogram", ""), "a=\"b\"");
        let lines: Vec<&str> = out.lines().skip(2).collect();
        assert_eq!(lines.len(), 17);
        assert_eq!(lines[0], "x_bucket{a=\"b\",le=\"0.001\"} 1");
        assert_eq!(lines[1], "x_bucket{a=\"b\",le=\"0.002\"} 2");
        assert_eq!(lines[13], "x_bucket{a=\"b\",le=\"8.192\"} 2");
        assert_eq!(lines[14], "x_bucket{a=\"b\",le=\"+Inf\"} 3");
        assert_eq!(lines[15], "x_sum{a=\"b\"} 9.002001");
        assert_eq!(lines[16], "x_count{a=\"b\"} 3");
    }

    #[test]
    fn a_quantile_is_estimated_within_its_bucket() {
        let histogram = Histogram::millis();
        assert_eq!(histogram.quantile(0.99, &histogram.buckets()), None);
        histogram.record_many(1_500_000, 100);
        let half = histogram.quantile(0.5, &histogram.buckets()).expect("has values");
        assert!((half - 0.0015).abs() < 1e-9, "{half}");
        histogram.record_many(60_000_000_000, 300);
        assert_eq!(histogram.quantile(0.99, &histogram.buckets()), Some(8.192));
    }

    #[test]
    fn bounds_are_those_of_etcd() {
        for (histogram, bounds) in [
            (
                Histogram::fine(),
                "0.0001 0.0002 0.0004 0.0008 0.0016 0.0032 0.0064 0.0128 0.0256 0.0512 0.1024 0.2048 0.4096 0.8192 1.6384 3.2768 6.5536 13.1072 26.2144 52.4288 +Inf",
            ),
            (
                Histogram::decis::<13>(),
                "0.1 0.2 0.4 0.8 1.6 3.2 6.4 12.8 25.6 51.2 102.4 204.8 409.6 +Inf",
            ),
            (
                Histogram::in_millis::<14>(0.5),
                "0.5 1 2 4 8 16 32 64 128 256 512 1024 2048 4096 +Inf",
            ),
            (
                Histogram::plain::<24>(),
                "1 2 4 8 16 32 64 128 256 512 1024 2048 4096 8192 16384 32768 65536 131072 262144 524288 1.048576e+06 2.097152e+06 4.194304e+06 8.388608e+06 +Inf",
            ),
            (Histogram::calls(), "0.005 0.01 0.025 0.05 0.1 0.25 0.5 1 2.5 5 10 +Inf"),
        ] {
            let mut out = String::new();
            histogram.write(&mut Family::begin(&mut out, "x", "histogram", ""), "");
            let shown: Vec<&str> = out
                .lines()
                .filter_map(|line| line.strip_prefix("x_bucket{le=\"")?.split('"').next())
                .collect();
            assert_eq!(shown.join(" "), bounds);
        }
    }
}
