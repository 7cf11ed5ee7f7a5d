//! Counters for the `etcd_network_*` metrics.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

/// The histogram buckets for round-trip times, in seconds.
const ROUND_TRIP: Buckets = Buckets { first: 0.0001, count: 16 };
/// How many round-trip times are kept for each peer. They cover a minute of probes.
const RECENT_ROUND_TRIPS: usize = 15;
/// The histogram buckets for the durations of snapshot transfers, in seconds.
const SNAPSHOT: Buckets = Buckets { first: 0.1, count: 10 };

#[derive(Clone, Copy, Debug)]
struct Buckets {
    /// The upper bound of the first bucket. The bound doubles with each further bucket.
    first: f64,
    count: usize,
}

/// A histogram of durations in seconds.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram {
    /// The upper bound and the count of each bucket. The counts are not cumulative.
    pub buckets: Vec<(f64, u64)>,
    /// The number of observed values, including values above the last bucket.
    pub count: u64,
    /// The sum of all observed values.
    pub sum: f64,
}

impl Histogram {
    fn new(buckets: Buckets) -> Histogram {
        let bounds = std::iter::successors(Some(buckets.first), |bound| Some(bound * 2.0));
        let buckets = bounds.take(buckets.count).map(|bound| (bound, 0)).collect();
        Histogram { buckets, count: 0, sum: 0.0 }
    }

    fn observe(&mut self, time: Duration) {
        let seconds = time.as_secs_f64();
        if let Some((_, count)) = self.buckets.iter_mut().find(|(bound, _)| seconds <= *bound) {
            *count += 1;
        }
        self.count += 1;
        self.sum += seconds;
    }
}

/// Statistics of the snapshots sent to one peer, or received from it.
#[derive(Clone, Debug, PartialEq)]
pub struct Transfers {
    /// Completed transfers.
    pub successes: u64,
    /// Failed transfers.
    pub failures: u64,
    /// Running transfers.
    pub in_flight: u64,
    /// The durations of completed transfers.
    pub seconds: Histogram,
}

impl Transfers {
    fn new() -> Transfers {
        let seconds = Histogram::new(SNAPSHOT);
        Transfers { successes: 0, failures: 0, in_flight: 0, seconds }
    }
}

/// Statistics of the traffic with one peer since the transport started. They are kept after the
/// peer's removal.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerStats {
    /// The peer's member ID.
    pub member: u64,
    /// Whether the peer is a current cluster member, as opposed to a sender that is not
    /// known as a member yet.
    pub is_peer: bool,
    /// Whether the peer is reachable.
    pub active: bool,
    /// How many times the peer became unreachable.
    pub disconnected: u64,
    /// Bytes of messages and snapshots sent to the peer.
    pub sent_bytes: u64,
    /// Messages that were dropped or could not be sent, and streams that were lost.
    pub sent_failures: u64,
    /// Bytes of messages and snapshots received from the peer.
    pub received_bytes: u64,
    /// The number of messages and snapshots from the peer that were refused.
    pub received_failures: u64,
    /// Round-trip times of probes.
    pub round_trips: Histogram,
    /// Round-trip times of the last 15 probes that the peer has answered since it connected, newest first.
    pub recent_round_trips: Vec<Duration>,
    /// Snapshots sent to the peer.
    pub snapshots_sent: Transfers,
    /// Snapshots received from the peer.
    pub snapshots_received: Transfers,
}

/// The transport's statistics.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stats {
    /// All current and former peers, by ID.
    pub peers: Vec<PeerStats>,
}

/// The counters behind [`PeerStats`].
#[derive(Debug)]
pub(crate) struct Counters {
    member: u64,
    pub is_peer: AtomicBool,
    pub active: AtomicBool,
    pub disconnected: AtomicU64,
    pub sent_bytes: AtomicU64,
    pub sent_failures: AtomicU64,
    pub received_bytes: AtomicU64,
    pub received_failures: AtomicU64,
    locked: Mutex<Locked>,
}

/// Rarely updated statistics, behind a lock.
#[derive(Debug)]
struct Locked {
    round_trips: Histogram,
    recent_round_trips: VecDeque<Duration>,
    sent: Transfers,
    received: Transfers,
}

/// Whether a snapshot is sent or received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Out,
    In,
}

impl Counters {
    pub(crate) fn new(member: u64) -> Counters {
        let round_trips = Histogram::new(ROUND_TRIP);
        let locked = Locked {
            round_trips,
            recent_round_trips: VecDeque::new(),
            sent: Transfers::new(),
            received: Transfers::new(),
        };
        Counters {
            member,
            is_peer: AtomicBool::default(),
            active: AtomicBool::default(),
            disconnected: AtomicU64::default(),
            sent_bytes: AtomicU64::default(),
            sent_failures: AtomicU64::default(),
            received_bytes: AtomicU64::default(),
            received_failures: AtomicU64::default(),
            locked: Mutex::new(locked),
        }
    }

    pub(crate) fn observe_round_trip(&self, time: Duration) {
        let mut locked = self.locked.lock();
        locked.round_trips.observe(time);
        locked.recent_round_trips.push_front(time);
        locked.recent_round_trips.truncate(RECENT_ROUND_TRIPS);
    }

    /// The peer may come back as another process, so the recent round trips no longer describe it.
    pub(crate) fn observe_disconnection(&self) {
        self.disconnected.fetch_add(1, Relaxed);
        self.locked.lock().recent_round_trips.clear();
    }

    pub(crate) fn snapshot_begins(&self, direction: Direction) {
        self.locked.lock().transfers(direction).in_flight += 1;
    }

    /// Records the end of a snapshot transfer. `took` is its duration, or `None` if it failed.
    pub(crate) fn snapshot_ends(&self, direction: Direction, took: Option<Duration>) {
        let mut locked = self.locked.lock();
        let transfers = locked.transfers(direction);
        transfers.in_flight -= 1;
        match took {
            None => transfers.failures += 1,
            Some(took) => {
                transfers.successes += 1;
                transfers.seconds.observe(took);
            }
        }
    }

    pub(crate) fn read(&self) -> PeerStats {
        let locked = self.locked.lock();
        PeerStats {
            member: self.member,
            is_peer: self.is_peer.load(Relaxed),
            active: self.active.load(Relaxed),
            disconnected: self.disconnected.load(Relaxed),
            sent_bytes: self.sent_bytes.load(Relaxed),
            sent_failures: self.sent_failures.load(Relaxed),
            received_bytes: self.received_bytes.load(Relaxed),
            received_failures: self.received_failures.load(Relaxed),
            round_trips: locked.round_trips.clone(),
            recent_round_trips: locked.recent_round_trips.clone().into(),
            snapshots_sent: locked.sent.clone(),
            snapshots_received: locked.received.clone(),
        }
    }
}

impl Locked {
    fn transfers(&mut self, direction: Direction) -> &mut Transfers {
        match direction {
            Direction::Out => &mut self.sent,
            Direction::In => &mut self.received,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_in_the_bucket_that_it_fits() {
        let mut histogram = Histogram::new(ROUND_TRIP);
        for micros in [100, 150, 10_000_000] {
            histogram.observe(Duration::from_micros(micros));
        }
        assert_eq!(histogram.buckets.len(), 16);
        assert_eq!((histogram.buckets[0], histogram.buckets[1]), ((0.0001, 1), (0.0002, 1)));
        assert_eq!(histogram.buckets[2..].iter().map(|(_, count)| count).sum::<u64>(), 0);
        assert_eq!(histogram.count, 3);
    }
}
