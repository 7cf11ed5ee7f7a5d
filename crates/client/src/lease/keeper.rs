//! The schedule of lease renewals, without I/O or a clock.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use etch_api::pb::etcdserverpb as pb;
use tokio::time::Instant;

use super::handle::{Holder, LeaseStatus};
use crate::error::Error;

/// The shortest timeout of a repeated renewal, unless the first timeout was shorter.
const REPEAT_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The state of one lease.
struct LeaseState {
    /// The time of the next renewal or timeout.
    due: Instant,
    /// The earliest time at which the lease can expire. Until the first response arrives, this is
    /// the deadline for that response.
    deadline: Instant,
    /// When the pending renewal was sent.
    sent: Option<Instant>,
    /// Whether the server has confirmed at least one renewal of this lease.
    answered: bool,
    /// How long to wait for a response before trying another endpoint.
    response_timeout: Duration,
    holders: Vec<Holder>,
}

/// The renewal schedule of all leases that share one keep-alive stream.
#[derive(Default)]
pub(super) struct Keeper {
    kept: HashMap<i64, LeaseState>,
    due: BTreeSet<(Instant, i64)>,
}

/// The actions that the renewal task must take now.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DueActions {
    /// The leases to renew.
    pub ask: Vec<i64>,
    /// The earliest timeout of the renewals in `ask`.
    pub first_timeout: Option<Instant>,
    /// Whether a renewal has timed out, so that the stream should be reopened on another endpoint.
    pub must_reopen: bool,
}

impl Keeper {
    pub fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// Returns whether the lease is still being kept alive.
    pub fn keeps(&self, id: i64) -> bool {
        self.kept.contains_key(&id)
    }

