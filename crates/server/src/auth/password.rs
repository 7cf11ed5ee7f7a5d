//! Password hashes (bcrypt). They are slow on purpose and run on a background pool, so that many
//! logins delay each other but not the store.

use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bcrypt::{HashParts, Version};
use etch_member::background::BackgroundPool;
use etch_member::thread_group::ThreadGroup;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::known::KnownPasswords;
use super::throttle::Throttle;

/// The valid costs of bcrypt.
const COSTS: std::ops::RangeInclusive<u64> = 4..=31;
/// The bcrypt cost that is used if the configured cost is invalid.
const DEFAULT_COST: u64 = 10;
/// bcrypt ignores the bytes of a password beyond this length.
const MAX_PASSWORD_BYTES: usize = 72;
/// The most hashes that may be queued or running.
const MAX_PENDING_HASHES: usize = 16 << 10;
/// The memory of all waiting logins, in whole KiB of each login. Ordinary logins are smaller than
/// 1 KiB, so oversized logins cannot crowd them out.
const LARGE_LOGINS_KIB_MAX: usize = 16 << 10;
/// The longest time that a login waits for its turn and for its check.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a password could not be hashed or checked.
#[derive(Debug, PartialEq, Eq)]
pub enum PasswordError {
    /// The queue is full, or a login has waited for too long.
    Busy,
    /// bcrypt would truncate the password.
    TooLong,
    /// An internal error.
    Failed(String),
}

impl fmt::Display for PasswordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Busy => f.write_str("too many requests"),
            Self::TooLong => f.write_str("bcrypt: password length exceeds 72 bytes"),
            Self::Failed(why) => f.write_str(why),
        }
    }
}

/// Hashes and compares passwords.
pub struct Passwords {
    cost: u32,
    pool: BackgroundPool,
    /// The free places in the queue of hashes.
    places: Semaphore,
    /// The unused part of [`LARGE_LOGINS_KIB_MAX`].
    free_kib: Semaphore,
    throttle: Throttle,
    known: Arc<KnownPasswords>,
    /// A dummy hash to compare with if the user does not exist.
    decoy: OnceLock<Vec<u8>>,
}

impl Passwords {
    /// Creates the password hasher. `cost` is the value of `--bcrypt-cost`.
    pub fn new(cost: u64, threads: &ThreadGroup) -> Self {
        let cost = if COSTS.contains(&cost) { cost } else { DEFAULT_COST };
        Self {
            cost: cost as u32,
            pool: BackgroundPool::with_limit(
                "password",
                threads,
                etch_os::threads::password_hashing(),
            ),
            places: Semaphore::new(MAX_PENDING_HASHES),
            free_kib: Semaphore::new(LARGE_LOGINS_KIB_MAX),
            throttle: Throttle::default(),
            known: Arc::default(),
            decoy: OnceLock::new(),
        }
    }

    /// Whether `cost` is valid for bcrypt.
    pub fn is_cost(cost: u64) -> bool {
        COSTS.contains(&cost)
    }

    /// Refuses a password that bcrypt would truncate.
    pub fn check_length(password: &str) -> Result<(), PasswordError> {
        if password.len() > MAX_PASSWORD_BYTES { Err(PasswordError::TooLong) } else { Ok(()) }
    }

    /// The hash of a password in Base64, as in a raft entry.
    pub async fn hash(&self, password: String) -> Result<String, PasswordError> {
        self.rehash(password, Vec::new()).await
    }

    /// Like [`Passwords::hash`], but returns the hash `old` if it has the same password and the same cost. A new
    /// hash ends the user's streams, which a tool that sets the same password at each run does not intend.
    pub async fn rehash(&self, password: String, old: Vec<u8>) -> Result<String, PasswordError> {
        Self::check_length(&password)?;
        let _place = self.places.try_acquire().map_err(|_| PasswordError::Busy)?;
        let cost = self.cost;
        let work = move || {
            let text = std::str::from_utf8(&old).unwrap_or_default();
            let is_same = text.parse().is_ok_and(|parts: HashParts| parts.get_cost() == cost)
                && bcrypt::verify(&password, text).unwrap_or(false);
            let hashed = if is_same { old } else { hash(&password, cost)? };
            Ok(STANDARD.encode(hashed))
        };
        self.run_on_pool(work).await?
    }

