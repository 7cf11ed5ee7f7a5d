//! Password hashes (bcrypt). They are slow on purpose and run on a background pool, so that many
//! logins delay each other but not the store.

use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bcrypt::{HashParts, Version};
use etch_member::background::BackgroundPool;
use etch_member::thread_group::ThreadGroup;
use etch_overload::Gate;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::known::{Credentials, Known, KnownPasswords};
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
    /// Decides which login gets the pool next.
    logins: Gate,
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
        let jobs = etch_os::threads::password_hashing();
        Self {
            cost: cost as u32,
            pool: BackgroundPool::with_limit("password", threads, jobs),
            logins: Gate::new(jobs),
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

    /// Like [`Passwords::check`], without a deadline or a report.
    pub async fn matches(
        &self,
        user: &str,
        from: Option<IpAddr>,
        password: String,
        hashed: Option<Vec<u8>>,
    ) -> Result<bool, PasswordError> {
        self.check(Credentials { user: user.to_owned(), password, hashed }, from, None, || {}).await
    }

    /// Whether the password matches the hash. An unknown user takes as long as a wrong password, so that the timing
    /// does not reveal which users exist.
    ///
    /// Calls `report_wrong` as soon as the client could tell that the password is wrong, also if the call is
    /// canceled. A check that has begun is finished, and serves the caller's next attempt.
    pub async fn check(
        &self,
        login: Credentials,
        from: Option<IpAddr>,
        deadline: Option<Instant>,
        report_wrong: impl Fn() + Send + 'static,
    ) -> Result<bool, PasswordError> {
        let _place = self.places.try_acquire().map_err(|_| PasswordError::Busy)?;
        let _memory = self.reserve(login.user.len() + login.password.len())?;
        let check = async {
            let attempt = self.throttle.begin(&login.user, from, (&login.password, &login.hashed));
            let mut attempt = attempt.await.ok_or(PasswordError::Busy)?;
            let mut settle = move |is_right| {
                if attempt.settle(is_right) && !is_right {
                    report_wrong();
                }
                is_right
            };
            match self.known.look_up(&login) {
                Known::Checked(is_right) => return Ok(settle(is_right)),
                // The missing quick response tells the client that the guess was wrong. bcrypt still
                // runs, so that the duration is the same as for an unknown user.
                Known::Different => _ = settle(false),
                Known::Nothing => {}
            }
            let place = self.logins.enter(from, deadline).await.ok_or(PasswordError::Busy)?;
            let hashed = match &login.hashed {
                Some(hashed) => hashed.clone(),
                None => self.decoy().await?,
            };
            let known = Arc::clone(&self.known);
            let compare = move || {
                let _place = place;
                // Another login may have had the same password checked while this login waited.
                if let Known::Checked(is_right) = known.look_up(&login) {
                    return settle(is_right);
                }
                let hashed = String::from_utf8(hashed).unwrap_or_default();
                let matches = bcrypt::verify(&login.password, &hashed).unwrap_or(false);
                let is_right = matches && login.hashed.is_some();
                known.remember(&login, is_right);
                settle(is_right)
            };
            self.run_on_pool(compare).await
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

    async fn decoy(&self) -> Result<Vec<u8>, PasswordError> {
        if let Some(decoy) = self.decoy.get() {
            return Ok(decoy.clone());
        }
        let cost = self.cost;
        let decoy = self.run_on_pool(move || hash("", cost)).await??;
        Ok(self.decoy.get_or_init(|| decoy).clone())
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
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt as _;

    use super::*;

    fn passwords() -> Passwords {
        Passwords::new(4, &ThreadGroup::default())
    }

    fn ann(password: &str, hashed: &[u8]) -> Credentials {
        Credentials { user: "ann".into(), password: password.into(), hashed: Some(hashed.to_vec()) }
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
        let reports = Arc::new(AtomicUsize::new(0));
        for password in ["guess", "secret"] {
            let counter = Arc::clone(&reports);
            let report = move || _ = counter.fetch_add(1, Ordering::Relaxed);
            assert_eq!(all.check(ann(password, &hashed), None, None, report).now_or_never(), None);
            assert_eq!(reports.load(Ordering::Relaxed), 1);
        }
    }

    #[tokio::test]
    async fn a_repeated_wrong_password_needs_no_bcrypt_and_leaves_the_right_one_known() {
        let all = passwords();
        let hashed = Some(hash("new", 4).unwrap());
        let logins = [
            ("ann", "old", &hashed, false),
            ("eve", "old", &None, false),
            ("ann", "new", &hashed, true),
        ];
        for (user, password, hashed, is_right) in logins {
            assert_eq!(
                all.matches(user, None, password.into(), hashed.clone()).await,
                Ok(is_right)
            );
        }
        let all = Passwords { known: all.known, ..passwords() };
        let _workers = all.pool.hold().await;
        let at_once = |user, password: &str, hashed: &Option<Vec<u8>>| {
            all.matches(user, None, password.into(), hashed.clone()).now_or_never()
        };
        for (user, password, hashed, is_right) in logins {
            assert_eq!(at_once(user, password, hashed), Some(Ok(is_right)));
        }
        assert_eq!(at_once("bob", "new", &hashed), Some(Ok(true)), "a user with the same hash");
        assert_eq!(at_once("eva", "old", &None), None, "another unknown user");
        assert_eq!(at_once("ann", "old", &Some(hash("old", 4).unwrap())), None, "a new hash");
    }

    #[tokio::test]
    async fn the_check_of_a_canceled_login_serves_its_retry() {
        let all = passwords();
        let hashed = hash("secret", 4).unwrap();
        for (password, is_right) in [("guess", false), ("secret", true)] {
            let (sender, mut reports) = tokio::sync::mpsc::unbounded_channel();
            let report = move || sender.send(()).unwrap();
            let _ = all.check(ann(password, &hashed), None, None, report).now_or_never();
            // The channel closes when the job has ended.
            assert_eq!(reports.recv().await.is_none(), is_right);
            assert_eq!(all.known.look_up(&ann(password, &hashed)), Known::Checked(is_right));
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
        all.known.remember(&ann("secret", &hashed), true);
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