    /// Returns the time of the next renewal or timeout of any lease.
    pub fn next(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Registers a handle for a lease, and schedules an immediate renewal unless one is pending.
    /// `first` is the timeout for the first response for a new lease.
    pub fn add(&mut self, id: i64, holder: Holder, now: Instant, first: Duration) {
        if let Some(kept) = self.kept.get_mut(&id) {
            kept.holders.push(holder);
            if kept.sent.is_none() {
                self.set_due(id, now);
            }
            return;
        }
        let kept = LeaseState {
            due: now,
            deadline: now + first,
            sent: None,
            answered: false,
            response_timeout: first / 3,
            holders: vec![holder],
        };
        self.kept.insert(id, kept);
        self.due.insert((now, id));
    }

    /// Removes a lease's dropped handles, and stops renewing the lease if no handle is left.
    pub fn release(&mut self, id: i64) {
        let Some(kept) = self.kept.get_mut(&id) else { return };
        kept.holders.retain(|holder| !holder.is_closed());
        if kept.holders.is_empty() {
            self.due.remove(&(kept.due, id));
            self.kept.remove(&id);
        }
    }

    /// Returns the renewals that are due, and reports leases past their deadline as lost.
    ///
    /// Renewals that are almost due are included, since a batch costs about as much as a single
    /// renewal. A client that `has_one_endpoint` cannot choose the member for a repeated renewal.
    pub fn due(&mut self, now: Instant, has_one_endpoint: bool) -> DueActions {
        let mut out = DueActions::default();
        if self.next().is_none_or(|at| at > now) {
            return out;
        }
        let soon: Vec<_> = self.due.range(..=(now + BATCH_WINDOW, i64::MAX)).copied().collect();
        for (at, id) in soon {
            let Some(kept) = self.kept.get_mut(&id) else { continue };
            let may_renew_early = kept.sent.is_none() && at < kept.deadline;
            if at > now && !may_renew_early {
                continue;
            }
            if kept.deadline <= now {
                let sent = kept.sent.is_some();
                let unknown = Error::Deadline { sent };
                let error = if kept.answered { Error::LeaseLost(id) } else { unknown };
                self.lose(id, &error);
                continue;
            }
            if kept.sent.is_some_and(|sent| now >= sent + kept.response_timeout) {
                out.must_reopen = true;
                // A load balancer can send the next renewal to the failed member too. Half of the
                // remaining time is therefore kept for further attempts.
                if kept.answered && has_one_endpoint {
                    let timeout = kept.response_timeout;
                    kept.response_timeout = (timeout / 2).max(timeout.min(REPEAT_TIMEOUT_MIN));
                }
            } else if kept.sent.is_none() {
                kept.sent = Some(now);
                out.ask.push(id);
                let timeout = now + kept.response_timeout;
                out.first_timeout = Some(out.first_timeout.map_or(timeout, |at| at.min(timeout)));
            }
            let timeout = now + kept.response_timeout;
            self.set_due(id, timeout);
        }
        out
    }

    /// Handles a broken stream: schedules all unanswered renewals to be sent again at `now`.
    pub fn on_broken(&mut self, now: Instant) {
        let unanswered: Vec<i64> =
            self.kept.iter_mut().filter_map(|(id, kept)| kept.sent.take().map(|_| *id)).collect();
        for id in unanswered {
            self.set_due(id, now);
        }
    }

    /// Schedules the next renewal or timeout of a lease, no later than the lease's deadline. After a
    /// delayed response or a pause of the process, that deadline may be near or already past.
    fn set_due(&mut self, id: i64, at: Instant) {
        let Some(kept) = self.kept.get_mut(&id) else { return };
        self.due.remove(&(kept.due, id));
        kept.due = at.min(kept.deadline);
        self.due.insert((kept.due, id));
    }

    /// Handles a renewal that the server has refused. After an auth token error, the retry is
    /// delayed so that other leases are renewed first. After any other error, the lease is reported
    /// as lost.
    pub fn refused(&mut self, id: i64, error: &Error, now: Instant) {
        if !error.wants_token() {
            return self.lose(id, error);
        }
        if let Some(response_timeout) = self.kept.get(&id).map(|kept| kept.response_timeout) {
            self.set_due(id, now + response_timeout);
        }
    }

    /// Handles a keep-alive response: schedules the next renewal and notifies the lease's handles.
    pub fn answer(&mut self, response: pb::LeaseKeepAliveResponse, now: Instant, jitter: f64) {
        let id = response.id;
        if response.ttl <= 0 {
            return self.lose(id, &Error::LeaseLost(id));
        }
        let Some(kept) = self.kept.get_mut(&id) else { return };
        // Count the TTL from when the renewal was sent. The server renewed the lease at some later
        // time, so the lease cannot expire before this deadline.
        let asked = kept.sent.take().unwrap_or(now);
        let ttl = Duration::from_secs(response.ttl.unsigned_abs().min(MAX_TTL));
        kept.deadline = asked + ttl;
        kept.answered = true;
        kept.response_timeout = (ttl / 3).max(Duration::from_millis(100));
        for holder in &kept.holders {
            holder.send_replace(LeaseStatus::Alive { response, deadline: kept.deadline });
        }
        // Jitter spreads the renewals of leases that were granted together.
        self.set_due(id, now + (ttl / 3).mul_f64(1.0 - 0.1 * jitter));
    }

    fn lose(&mut self, id: i64, error: &Error) {
        let Some(kept) = self.kept.remove(&id) else { return };
        self.due.remove(&(kept.due, id));
        for holder in &kept.holders {
            holder.send_replace(LeaseStatus::Lost(error.clone()));
        }
    }

    /// Reports all leases as lost, with this error.
    pub fn lose_all(&mut self, error: &Error) {
        for id in self.kept.keys().copied().collect::<Vec<_>>() {
            self.lose(id, error);
        }
    }
}

/// A lease is renewed up to this much before it is due, so that its renewal is sent together with
/// others.
const BATCH_WINDOW: Duration = Duration::from_millis(100);

/// etcd's largest lease TTL, in seconds. TTLs in responses are capped at this value, so that adding
/// one to an `Instant` cannot overflow.
const MAX_TTL: u64 = 9_000_000_000;

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn alive(id: i64, ttl: i64) -> pb::LeaseKeepAliveResponse {
        pb::LeaseKeepAliveResponse { header: None, id, ttl }
    }

