//! Lets the periodic lease renewals of many clients share messages and confirmations.
//!
//! A renewal that travels alone wakes threads in all members. So, while renewals are frequent, a
//! renewal waits for the end of the current time *slot*. Only the stream of `KeepAlive` in etcd's Go
//! client waits in this way, because that client renews from a timer. On other streams, one thread
//! may renew many leases in turn, and the waits would add up.
//!
//! An application's own streams can have the same headers, and a server cannot see that their
//! connections belong together. So a renewal must also be *punctual*: it must keep the period of its
//! stream. If a wait delays the next renewals of a thread, those renewals are late, and do not wait.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};

use crate::call::{CallInfo, Peer};

/// The length of a slot, and so the longest wait.
const SLOT: Duration = Duration::from_millis(50);
/// How much a punctual renewal may differ from its period. A delay of one slot must exceed this.
const TOLERANCE: Duration = Duration::from_millis(20);
/// The number of punctual renewals that do not wait after the period of their stream has changed.
const PROBATION: u8 = 3;
/// One in this many renewals of a stream never waits. Otherwise a constant wait would become part of
/// the schedule of a thread, whose next renewal would be punctual again and add another wait.
const SKIP_INTERVAL: u8 = 16;

/// The slots of one process.
#[derive(Debug, Default)]
pub struct RenewalSlots {
    /// The number of the last slot in which a periodic renewal has arrived.
    last_used: AtomicU64,
}

impl RenewalSlots {
    /// Waits for the end of the slot if the renewal of `lease` is periodic, and renewals are frequent.
    pub async fn wait(&self, history: &RenewalHistory, lease: i64) {
        // The wall clock only makes the slots of all members end together. A wrong clock costs
        // additional confirmations, and does not lengthen the wait.
        if history.arrive(lease)
            && let Some(rest) = self.enter(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
        {
            sleep(rest).await;
        }
    }

    /// Returns the rest of the slot at `time`, if that slot or the slot before has another renewal.
    fn enter(&self, time: Duration) -> Option<Duration> {
        let slot = (time.as_micros() / SLOT.as_micros()) as u64;
        let used = Duration::from_micros((time.as_micros() % SLOT.as_micros()) as u64);
        (self.last_used.swap(slot, Ordering::Relaxed).abs_diff(slot) <= 1).then(|| SLOT - used)
    }
}

/// The timing of the renewals of one keep-alive stream.
pub struct RenewalHistory {
    peer: Rc<Peer>,
    has_go_headers: bool,
    /// The TTL in the response to the last request.
    ttl: Cell<Option<Duration>>,
    last_arrival: Cell<Option<Instant>>,
    period: Cell<Option<Duration>>,
    probation_left: Cell<u8>,
    arrivals: Cell<u8>,
}

impl RenewalHistory {
    /// Returns the state of a new stream.
    pub fn new(call: &CallInfo) -> RenewalHistory {
        RenewalHistory {
            peer: Rc::clone(&call.peer),
            // The stream of `KeepAlive` always requires a leader.
            has_go_headers: call.metadata("hasleader").is_some()
                && call.metadata_str("user-agent").is_some_and(|agent| agent.contains("grpc-go/")),
            ttl: Cell::default(),
            last_arrival: Cell::default(),
            period: Cell::default(),
            probation_left: Cell::default(),
            arrivals: Cell::default(),
        }
    }

    /// Records a response. `ttl` is in seconds.
    pub fn answer(&self, lease: i64, ttl: i64) {
        self.peer.last_renewed_lease.set(lease);
        self.ttl.set(ttl.try_into().ok().map(Duration::from_secs));
    }

    /// Records a request, and returns whether the request may wait. The lease must be the last one
    /// that its connection has renewed, and must have between 40 % and two thirds of its TTL left.
    fn arrive(&self, lease: i64) -> bool {
        if !self.has_go_headers {
            return false;
        }
        let (now, ttl) = (Instant::now(), self.ttl.take());
        let Some(before) = self.last_arrival.replace(Some(now)) else { return false };
        let interval = now - before;
        // The lease ID spreads the skips of streams that began together.
        let turn = self.arrivals.replace(self.arrivals.get().wrapping_add(1)) ^ lease as u8;
        self.keeps_period(interval)
            && !turn.is_multiple_of(SKIP_INTERVAL)
            && self.peer.last_renewed_lease.get() == lease
            && ttl.is_some_and(|ttl| (ttl / 3..ttl / 5 * 3).contains(&interval))
    }

