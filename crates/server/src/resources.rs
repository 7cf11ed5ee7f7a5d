//! The thread `resources`: it measures the free disk space, and whether the CPU, the disk or a link
//! keeps being slow. The results are only reported, in the status and the metrics.
//!
//! The thread is separate, because a file system that hangs blocks the call for its free space.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_cluster::health::{Resources, Volume};
use etch_config::Config;
use etch_member::Member;
use etch_os::metrics::Histogram;

use crate::memory::cgroup;
use crate::shared::Shared;

const INTERVAL: Duration = Duration::from_secs(5);
/// The number of intervals over which throttling and syncs are judged.
const WINDOW: usize = 6;
/// The number of buckets of the sync histogram that count as fast: those up to 512 ms.
const FAST_BUCKETS: usize = 10;
/// The shortest delay that a lost packet causes: TCP's minimum retransmission timeout.
const RETRANSMISSION: Duration = Duration::from_millis(200);
/// A link is slow if this many of the last minute's 15 probes were delayed.
const DELAYED_PROBES: usize = 4;
/// The time that those probes cover.
const PROBED_TIME: Duration = Duration::from_secs(60);
/// The machine is overloaded if processes wait for a CPU for this percentage of the time.
const OVERLOAD_PERCENT: f64 = 50.0;

/// Starts the thread. It ends with the member.
pub fn start(shared: &Arc<Shared>, config: &Config) -> anyhow::Result<()> {
    let wal = match config.wal_dir.as_str() {
        "" => Path::new(&config.data_dir).join("member/wal"),
        given => given.into(),
    };
    let own = Arc::clone(shared);
    shared.member.lifecycle.spawn("resources", move || run(&own, &wal)).map(drop)
}

fn run(shared: &Shared, wal: &Path) {
    let member = &shared.member;
    let process = shared.role.process();
    let (mut throttling, mut syncs) = (Throttling::default(), Syncs::default());
    let mut lacked_cpu_at: Option<Instant> = None;
    loop {
        // Read the list each time, because a process can be moved to another cgroup.
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let mut resources = Resources {
            volumes: volumes([("data", &member.snap_dir), ("wal", wal)]),
            throttled_percent: throttling.measure(Path::new(cgroup::ROOT), &cgroups),
            slow_sync_ms: syncs.measure(&member.metrics.disk.wal_fsync),
            slow_links: slow_links(member),
            has_lacked_cpu: false,
        };
        let pressure = fs::read_to_string("/proc/pressure/cpu").unwrap_or_default();
        if resources.is_throttled() || is_overloaded(&pressure) {
            lacked_cpu_at = Some(Instant::now());
        }
        resources.has_lacked_cpu = lacked_cpu_at.is_some_and(|at| at.elapsed() <= PROBED_TIME);
        process.current().resources = resources;
        if member.lifecycle.wait(INTERVAL, |progress| progress.is_halted).is_halted {
            process.current().resources = Resources::default();
            return;
        }
    }
}