    /// Whether the password matches the hash. `hashed` is `None` for an unknown user, which takes as long as a wrong
    /// password, so that the timing does not reveal which users exist.
    pub async fn matches(
        &self,
        user: &str,
        from: Option<IpAddr>,
        password: String,
        hashed: Option<Vec<u8>>,
    ) -> Result<bool, PasswordError> {
        self.check(user, from, password, hashed, || {}).await
    }

    /// Like [`Passwords::matches`]. Calls `report_wrong` as soon as the client could tell that the
    /// password is wrong, so that canceling the call does not hide the failure.
    pub async fn check(
        &self,
        user: &str,
        from: Option<IpAddr>,
        password: String,
        hashed: Option<Vec<u8>>,
        report_wrong: impl Fn(),
    ) -> Result<bool, PasswordError> {
        let _place = self.places.try_acquire().map_err(|_| PasswordError::Busy)?;
        let _memory = self.reserve(user.len() + password.len())?;
        let check = async {
            let attempt = self
                .throttle
                .begin(user, from, (&password, &hashed))
                .await
                .ok_or(PasswordError::Busy)?;
            let fail = || {
                attempt.fail();
                report_wrong();
            };
            let known = hashed.as_ref().and_then(|hashed| self.known.matches(hashed, &password));
            match known {
                Some(true) => return Ok(true),
                // Count the guess now: the missing quick response tells the client that the guess
                // was wrong, so the client could cancel the call. bcrypt still runs, so that the
                // duration is the same as for an unknown user.
                Some(false) => fail(),
                None => {}
            }
            let matches = self.compare(password.clone(), hashed.clone()).await?;
            // A canceled call does not get here. It is not counted, so it must not be remembered.
            match hashed {
                Some(hashed) if matches => self.known.remember(&hashed, &password),
                _ if known.is_none() => fail(),
                _ => {}
            }
            Ok(matches)
        };
        tokio::time::timeout(LOGIN_TIMEOUT, check).await.unwrap_or(Err(PasswordError::Busy))
    }

    /// Returns how many different passwords clients have logged in with. Another member may have to
    /// check each of them with bcrypt when those clients move.
    pub fn known(&self) -> usize {
        self.known.count()
    }

    /// Reserves the memory that a login holds while it waits.
    pub fn reserve(&self, bytes: usize) -> Result<SemaphorePermit<'_>, PasswordError> {
        self.free_kib.try_acquire_many((bytes >> 10) as u32).map_err(|_| PasswordError::Busy)
    }

    async fn compare(
        &self,
        password: String,
        hashed: Option<Vec<u8>>,
    ) -> Result<bool, PasswordError> {
        let is_user = hashed.is_some();
        let hashed = match hashed.or_else(|| self.decoy.get().cloned()) {
            Some(hashed) => hashed,
            None => {
                let cost = self.cost;
                let decoy = self.run_on_pool(move || hash("", cost)).await??;
                self.decoy.get_or_init(|| decoy).clone()
            }
        };
        let known = Arc::clone(&self.known);
        let compare = move || {
            // An earlier login of this user may have been accepted while this login was queued.
            if known.matches(&hashed, &password) == Some(true) {
                return true;
            }
            let hashed = String::from_utf8(hashed).unwrap_or_default();
            bcrypt::verify(password, &hashed).unwrap_or(false) && is_user
        };
        self.run_on_pool(compare).await
    }

    async fn run_on_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PasswordError> {
        self.pool.run(work).await.map_err(|e| PasswordError::Failed(e.to_string()))
    }
}

