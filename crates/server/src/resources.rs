//! The thread `resources`: it measures the free disk space, the waits for a CPU, whether the disk or a
//! link keeps being slow, and whether requests keep failing. The results are only reported, in the
//! status and the metrics.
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
use etch_disk::fs::space::Space;
use etch_member::Member;
use etch_os::metrics::Histogram;

use crate::shared::Shared;

const INTERVAL: Duration = Duration::from_secs(5);
/// The number of intervals over which CPU waits, syncs and failed requests are judged.
const WINDOW: usize = 6;
/// The number of buckets of the sync histogram that count as fast: those up to 512 ms.
const FAST_BUCKETS: usize = 10;
/// The shortest delay that a lost packet causes: TCP's minimum retransmission timeout.
const RETRANSMISSION: Duration = Duration::from_millis(200);
/// A link is slow if this many of the last minute's 15 probes were delayed.
const DELAYED_PROBES: usize = 4;
/// The time that those probes cover.
const PROBED_TIME: Duration = Duration::from_secs(60);
/// An interval shows an overload if this many requests have failed. A client that sends one request at a time causes
/// at most five timeouts in an interval.
const OVERLOAD_FAILURES: u64 = 10;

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
    let (mut cpu_waits, mut syncs) = (CpuWaits::default(), Syncs::default());
    let mut failures = Failures::default();
    let mut lacked_cpu_at: Option<Instant> = None;
    loop {
        let leadership = (member.view.leader() != 0).then(|| member.view.term());
        let failed = member.metrics.server.overload_failures.get();
        let mut resources = Resources {
            volumes: volumes([("data", &member.snap_dir), ("wal", wal)]),
            cpu_wait_percent: cpu_waits.measure(Path::new("/proc/self/task"), Instant::now()),
            overload_failures: failures.measure(failed, leadership),
            slow_sync_ms: syncs.measure(&member.metrics.disk.wal_fsync),
            slow_links: slow_links(member),
            has_lacked_cpu: false,
        };
        if resources.lacks_cpu() {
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
        let Space { free, size, free_inodes } = Space::of(path).ok()??;
        let volume = Volume { directory: name.into(), free, size, free_inodes };
        // Lossy: the result is only reported.
        Some((path.metadata().ok()?.dev(), volume))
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

/// Measures how long the threads of the process are ready to run, but have no CPU. That time includes the throttling
/// by a CPU limit, and the turns of other programs.
#[derive(Default)]
struct CpuWaits {
    /// The time of the last measurement, and the nanoseconds that each thread had waited until then.
    last: Option<(Instant, BTreeMap<PathBuf, u64>)>,
    /// The longest wait of any thread in each recent interval, as a percentage.
    window: VecDeque<u64>,
}

impl CpuWaits {
    /// Ends an interval, and returns the average percentage of the window. `tasks` has a directory for each thread.
    /// Returns 0 if the system does not report the waits.
    fn measure(&mut self, tasks: &Path, now: Instant) -> u64 {
        let read = |thread: fs::DirEntry| {
            let stats = fs::read_to_string(thread.path().join("schedstat")).ok()?;
            Some((thread.path(), stats.split(' ').nth(1)?.parse().ok()?))
        };
        // Lossy: the result is only reported.
        let threads = fs::read_dir(tasks).into_iter().flatten().flatten();
        let waits: BTreeMap<PathBuf, u64> = threads.filter_map(read).collect();
        if let Some((then, before)) = &self.last {
            let added = |(thread, ns): (_, &u64)| Some(ns.saturating_sub(*before.get(thread)?));
            let longest = Duration::from_nanos(waits.iter().filter_map(added).max().unwrap_or(0));
            let share = longest.div_duration_f64(now.duration_since(*then));
            // The kernel adds a wait when it ends, so a wait may have begun before the interval.
            slide(&mut self.window, ((share * 100.0) as u64).min(100));
        }
        self.last = Some((now, waits));
        self.window.iter().sum::<u64>() / WINDOW as u64
    }
}

/// Finds out whether requests keep being refused, or keep timing out.
#[derive(Default)]
struct Failures {
    /// The last value of `etch_overload_failures_total`.
    count: u64,
    /// The term at that time, if the member had a leader.
    leadership: Option<u64>,
    /// The failures of each recent interval.
    window: VecDeque<u64>,
}

impl Failures {
    /// Ends an interval. Returns the failures of the window, if half of its intervals had many.
    fn measure(&mut self, count: u64, leadership: Option<u64>) -> Option<u64> {
        // Without a leader, requests time out under any load.
        let had_leader = leadership.is_some() && leadership == self.leadership;
        slide(&mut self.window, if had_leader { count - self.count } else { 0 });
        (self.count, self.leadership) = (count, leadership);
        let overloaded = self.window.iter().filter(|failed| **failed >= OVERLOAD_FAILURES);
        (overloaded.count() >= WINDOW / 2).then(|| self.window.iter().sum())
    }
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
    fn the_thread_that_waits_longest_for_a_cpu_counts() {
        let tasks = tempfile::tempdir().unwrap();
        let (mut waits, mut now) = (CpuWaits::default(), Instant::now());
        let mut totals_ms = [900_000; 2];
        let mut after = |added_ms: [u64; 2], intervals: usize| {
            let interval = |_| {
                for (thread, total) in totals_ms.iter_mut().enumerate() {
                    *total += added_ms[thread];
                    let dir = tasks.path().join(thread.to_string());
                    fs::create_dir_all(&dir).unwrap();
                    fs::write(dir.join("schedstat"), format!("7 {total}000000 3\n")).unwrap();
                }
                now += INTERVAL;
                waits.measure(tasks.path(), now)
            };
            (0..intervals).map(interval).collect::<Vec<_>>().pop()
        };
        assert_eq!(after([0, 0], 2), Some(0), "earlier waits do not count");
        assert_eq!(after([0, 60_000], 1), Some(16), "one stall is one interval");
        assert_eq!(after([1250, 3750], 6), Some(75));
        assert_eq!(after([0, 0], 6), Some(0));
        assert_eq!(waits.measure(&tasks.path().join("missing"), now + INTERVAL), 0);
    }

    #[test]
    fn an_overload_needs_many_failures_for_a_while_under_one_leader() {
        let (mut failures, mut count) = (Failures::default(), 0);
        let mut after = |added: u64, leadership: Option<u64>, intervals: usize| {
            let interval = |_| {
                count += added;
                failures.measure(count, leadership)
            };
            (0..intervals).map(interval).collect::<Vec<_>>().pop().flatten()
        };
        assert_eq!(after(5, Some(2), 9), None);
        assert_eq!(after(1000, None, 9), None);
        assert_eq!(after(1000, Some(3), 3), None, "the first interval had an election");
        assert_eq!(after(10, Some(3), 1), Some(2010));
        assert_eq!(after(0, Some(3), 4), None);
    }
}