    /// Returns the renewals that are due at `now`. No renewal may have timed out.
    fn asked(keeper: &mut Keeper, now: Instant) -> Vec<i64> {
        let due = keeper.due(now, false);
        assert!(!due.must_reopen);
        due.ask
    }

    /// Adds a lease whose first response is due in 6 s.
    fn hold(keeper: &mut Keeper, id: i64, now: Instant) -> watch::Receiver<LeaseStatus> {
        let (holder, status) = watch::channel(LeaseStatus::Unconfirmed);
        keeper.add(id, holder, now, 6 * S);
        status
    }

    /// Returns a keeper that has sent the first renewal of lease 7, the time of that request, and the lease's holder.
    fn with_first_request() -> (Keeper, Instant, watch::Receiver<LeaseStatus>) {
        let mut keeper = Keeper::default();
        let t = Instant::now();
        let status = hold(&mut keeper, 7, t);
        keeper.due(t, false);
        (keeper, t, status)
    }

    #[test]
    fn the_pace_is_a_third_of_the_ttl_and_requests_do_not_pile_up() {
        let mut keeper = Keeper::default();
        let t = Instant::now();
        hold(&mut keeper, 7, t);
        assert_eq!(asked(&mut keeper, t), [7]);
        assert_eq!(asked(&mut keeper, t + S), [0; 0]);
        keeper.answer(alive(7, 30), t + S, 0.0);
        assert_eq!(keeper.next(), Some(t + 11 * S));
        assert_eq!(asked(&mut keeper, t + 10 * S), [0; 0]);
        assert_eq!(asked(&mut keeper, t + 11 * S), [7]);
        assert_eq!(asked(&mut keeper, t + 12 * S), [0; 0]);
    }

    #[test]
    fn who_comes_later_is_answered_as_soon() {
        let mut keeper = Keeper::default();
        let t = Instant::now();
        hold(&mut keeper, 7, t);
        assert_eq!(asked(&mut keeper, t), [7]);
        hold(&mut keeper, 7, t);
        assert_eq!(asked(&mut keeper, t), [0; 0], "it is asked for already");
        keeper.answer(alive(7, 60), t, 0.0);
        hold(&mut keeper, 7, t + S);
        assert_eq!(asked(&mut keeper, t + S), [7]);
    }

    #[test]
    fn leases_that_are_due_soon_are_asked_for_together() {
        let mut keeper = Keeper::default();
        let t = Instant::now();
        let _statuses = [7, 8, 9].map(|id| hold(&mut keeper, id, t));
        assert_eq!(asked(&mut keeper, t), [7, 8, 9]);
        keeper.answer(alive(7, 30), t, 0.0);
        keeper.answer(alive(8, 30), t + BATCH_WINDOW, 0.0);
        keeper.answer(alive(9, 30), t + 2 * BATCH_WINDOW, 0.0);
        // No lease is due, so none is renewed early.
        assert_eq!(asked(&mut keeper, t + 10 * S - BATCH_WINDOW / 2), [0; 0]);
        assert_eq!(asked(&mut keeper, t + 10 * S), [7, 8]);
        assert_eq!(keeper.next(), Some(t + 10 * S + 2 * BATCH_WINDOW));
        // A pending renewal does not time out early.
        keeper.answer(alive(9, 30), t + 10 * S - BATCH_WINDOW, 0.0);
        keeper.answer(alive(7, 30), t + 10 * S + BATCH_WINDOW / 2, 0.0);
        assert_eq!(asked(&mut keeper, t + 20 * S - BATCH_WINDOW), [9]);
    }