    /// Records an interval between two requests. Returns whether the second request is punctual, and
    /// the stream is not on probation.
    fn keeps_period(&self, interval: Duration) -> bool {
        match self.period.get() {
            Some(period) if period.abs_diff(interval) <= TOLERANCE => {
                let left = self.probation_left.get();
                self.probation_left.set(left.saturating_sub(1));
                return left == 0;
            }
            Some(_) => self.probation_left.set(PROBATION),
            None => {}
        }
        self.period.set(Some(interval));
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: (&str, &str) = ("hasleader", "true");
    const GRPC_GO: (&str, &str) = ("user-agent", "application/1 grpc-go/1.76.0");
    const GO_CLIENT: &[(&str, &str)] = &[LEADER, GRPC_GO];

    fn stream(headers: &[(&str, &str)]) -> RenewalHistory {
        let headers = headers.iter().map(|(k, v)| (k.parse().unwrap(), v.parse().unwrap()));
        RenewalHistory::new(&CallInfo::new(headers.collect(), Rc::default(), None))
    }

    /// Renews one lease after each pause, and returns which renewals may wait.
    async fn renew(history: &RenewalHistory, ttl: i64, pauses_ms: &[u64]) -> Vec<usize> {
        let mut waiting = Vec::new();
        for (i, &pause_ms) in pauses_ms.iter().enumerate() {
            sleep(Duration::from_millis(pause_ms)).await;
            waiting.extend(history.arrive(15).then_some(i));
            history.answer(15, ttl);
        }
        waiting
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_renewals_of_the_go_client_may_wait() {
        assert_eq!(renew(&stream(GO_CLIENT), 10, &[3500; 4]).await, [2, 3]);
        let rust_client = [LEADER, ("user-agent", "etch-client/0.3.0")];
        for headers in [&rust_client[..], &[GRPC_GO], &[]] {
            assert!(renew(&stream(headers), 10, &[3500; 4]).await.is_empty(), "{headers:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn early_and_urgent_renewals_do_not_wait() {
        for ttl in [60, 5, 0, -1] {
            assert!(renew(&stream(GO_CLIENT), ttl, &[3500; 4]).await.is_empty(), "{ttl}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_stream_waits_again_after_its_probation() {
        let pauses_ms = [0, 3500, 3510, 3550, 3500, 3500, 3500, 3500, 3500];
        assert_eq!(renew(&stream(GO_CLIENT), 10, &pauses_ms).await, [2, 8]);
    }

    /// Lets one thread renew a lease on each stream in turn, from a ticker. Returns the longest sum
    /// of the waits of one round.
    async fn renew_in_turn(streams: &[RenewalHistory], round_trip_ms: u64) -> Duration {
        let (slots, start) = (RenewalSlots::default(), Instant::now());
        let mut ticker = tokio::time::interval(Duration::from_millis(10_500));
        let mut longest = Duration::ZERO;
        for _ in 0..100 {
            ticker.tick().await;
            let mut sum = Duration::ZERO;
            for (history, lease) in streams.iter().zip(1..) {
                // Other clients keep the slots in use.
                slots.enter(start.elapsed());
                let wait = history.arrive(lease).then(|| slots.enter(start.elapsed()).unwrap());
                sum += wait.unwrap_or_default();
                sleep(wait.unwrap_or_default() + Duration::from_millis(round_trip_ms)).await;
                history.answer(lease, 30);
            }
            longest = longest.max(sum);
        }
        longest
    }

    #[tokio::test(start_paused = true)]
    async fn the_streams_of_one_connection_renew_in_turn_without_waiting() {
        let first = stream(GO_CLIENT);
        let second = RenewalHistory { peer: Rc::clone(&first.peer), ..stream(GO_CLIENT) };
        assert_eq!(renew_in_turn(&[first, second], 1).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn the_waits_of_a_thread_with_many_connections_do_not_add_up() {
        for round_trip_ms in [1, 10, 35] {
            let streams: Vec<_> = (0..100).map(|_| stream(GO_CLIENT)).collect();
            let sum = renew_in_turn(&streams, round_trip_ms).await;
            assert!(!sum.is_zero() && sum <= 5 * SLOT, "{sum:?} at {round_trip_ms} ms");
        }
    }

    #[test]
    fn frequent_renewals_leave_together_and_rare_renewals_at_once() {
        let slots = RenewalSlots::default();
        let departure = |ms| {
            let time = Duration::from_millis(ms);
            (time + slots.enter(time).unwrap_or_default()).as_millis()
        };
        let departures = [1000, 1010, 1049, 1070, 1300, 500].map(departure);
        assert_eq!(departures, [1000, 1050, 1050, 1100, 1300, 500]);
    }
}
