//! Lets the periodic lease renewals of many clients share messages and confirmations.
//!
//! A renewal that travels alone wakes threads in all members. So, while renewals are frequent, a
//! renewal waits for the end of the current time *slot*. Only the stream of `KeepAlive` in etcd's Go
//! client waits in this way, because that client renews from a timer. On other streams, one thread
//! may renew many leases in turn, and the waits would add up.
//!
//! An application's own stream can have the same headers. So a renewal must also arrive when that
//! timer is due, and its connection must have renewed no other lease in the meantime.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};

use crate::call::{CallInfo, Peer};

/// The length of a slot, and so the longest wait.
const SLOT: Duration = Duration::from_millis(50);
/// Go's timer is due after a third of the TTL, and is polled every 500 ms. The rest is for the network.
const TIMER_SPREAD: Duration = Duration::from_millis(600);

/// The slots of one process.
#[derive(Debug, Default)]
pub struct RenewalSlots {
    /// The number of the last slot in which a periodic renewal has arrived.
    last_used: AtomicU64,
}

impl RenewalSlots {
    /// Waits for the end of the slot if the renewal of `lease` is periodic, and renewals are frequent.
    pub async fn wait(&self, previous: &PreviousRenewal, lease: i64) {
        // The wall clock only makes the slots of all members end together. A wrong clock costs
        // additional confirmations, and does not lengthen the wait.
        if previous.is_due(lease)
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

/// The last response of one keep-alive stream.
pub struct PreviousRenewal {
    peer: Rc<Peer>,
    has_go_headers: bool,
    /// The TTL and the time of the response.
    response: Cell<Option<(Duration, Instant)>>,
}

impl PreviousRenewal {
    /// Returns the state of a new stream.
    pub fn new(call: &CallInfo) -> PreviousRenewal {
        // The stream of `KeepAlive` always requires a leader.
        let has_go_headers = call.metadata("hasleader").is_some()
            && call.metadata_str("user-agent").is_some_and(|agent| agent.contains("grpc-go/"));
        PreviousRenewal { peer: Rc::clone(&call.peer), has_go_headers, response: Cell::default() }
    }

    /// Records a response. `ttl` is in seconds.
    pub fn set(&self, lease: i64, ttl: i64) {
        let ttl = Duration::from_secs(ttl.try_into().unwrap_or(0));
        self.peer.last_renewed_lease.set(lease);
        self.response.set(self.has_go_headers.then(|| (ttl, Instant::now())));
    }

    /// Returns whether `lease` is the connection's last lease, is due by Go's timer, and has at
    /// least 40 % of its TTL left. Forgets the previous response, so that further requests of a burst
    /// do not wait.
    fn is_due(&self, lease: i64) -> bool {
        self.response.take().is_some_and(|(ttl, at)| {
            let due = ttl / 3..(ttl / 3 + TIMER_SPREAD).min(ttl / 5 * 3);
            self.peer.last_renewed_lease.get() == lease && due.contains(&at.elapsed())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: (&str, &str) = ("hasleader", "true");
    const GRPC_GO: (&str, &str) = ("user-agent", "application/1 grpc-go/1.76.0");
    const GO_CLIENT: &[(&str, &str)] = &[LEADER, GRPC_GO];

    fn stream(headers: &[(&str, &str)]) -> PreviousRenewal {
        let headers = headers.iter().map(|(k, v)| (k.parse().unwrap(), v.parse().unwrap()));
        PreviousRenewal::new(&CallInfo::new(headers.collect(), Rc::default(), None))
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_renewals_of_the_go_client_may_wait() {
        let rust_client = &[LEADER, ("user-agent", "etch-client/0.3.0")];
        for headers in [GO_CLIENT, rust_client, &[GRPC_GO], &[]] {
            let previous = stream(headers);
            previous.set(7, 10);
            sleep(Duration::from_millis(3500)).await;
            assert_eq!(previous.is_due(7), headers == GO_CLIENT, "{headers:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_streams_of_one_connection_renew_in_turn_without_waiting() {
        let first = stream(GO_CLIENT);
        let second = PreviousRenewal { peer: Rc::clone(&first.peer), ..stream(GO_CLIENT) };
        for _ in 0..2 {
            for (previous, lease) in [(&first, 7), (&second, 8)] {
                assert!(!previous.is_due(lease));
                previous.set(lease, 10);
            }
            sleep(Duration::from_millis(3500)).await;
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

    #[tokio::test(start_paused = true)]
    async fn only_the_timely_repetition_of_one_lease_may_wait() {
        let previous = stream(GO_CLIENT);
        for (ttl, pause_ms, lease, may_wait) in [
            (10, 3500, 7, true),
            (10, 3500, 8, false),
            (60, 3500, 7, false),
            (10, 4000, 7, false),
            (1, 800, 7, false),
            (0, 3500, 7, false),
        ] {
            assert!(!previous.is_due(7), "the last request has no response");
            previous.set(7, ttl);
            sleep(Duration::from_millis(pause_ms)).await;
            assert_eq!(previous.is_due(lease), may_wait, "{lease} after {pause_ms} ms");
        }
    }
}
