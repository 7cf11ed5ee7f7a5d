//! Slows down password guessing: a user may fail 20 logins from one address at once, and then one a
//! second. Further logins wait in the order of their arrival. Each address has its own limit, so that
//! an attacker elsewhere does not lock the user out. A login that ends without a verdict counts as a
//! guess too, because the missing quick response says something about its password.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The number of failed logins that one user at one address may have in a burst. A login counts as failed while its
/// password is being checked.
const BURST: u32 = 20;
/// The most logins in one queue, so that one user and address cannot crowd out the other logins.
const WAITING_MAX: usize = 4096;
/// The time after which one more failure is allowed.
const REFILL: Duration = Duration::from_secs(1);
/// The time after which one more repeated wrong password is checked. This only limits the CPU time.
const REPEAT_REFILL: Duration = Duration::from_millis(250);
/// The most pairs of user and address that are tracked. Beyond that, the idle pair closest to expiry is evicted.
const MAX_ENTRIES: usize = 20_000;
/// The number of wrong passwords that are recognized when a client repeats them.
const REMEMBERED_FAILURES: usize = 4;

/// The rate limits of all users and addresses.
#[derive(Default)]
pub struct Throttle {
    /// The rate limit of each pair of user and address. The key is a hash of the pair, since a client can send a very
    /// long name.
    limits: Mutex<HashMap<u64, Arc<Limit>>>,
    hasher: RandomState,
}

/// The rate limit of one user at one address.
struct Limit {
    /// The first waiting login holds this lock, and the other logins queue for it.
    queue: tokio::sync::Mutex<()>,
    attempt_ended: Notify,
    failures: Mutex<Failures>,
}

struct Failures {
    /// When all failures will have expired.
    clear_at: Instant,
    /// The number of passwords that are being checked.
    attempts: u32,
    /// Fingerprints of the last guesses, each with whether it is known to be wrong. They are too short to reveal a
    /// password.
    recent: VecDeque<(u16, bool)>,
}

/// The permission to check one password.
pub struct Attempt {
    limit: Arc<Limit>,
    fingerprint: u16,
    /// Whether the password had already failed when the login arrived.
    is_repeated: bool,
    is_settled: bool,
}

impl Throttle {
    /// Waits until the password may be checked. Returns `None` if too many logins wait already.
    pub async fn begin(
        &self,
        user: &str,
        from: Option<IpAddr>,
        password: impl Hash,
    ) -> Option<Attempt> {
        let fingerprint = self.hasher.hash_one((user, from, password)) as u16;
        let mut limit = self.limit(self.hasher.hash_one((user, from)));
        // Clients with an outdated password have their own queue, so they delay no other client.
        let is_repeated = limit.failures.lock().recent.contains(&(fingerprint, true));
        if is_repeated {
            limit = self.limit(self.hasher.hash_one((user, from, "repeated")));
        }
        if Arc::strong_count(&limit) > WAITING_MAX {
            return None;
        }
        limit.begin().await;
        Some(Attempt { limit, fingerprint, is_repeated, is_settled: false })
    }

    fn limit(&self, key: u64) -> Arc<Limit> {
        let now = Instant::now();
        let mut limits = self.limits.lock();
        let is_idle = |limit: &Arc<Limit>| Arc::strong_count(limit) == 1;
        // Before the table grows, forget the clients that have no failure to remember.
        if limits.len() == limits.capacity() {
            limits.retain(|_, limit| {
                let failures = limit.failures.lock();
                !is_idle(limit) || failures.clear_at > now || !failures.recent.is_empty()
            });
            // Leave room, so that a nearly full table is not searched at every login.
            let kept = limits.len();
            limits.reserve(kept);
        }
        if limits.len() >= MAX_ENTRIES && !limits.contains_key(&key) {
            limits.retain(|_, limit| !is_idle(limit) || limit.failures.lock().clear_at > now);
            let idle = limits.iter().filter(|(_, limit)| is_idle(limit));
            if limits.len() >= MAX_ENTRIES
                && let Some((&oldest, _)) =
                    idle.min_by_key(|(_, limit)| limit.failures.lock().clear_at)
            {
                limits.remove(&oldest);
            }
        }
        let new = || {
            let failures =
                Mutex::new(Failures { clear_at: now, attempts: 0, recent: VecDeque::new() });
            Arc::new(Limit { queue: Default::default(), attempt_ended: Notify::new(), failures })
        };
        Arc::clone(limits.entry(key).or_insert_with(new))
    }
}

impl Limit {
    /// Waits until a new attempt is allowed, and counts the attempt.
    async fn begin(&self) {
        let mut turn = None;
        loop {
            // Logins skip the queue while no failure counts. The queue passes only one login in each
            // round of a busy network thread.
            if turn.is_none() && self.failures.lock().clear_at > Instant::now() {
                turn = Some(self.queue.lock().await);
            }
            let attempt_ended = self.attempt_ended.notified();
            let Err(delay) = self.try_begin() else { return };
            let _ = tokio::time::timeout(delay, attempt_ended).await;
        }
    }

