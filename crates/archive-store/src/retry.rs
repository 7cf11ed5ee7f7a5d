//! Retries S3 requests after transient errors, so that a restore survives an outage. These retries
//! are in addition to the few quick retries that `bucket` configures for every request.

use std::cell::Cell;
use std::time::{Duration, Instant};

use etch_gotext as go;
use object_store::Error;
use object_store::client::{HttpError, HttpErrorKind};

use crate::refusal::Refusal;

/// How long a single request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(8);
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// A callback that receives a message about a request that is being retried.
pub(crate) type Report = Box<dyn Fn(&str)>;

/// The retry state of one S3 client.
pub(crate) struct Retry {
    /// Receives messages about retries. `None` disables the retries.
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
        let began = Instant::now();
        let mut backoff = BACKOFF_MIN;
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
            // Retry a failed connection only if the store was reached before. Otherwise the
            // endpoint or its certificate is probably wrong, and failing now loses no work.
            HttpErrorKind::Connect if self.was_reached.get() => Some("no connection".into()),
            _ => None,
        }
    }
}