    #[test]
    fn silence_is_noticed_and_the_deadline_counts_from_when_we_asked() {
        let (mut keeper, t, status) = with_first_request();
        keeper.answer(alive(7, 9), t + 2 * S, 0.0);
        assert_eq!(asked(&mut keeper, t + 5 * S), [7]);
        assert!(keeper.due(t + 8 * S, false).must_reopen);
        keeper.on_broken(t + 8 * S);
        assert_eq!(asked(&mut keeper, t + 8 * S), [7]);
        // The TTL of 9 s counts from the request at `t`, not from its response at `t` + 2 s.
        keeper.due(t + 9 * S, false);
        assert!(keeper.is_empty());
        assert_eq!(*status.borrow(), LeaseStatus::Lost(Error::LeaseLost(7)));
    }

    #[test]
    fn a_repetition_on_another_endpoint_may_take_the_remaining_time() {
        let (mut keeper, t, _status) = with_first_request();
        keeper.answer(alive(7, 12), t, 0.0);
        assert_eq!(asked(&mut keeper, t + 4 * S), [7]);
        assert!(keeper.due(t + 8 * S, false).must_reopen);
        keeper.on_broken(t + 8 * S);
        assert_eq!(asked(&mut keeper, t + 8 * S), [7]);
        assert_eq!(keeper.next(), Some(t + 12 * S));
    }

    #[test]
    fn a_stuck_renewal_is_repeated_three_times_on_the_only_endpoint() {
        let (mut keeper, t, _status) = with_first_request();
        keeper.answer(alive(7, 12), t, 0.0);
        assert_eq!(asked(&mut keeper, t + 4 * S), [7]);
        for seconds in [8, 10, 11] {
            let now = t + seconds * S;
            assert_eq!(keeper.next(), Some(now));
            assert!(keeper.due(now, true).must_reopen);
            keeper.on_broken(now);
            assert_eq!(asked(&mut keeper, now), [7]);
        }
    }

    #[test]
    fn a_batch_names_the_timeout_of_its_shortest_lease() {
        let (mut keeper, t, _status) = with_first_request();
        keeper.add(8, Holder::new(LeaseStatus::Unconfirmed), t, 3 * S);
        keeper.on_broken(t);
        let due = keeper.due(t, false);
        assert_eq!((due.ask, due.first_timeout), (vec![7, 8], Some(t + S)));
    }

    #[test]
    fn a_clock_that_jumps_loses_what_is_over_and_keeps_the_rest() {
        let mut keeper = Keeper::default();
        let t = Instant::now();
        let short = hold(&mut keeper, 7, t);
        let long = hold(&mut keeper, 8, t);
        keeper.due(t, false);
        keeper.answer(alive(7, 9), t, 0.0);
        keeper.answer(alive(8, 90), t, 0.0);
        // After the process pauses for a minute, lease 7 has expired and the renewal of lease 8 is
        // overdue.
        assert_eq!(asked(&mut keeper, t + 60 * S), [8]);
        assert_eq!(*short.borrow(), LeaseStatus::Lost(Error::LeaseLost(7)));
        // The process pauses again before it reads the response, so the new TTL has already
        // elapsed.
        keeper.answer(alive(8, 90), t + 160 * S, 0.0);
        assert_eq!(asked(&mut keeper, t + 160 * S), [0; 0]);
        assert_eq!(*long.borrow(), LeaseStatus::Lost(Error::LeaseLost(8)));
        assert!(keeper.is_empty() && keeper.next().is_none());
    }

    #[test]
    fn a_lease_that_the_server_does_not_know_is_lost() {
        let (mut keeper, t, status) = with_first_request();
        keeper.answer(alive(7, 0), t, 0.0);
        assert!(keeper.is_empty() && keeper.next().is_none());
        assert_eq!(*status.borrow(), LeaseStatus::Lost(Error::LeaseLost(7)));
    }

    #[test]
    fn the_last_holder_takes_the_lease_along() {
        let mut keeper = Keeper::default();
        let t = Instant::now();
        let one = hold(&mut keeper, 7, t);
        let two = hold(&mut keeper, 7, t);
        drop(one);
        keeper.release(7);
        assert!(!keeper.is_empty());
        drop(two);
        keeper.release(7);
        assert!(keeper.is_empty() && keeper.next().is_none());
    }
}