fn hash(password: &str, cost: u32) -> Result<Vec<u8>, PasswordError> {
    let failed = |why: &dyn fmt::Display| PasswordError::Failed(why.to_string());
    let mut salt = [0; 16];
    SystemRandom::new().fill(&mut salt).map_err(|e| failed(&e))?;
    let hashed = bcrypt::hash_with_salt(password, cost, salt).map_err(|e| failed(&e))?;
    // The bcrypt format version (`$2a$`) that etcd writes.
    Ok(hashed.format_for_version(Version::TwoA).into_bytes())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn passwords() -> Passwords {
        Passwords::new(4, &ThreadGroup::default())
    }

    #[tokio::test]
    async fn a_hash_is_etcds_and_matches_its_password_alone() {
        let all = passwords();
        let hashed = STANDARD.decode(all.hash("secret".into()).await.unwrap()).unwrap();
        assert!(hashed.starts_with(b"$2a$04$") && hashed.len() == 60);
        let try_it =
            |password: &str| all.matches("ann", None, password.into(), Some(hashed.clone()));
        assert!(try_it("secret").await.unwrap());
        assert!(!try_it("Secret").await.unwrap() && !try_it("").await.unwrap());
        assert!(!all.matches("bob", None, "".into(), None).await.unwrap(), "the decoy's own");
        assert!(!all.matches("old", None, "x".into(), Some(b"no hash".to_vec())).await.unwrap());
    }

    #[tokio::test]
    async fn hashes_of_etcd_are_understood() {
        // A test vector of golang.org/x/crypto/bcrypt, which etcd uses.
        let hashed = b"$2a$10$XajjQvNhvvRt5GSeFk1xFeyqRrsxkhBkUiQeg0dt.wU1qD4aFDcga";
        let all = passwords();
        for (password, matches) in [("allmine", true), ("allyours", false)] {
            let verdict = all.matches("ann", None, password.into(), Some(hashed.to_vec())).await;
            assert_eq!(verdict, Ok(matches));
        }
    }

    #[tokio::test]
    async fn a_password_that_bcrypt_would_truncate_is_refused() {
        assert!(passwords().hash("x".repeat(72)).await.is_ok());
        assert_eq!(passwords().hash("x".repeat(73)).await, Err(PasswordError::TooLong));
    }

    #[tokio::test]
    async fn all_logins_of_a_burst_are_checked_beside_oversized_logins() {
        let all = passwords();
        let _oversized = all.reserve(LARGE_LOGINS_KIB_MAX << 10).unwrap();
        assert!(all.reserve(1024).is_err());
        let hashed = hash("secret", 4).unwrap();
        let log_in = |_| all.matches("ann", None, "secret".into(), Some(hashed.clone()));
        let verdicts = futures_util::future::join_all((0..400).map(log_in)).await;
        assert!(verdicts.iter().all(|verdict| *verdict == Ok(true)));
    }

    #[tokio::test]
    async fn a_known_password_needs_no_bcrypt_until_a_guess_which_is_reported_at_once() {
        let all = passwords();
        let hashed = hash("secret", 4).unwrap();
        let log_in =
            |password: &str| all.matches("ann", None, password.into(), Some(hashed.clone()));
        assert_eq!(log_in("secret").await, Ok(true));
        let changed = Some(hash("changed", 4).unwrap());
        assert_eq!(all.matches("bob", None, "secret".into(), changed).await, Ok(false));
        assert_eq!(log_in("secret").now_or_never(), Some(Ok(true)));

        // A login that needs bcrypt now waits, and is canceled.
        let all = Passwords { known: all.known, ..passwords() };
        let _workers = all.pool.hold().await;
        let reports = std::cell::Cell::new(0);
        for password in ["guess", "secret"] {
            let report = || reports.update(|count| count + 1);
            let login = all.check("ann", None, password.into(), Some(hashed.clone()), report);
            assert_eq!(login.now_or_never(), None);
            assert_eq!(reports.get(), 1);
        }
    }

    #[tokio::test]
    async fn a_queued_login_needs_no_bcrypt_if_its_password_becomes_known() {
        let all = passwords();
        // bcrypt accepts no password for this hash.
        let hashed = b"no hash".to_vec();
        let workers = all.pool.hold().await;
        let mut login = Box::pin(all.matches("ann", None, "secret".into(), Some(hashed.clone())));
        assert_eq!((&mut login).now_or_never(), None);
        all.known.remember(&hashed, "secret");
        drop(workers);
        assert_eq!(login.await, Ok(true));
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_is_bounded_in_time_and_in_length() {
        let all = passwords();
        let _workers = all.pool.hold().await;
        assert_eq!(all.matches("ann", None, "x".into(), None).await, Err(PasswordError::Busy));
        let _places = all.places.try_acquire_many(MAX_PENDING_HASHES as u32).unwrap();
        assert_eq!(all.hash("x".into()).await, Err(PasswordError::Busy));
    }

    #[test]
    fn a_cost_that_bcrypt_does_not_know_is_the_default() {
        assert_eq!(Passwords::new(3, &ThreadGroup::default()).cost, 10);
        assert_eq!(Passwords::new(32, &ThreadGroup::default()).cost, 10);
        assert_eq!(Passwords::new(31, &ThreadGroup::default()).cost, 31);
    }
}
