//! `--wait`: retries a command while its error is temporary.

use std::time::{Duration, Instant};

use etch_cli::{Failure, Flag, Matches};
use etch_client::{Code, Error, EtcdError};

use crate::connect::span;
use crate::fail;

/// The pause between two attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The default of `--wait-timeout`, in nanoseconds.
pub const DEFAULT_TIMEOUT: i64 = 120_000_000_000;

/// Returns the definitions of `--wait` and `--wait-timeout`.
pub fn flags() -> Vec<Flag> {
    let help =
        "repeat the command while its error is temporary, such as no connection or no leader";
    vec![
        Flag::switch("wait", help).own(),
        timeout_flag(DEFAULT_TIMEOUT, "time after which --wait gives up; implies --wait"),
    ]
}

/// Returns the definition of `--wait-timeout`.
pub fn timeout_flag(default_ns: i64, help: &'static str) -> Flag {
    Flag::duration("wait-timeout", default_ns, help).with_units().own()
}

/// A failed attempt.
#[derive(Debug)]
pub struct Attempt {
    /// The command's failure, if this attempt is the last.
    pub failure: Failure,
    /// Whether a later attempt can succeed although the user changes nothing.
    pub is_temporary: bool,
    /// The error of the call, if there was one.
    error: Option<Box<Error>>,
}

impl Attempt {
    /// Creates a failed attempt that has no underlying client error.
    pub fn new(failure: Failure, is_temporary: bool) -> Self {
        Self { failure, is_temporary, error: None }
    }

    /// Creates a failed attempt after which the command tries again.
    pub fn temporary(failure: Failure) -> Self {
        Self::new(failure, true)
    }

    /// Creates a failed attempt that ends the command.
    pub fn permanent(failure: Failure) -> Self {
        Self::new(failure, false)
    }

    /// Creates a failed attempt from the error of a call.
    pub fn failed(error: Error) -> Self {
        let failure = fail::of_call(&error);
        let is_temporary = is_temporary(&error);
        Self { failure, is_temporary, error: Some(Box::new(error)) }
    }

    /// Awaits a call, and converts its error to a failed attempt.
    pub async fn call<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, Self> {
        call.await.map_err(Self::failed)
    }

    /// Awaits a connection and login, and converts an error to a failed attempt.
    pub async fn login<T>(login: impl Future<Output = Result<T, Error>>) -> Result<T, Self> {
        login.await.map_err(|error| Self { failure: fail::of_login(&error), ..Self::failed(error) })
    }

    /// Converts the attempt to the command's final failure. Also logs a warning if no endpoint was
    /// reachable.
    pub fn give_up(self) -> Failure {
        if let Some(error) = &self.error {
            fail::explain(error);
        }
        self.failure
    }
}

/// Returns `true` if a retry may succeed without any action by the user.
pub fn is_temporary(error: &Error) -> bool {
    match error {
        Error::Unreachable { faults, .. } => {
            faults.is_empty() || !faults.iter().all(|f| f.is_permanent())
        }
        Error::Deadline { .. } | Error::Unknown(_) => true,
        _ => {
            use EtcdError::{LearnerNotReady, MemberNotEnoughStarted, TooManyRequests};
            error.code() == Code::Unavailable
                || matches!(
                    error.etcd(),
                    Some(LearnerNotReady | MemberNotEnoughStarted | TooManyRequests)
                )
        }
    }
}

/// The time limit for retrying a command.
#[derive(Clone, Copy)]
pub struct Wait {
    began: Instant,
    timeout: Duration,
    /// No cause is printed until this time after `began`.
    quiet: Duration,
}

impl Wait {
    /// Reads `--wait` and `--wait-timeout`. Without either flag, nothing is retried.
    pub fn new(matches: &Matches) -> Self {
        let wait = Self::always(matches);
        let is_on = matches.is_on("wait") || matches.is_given("wait-timeout");
        if is_on { wait } else { Self { timeout: Duration::ZERO, ..wait } }
    }

    /// Always retries until `--wait-timeout`, for commands that have no `--wait` flag.
    pub fn always(matches: &Matches) -> Self {
        Self {
            began: Instant::now(),
            timeout: span(matches, "wait-timeout"),
            quiet: Duration::ZERO,
        }
    }

    /// Returns a copy whose deadline is at most `time` from now.
    pub fn at_most(self, time: Duration) -> Self {
        Self { timeout: self.timeout.min(self.began.elapsed() + time), ..self }
    }

    /// Returns a copy that prints no cause for `time` from now, for steps that normally fail at first.
    pub fn quiet_for(self, time: Duration) -> Self {
        Self { quiet: self.began.elapsed() + time, ..self }
    }

    /// Whether attempts are repeated at all.
    pub fn is_on(self) -> bool {
        !self.timeout.is_zero()
    }

    /// Calls `attempt` until it succeeds, fails permanently, or the timeout expires. A running
    /// attempt is never interrupted. Prints each line of a failure's cause that the previous
    /// failure did not have.
    pub fn retry<T>(self, mut attempt: impl FnMut() -> Result<T, Attempt>) -> Result<T, Failure> {
        let mut reported = String::new();
        loop {
            let failed = match attempt() {
                Ok(done) => return Ok(done),
                Err(failed) => failed,
            };
            let left = self.timeout.saturating_sub(self.began.elapsed());
            if !failed.is_temporary || left.is_zero() {
                return Err(failed.give_up());
            }
            if self.began.elapsed() >= self.quiet {
                let Failure { text, cause, .. } = failed.failure;
                let why = if cause.is_empty() { text } else { cause };
                for new in why.lines().filter(|line| !reported.lines().any(|old| old == *line)) {
                    eprintln!("Waiting: {}", etch_gotext::escape_controls_in_lines(new));
                }
                reported = why;
            }
            std::thread::sleep(POLL_INTERVAL.min(left));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(line: &str) -> Wait {
        Wait::new(&crate::words::tests::matches(flags(), line).expect("valid flags"))
    }

    #[test]
    fn only_temporary_errors_are_repeated_and_only_with_the_flag() {
        let outcome = |line, error: EtcdError| {
            let mut errors = Some(error);
            let attempt =
                || errors.take().map_or(Ok(()), |error| Err(Attempt::failed(error.into())));
            wait(line).retry(attempt).is_ok()
        };
        assert!(outcome("--wait", EtcdError::Unhealthy));
        assert!(!outcome("", EtcdError::Unhealthy));
        assert!(!outcome("--wait", EtcdError::PermissionDenied));
    }

    #[test]
    fn the_timeout_ends_with_the_last_error() {
        let attempt = || Err::<(), _>(Attempt::failed(EtcdError::LearnerNotReady.into()));
        let failure = wait("--wait-timeout=10ms").retry(attempt).expect_err("it never succeeds");
        assert_eq!(failure.text, EtcdError::LearnerNotReady.message());
    }

    #[test]
    fn a_wrong_certificate_does_not_pass_but_a_closed_port_does() {
        use etch_tls::DialFault;
        let passes = |faults: &[_]| {
            is_temporary(&Error::Unreachable {
                why: "a:1: tls: a text".into(),
                faults: faults.into(),
            })
        };
        assert!(!passes(&[DialFault::Untrusted]));
        assert!(passes(&[DialFault::Untrusted, DialFault::Refused]) && passes(&[]));
    }
}
