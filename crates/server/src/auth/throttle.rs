//! A rate limit for failed logins of one user from one address: a few at once, then one a second. It counts
//! by address, so that an attacker elsewhere does not lock the user out. Not here: passwords.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

/// Failures that are allowed in a burst.
const BURST: u64 = 20;
/// The time after which one more failure is allowed.
const REFILL_MS: u64 = 1000;
/// The most pairs of user and address that are tracked. Beyond that, those closest to expiry are evicted.
const MAX_ENTRIES: usize = 10_000;

type Key = (String, Option<IpAddr>);

/// The recent failures.
#[derive(Default)]
pub struct Throttle {
    /// For each user and address, when all its failures will have expired.
    clear_at: Mutex<HashMap<Key, u64>>,
}

impl Throttle {
    /// Whether a login may be tried.
    pub fn allows(&self, user: &str, from: Option<IpAddr>, now_ms: u64) -> bool {
        let table = self.clear_at.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(clear_at) = table.get(&(user.to_owned(), from)) else { return true };
        clear_at.saturating_sub(now_ms) < BURST * REFILL_MS
    }

    /// Records a failed login.
    pub fn failed(&self, user: &str, from: Option<IpAddr>, now_ms: u64) {
        let mut table = self.clear_at.lock().unwrap_or_else(PoisonError::into_inner);
        if table.len() >= MAX_ENTRIES {
            table.retain(|_, clear_at| *clear_at > now_ms);
        }
        if table.len() >= MAX_ENTRIES {
            let oldest =
                table.iter().min_by_key(|(_, clear_at)| **clear_at).map(|(key, _)| key.clone());
            oldest.map(|key| table.remove(&key));
        }
        let clear_at = table.entry((user.to_owned(), from)).or_insert(now_ms);
        *clear_at = (*clear_at).max(now_ms) + REFILL_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_storm_of_failures_is_slowed_and_others_are_not() {
        let throttle = Throttle::default();
        let from = Some(IpAddr::from([127, 0, 0, 1]));
        for _ in 0..BURST {
            assert!(throttle.allows("ann", from, 5));
            throttle.failed("ann", from, 5);
        }
        assert!(!throttle.allows("ann", from, 5));
        assert!(throttle.allows("bob", from, 5));
        assert!(throttle.allows("ann", Some(IpAddr::from([127, 0, 0, 2])), 5));
        assert!(throttle.allows("ann", from, 5 + REFILL_MS));
        throttle.failed("ann", from, 5 + REFILL_MS);
        assert!(!throttle.allows("ann", from, 5 + REFILL_MS));
    }

    #[test]
    fn the_table_is_bounded() {
        let throttle = Throttle::default();
        for i in 0..MAX_ENTRIES + 10 {
            throttle.failed(&i.to_string(), None, i as u64);
        }
        assert!(throttle.clear_at.lock().unwrap().len() <= MAX_ENTRIES);
    }
}