/// Returns the file systems of these directories, each once.
fn volumes(directories: [(&str, &Path); 2]) -> Vec<Volume> {
    let measure = |(name, path): (&str, &Path)| {
        // Some file systems report no size. A lost directory stops the member by other means.
        let stats = rustix::fs::statvfs(path).ok().filter(|stats| stats.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        let (free, size) = (bytes(stats.f_bavail), bytes(stats.f_blocks));
        // Lossy: the result is only reported.
        Some((path.metadata().ok()?.dev(), Volume { directory: name.into(), free, size }))
    };
    let mut found: Vec<(u64, Volume)> = directories.into_iter().filter_map(measure).collect();
    found.dedup_by_key(|(device, _)| *device);
    found.into_iter().map(|(_, volume)| volume).collect()
}

/// Adds the value of the latest interval to a window.
fn slide<T>(window: &mut VecDeque<T>, value: T) {
    window.push_front(value);
    window.truncate(WINDOW);
}

/// Measures how much of the time a CPU limit stops the process.
#[derive(Default)]
struct Throttling {
    /// The last counts of all periods and of throttled periods, for each cgroup of the process.
    counts: BTreeMap<PathBuf, (u64, u64)>,
    /// The throttled percentage of each recent interval.
    window: VecDeque<u64>,
}

impl Throttling {
    /// Ends an interval, and returns the throttled percentage of the window. `listed` is the text of
    /// `/proc/self/cgroup`.
    fn measure(&mut self, root: &Path, listed: &str) -> u64 {
        let read = |(_, dir): (bool, PathBuf)| {
            let stat = fs::read_to_string(dir.join("cpu.stat")).ok()?;
            let count = |name| stat.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
            Some((dir, (count("nr_periods ")?, count("nr_throttled ")?)))
        };
        let counts =
            cgroup::directories(root, listed, "cpu").into_iter().filter_map(read).collect();
        let before = std::mem::replace(&mut self.counts, counts);
        let percents = self.counts.iter().filter_map(|(dir, (periods, throttled))| {
            let (old_periods, old_throttled) = before.get(dir)?;
            // The kernel counts no period while the cgroup is idle.
            let periods = periods.saturating_sub(*old_periods).max(periods_per_interval(dir)?);
            Some(throttled.saturating_sub(*old_throttled) * 100 / periods)
        });
        slide(&mut self.window, percents.max().unwrap_or(0));
        self.window.iter().sum::<u64>() / WINDOW as u64
    }
}

/// Returns how many periods of the CPU limit of the cgroup `dir` fit into an interval.
fn periods_per_interval(dir: &Path) -> Option<u64> {
    // Both files end with the period in microseconds, which is at most a second.
    let read = |name| fs::read_to_string(dir.join(name)).ok();
    let text = read("cpu.max").or_else(|| read("cpu.cfs_period_us"))?;
    let period: u64 = text.split_whitespace().last()?.parse().ok()?;
    (INTERVAL.as_micros() as u64).checked_div(period).filter(|count| *count > 0)
}

/// Finds WAL syncs that keep being slow.
#[derive(Default)]
struct Syncs {
    /// The last counts of the histogram's buckets.
    counts: Vec<u64>,
    /// The median of the slow syncs in each recent interval, in seconds.
    window: VecDeque<Option<f64>>,
}

impl Syncs {
    /// Ends an interval. Returns the typical duration of the slow syncs in milliseconds, if half of
    /// the window's intervals had some. One stall is one slow sync, however long it takes.
    fn measure(&mut self, histogram: &Histogram) -> Option<u64> {
        let before = std::mem::replace(&mut self.counts, histogram.buckets());
        let mut added: Vec<u64> =
            self.counts.iter().zip(before).map(|(now, old)| now - old).collect();
        added.iter_mut().take(FAST_BUCKETS).for_each(|count| *count = 0);
        slide(&mut self.window, histogram.quantile(0.5, &added));
        let slow = self.window.iter().flatten().map(|seconds| (seconds * 1000.0) as u64);
        median_of_at_least(WINDOW / 2, slow.collect())
    }
}

/// Whether the text of `/proc/pressure/cpu` shows an overloaded machine in the last 10 s.
fn is_overloaded(pressure: &str) -> bool {
    let percent = pressure.strip_prefix("some avg10=").and_then(|rest| rest.split(' ').next());
    percent.and_then(|text| text.parse().ok()).is_some_and(|value: f64| value >= OVERLOAD_PERCENT)
}

fn slow_links(member: &Member) -> Vec<(u64, u64)> {
    let election_timeout = Duration::from_millis(member.election_ms);
    let peers = member.peers.transport.stats().peers.into_iter().filter(|peer| peer.is_peer);
    peers
        .filter_map(|peer| {
            Some((peer.member, delay_ms(&peer.recent_round_trips, election_timeout)?))
        })
        .collect()
}

/// Returns the typical duration of the delayed round trips, if there are many. A round trip is
/// delayed if it may have needed a retransmission, or if it takes a fifth of the election timeout.
fn delay_ms(round_trips: &[Duration], election_timeout: Duration) -> Option<u64> {
    let fastest = *round_trips.iter().min()?;
    let limit = (election_timeout / 5).clamp(RETRANSMISSION, fastest + RETRANSMISSION);
    let delayed = round_trips.iter().filter(|time| **time >= limit);
    median_of_at_least(DELAYED_PROBES, delayed.map(|time| time.as_millis() as u64).collect())
}

fn median_of_at_least(count: usize, mut values: Vec<u64>) -> Option<u64> {
    values.sort_unstable();
    (values.len() >= count).then(|| values[(values.len() - 1) / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_are_slow_only_while_slow_ones_keep_coming() {
        let (histogram, mut syncs) = (Histogram::millis(), Syncs::default());
        let mut after = |intervals: &[u64]| {
            let interval = |ms: &u64| {
                (0..100).for_each(|_| histogram.observe(Duration::from_millis(1)));
                histogram.observe(Duration::from_millis(*ms));
                syncs.measure(&histogram)
            };
            intervals.iter().map(interval).collect::<Vec<_>>().pop().flatten()
        };
        assert_eq!(after(&[1, 60_000, 500, 500, 500, 500, 500, 500]), None);
        assert_eq!(after(&[3000, 3000]), None);
        assert!(after(&[3000]).is_some_and(|ms| (2048..4096).contains(&ms)));
        assert_eq!(after(&[1; 4]), None);
    }

    #[test]
    fn a_link_is_slow_if_it_loses_packets_or_is_too_long_for_the_election_timeout() {
        let delay = |fast: u64, slow: u64, count: usize, election_ms| {
            let mut times = [fast; 15].map(Duration::from_millis);
            times[..count].fill(Duration::from_millis(slow));
            delay_ms(&times, Duration::from_millis(election_ms))
        };
        assert_eq!(delay(80, 160, 7, 1000), None);
        assert_eq!(delay(1, 3000, 3, 1000), None);
        assert_eq!(delay(1, 204, 4, 5000), Some(204));
        assert_eq!(delay(250, 250, 0, 1000), Some(250));
        assert_eq!(delay(250, 250, 0, 5000), None);
    }

    #[test]
    fn an_overload_shows_in_the_pressure_of_the_last_ten_seconds() {
        assert!(is_overloaded("some avg10=97.12 avg60=20.00 avg300=4.00 total=1\n"));
        assert!(!is_overloaded("some avg10=3.50 avg60=90.00 avg300=90.00 total=1\n"));
    }

    #[test]
    fn throttling_counts_by_the_time_that_has_passed() {
        for (listed, dir, file, limit, periods) in [
            ("0::/pod/own\n", "pod", "cpu.max", "5000 100000\n", 50),
            ("3:cpu,cpuacct:/pod/own\n", "cpu/pod", "cpu.cfs_period_us", "500000\n", 10),
        ] {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path().join(dir);
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join(file), limit).unwrap();
            let (mut throttling, mut total) = (Throttling::default(), 1000);
            let mut after = |throttled: u64, intervals: usize| {
                let interval = |_| {
                    total += throttled;
                    let stat = format!("nr_periods {total}\nnr_throttled {total}\n");
                    fs::write(dir.join("cpu.stat"), stat).unwrap();
                    throttling.measure(root.path(), listed)
                };
                (0..intervals).map(interval).collect::<Vec<_>>().pop()
            };
            assert_eq!(after(0, 1), Some(0), "earlier throttling does not count");
            assert_eq!(after(periods, 1), Some(16));
            assert_eq!(after(periods, 6), Some(100));
            assert_eq!(after(1, 6), Some(100 / periods), "an idle process runs in few periods");
        }
    }
}