    /// Counts a new attempt, or returns how long to wait before the next call.
    fn try_begin(&self) -> Result<(), Duration> {
        let mut failures = self.failures.lock();
        let unexpired = failures.clear_at.saturating_duration_since(Instant::now());
        let delay = (unexpired + REFILL * (failures.attempts + 1)).saturating_sub(REFILL * BURST);
        if !delay.is_zero() {
            return Err(delay);
        }
        failures.attempts += 1;
        Ok(())
    }
}

impl Attempt {
    /// Records whether the password is right. Only the first verdict counts, and returns true.
    pub fn settle(&mut self, is_right: bool) -> bool {
        let is_first = !std::mem::replace(&mut self.is_settled, true);
        if is_first && !is_right {
            self.count(true);
        }
        is_first
    }

    /// Counts a guess. A password counts only once, so a client's retries in an overload do not lock it out.
    fn count(&self, is_wrong: bool) {
        let Failures { clear_at, recent, .. } = &mut *self.limit.failures.lock();
        if self.is_repeated {
            *clear_at = Instant::now().max(*clear_at) + REPEAT_REFILL;
        } else if let Some(guess) = recent.iter_mut().find(|guess| guess.0 == self.fingerprint) {
            guess.1 |= is_wrong;
        } else {
            recent.truncate(REMEMBERED_FAILURES - 1);
            recent.push_front((self.fingerprint, is_wrong));
            *clear_at = Instant::now().max(*clear_at) + REFILL;
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if !self.is_settled {
            self.count(false);
        }
        self.limit.failures.lock().attempts -= 1;
        self.limit.attempt_ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;

    /// Makes 100 concurrent logins whose checks take 10 ms, and returns their duration in whole seconds.
    async fn log_in(throttle: &Throttle, password: fn(u32) -> String) -> u64 {
        let began = Instant::now();
        let login = async |password: String| {
            let mut attempt = throttle.begin("ann", None, &password).await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
            attempt.settle(password == "right");
        };
        join_all((0..100).map(password).map(&login)).await;
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_guesses_are_slowed_but_other_users_and_addresses_are_not() {
        let throttle = Throttle::default();
        // Allow a range, because a few of the 16-bit password fingerprints may collide.
        assert!((75..=80).contains(&log_in(&throttle, |n| n.to_string()).await));
        assert!(throttle.begin("bob", None, "").now_or_never().is_some());
        assert!(throttle.begin("ann", Some([127, 0, 0, 2].into()), "").now_or_never().is_some());
        assert!(log_in(&throttle, |_| "right".into()).await <= 2);
    }

    #[tokio::test(start_paused = true)]
    async fn an_outdated_password_delays_only_its_own_clients() {
        let password = |n| if n % 10 == 9 { "right".into() } else { "old".into() };
        let throttle = Throttle::default();
        assert_eq!(log_in(&throttle, password).await, 0);
        let (outdated, right) = tokio::join!(
            log_in(&throttle, |_| "old".into()),
            log_in(&throttle, |_| "right".into())
        );
        assert!(outdated >= 5 && right == 0, "{outdated} s and {right} s");
    }

    #[tokio::test(start_paused = true)]
    async fn a_canceled_guess_counts_once() {
        let throttle = Throttle::default();
        let began = Instant::now();
        for _ in 0..100 {
            assert!(!throttle.begin("ann", None, "right").await.unwrap().is_repeated);
        }
        assert_eq!(began.elapsed(), Duration::ZERO);
        for guess in 0..100 {
            throttle.begin("ann", None, guess).await.unwrap();
        }
        assert!(began.elapsed() >= 75 * REFILL);
    }

    #[tokio::test(start_paused = true)]
    async fn only_clients_with_failures_stay_in_the_table() {
        let throttle = Throttle::default();
        throttle.begin("ann", None, "old").await.unwrap().settle(false);
        let mut running = throttle.begin("bob", None, "old").await.unwrap();
        tokio::time::sleep(2 * REFILL).await;
        for user in 0..1000 {
            throttle.begin(&user.to_string(), None, "right").await.unwrap().settle(true);
        }
        assert!(throttle.limits.lock().len() < 20);
        running.settle(false);
        for user in ["ann", "bob"] {
            assert!(throttle.begin(user, None, "old").await.unwrap().is_repeated);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_table_is_bounded() {
        let throttle = Throttle::default();
        for user in 0..MAX_ENTRIES + 10 {
            throttle.begin(&user.to_string(), None, "").await.unwrap().settle(false);
        }
        assert_eq!(throttle.limits.lock().len(), MAX_ENTRIES);
    }
}
