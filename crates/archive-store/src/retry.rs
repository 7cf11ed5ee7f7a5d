//! Which failures of a bucket can pass, and how a restore outlasts them. Not here: the few quick retries of every request
//! (`bucket`).

use std::cell::Cell;
use std::time::{Duration, Instant};

use etch_gotext as go;
use object_store::Error;
use object_store::client::{HttpError, HttpErrorKind};

use crate::refusal::Refusal;

/// How long one request is repeated.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(8);
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// Takes a line about a request that is repeated.
pub(crate) type Report = Box<dyn Fn(&str)>;

/// The long retries of one client.
pub(crate) struct Retry {
    /// Without it there are none.
    report: Option<Report>,
    reported: Cell<Option<Instant>>,
    was_reached: Cell<bool>,
}

impl Retry {
    pub fn new(report: Option<Report>) -> Self {
        Self { report, reported: Cell::new(None), was_reached: Cell::new(false) }
    }

    pub async fn run<T, F: Future<Output = Result<T, Error>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, Error> {
        let Some(report) = &self.report else { return request().await };
        let (began, mut backoff) = (Instant::now(), BACKOFF_MIN);
        loop {
            let result = request().await;
            let cause = result.as_ref().err().and_then(|error| self.temporary_cause(error));
            self.was_reached.update(|was| was || result.is_ok() || cause.is_some());
            let left = RETRY_TIMEOUT.saturating_sub(began.elapsed()).as_secs();
            let Some(cause) = cause.filter(|_| left > 0) else { return result };
            if self.reported.get().is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
                self.reported.set(Some(Instant::now()));
                let left = go::duration(Duration::from_secs(left));
                report(&format!("the store fails ({cause}); retrying for up to {left}"));
            }
            tokio::time::sleep(backoff.mul_f64(0.5 + fastrand::f64())).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }

    fn temporary_cause(&self, error: &Error) -> Option<String> {
        if let Some(status) = Refusal::last_status() {
            let can_pass = matches!(status.as_u16(), 408 | 429 | 500 | 502..=504 | 508..);
            return can_pass.then(|| status.to_string());
        }
        let mut causes =
            std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
        match causes.find_map(|cause| cause.downcast_ref::<HttpError>())?.kind() {
            HttpErrorKind::Timeout => Some("no answer in time".into()),
            HttpErrorKind::Interrupted => Some("the connection has broken".into()),
            // Otherwise the endpoint or its certificate is probably wrong, and no work is lost yet.
            HttpErrorKind::Connect if self.was_reached.get() => Some("no connection".into()),
            _ => None,
        }
    }
}
