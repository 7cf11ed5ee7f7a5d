//! The retry policy that unary calls, logins, range streams and snapshots share.
//!
//! Each caller decides which errors are worth a retry. The policy limits the number of attempts, and
//! pauses between them.

use super::Core;
use crate::error::{Error, EtcdError, Result};

impl Core {
    /// Permits another attempt after `failures` attempts, of which the last has failed with `error`.
    /// Returns `error` if they have used up `max_unary_retries`. Backs off each time a majority of
    /// the endpoints has been tried.
    pub(crate) async fn before_retry(&self, failures: u32, error: Error) -> Result<()> {
        if failures >= self.config.max_unary_retries {
            return Err(error);
        }
        tracing::debug!(attempt = failures, %error, "trying again");
        let majority = self.balancer.endpoints().len() as u32 / 2 + 1;
        if failures.is_multiple_of(majority) {
            let jitter = self.config.backoff_jitter_fraction * (2.0 * fastrand::f64() - 1.0);
            tokio::time::sleep(self.config.backoff_wait_between.mul_f64(1.0 + jitter)).await;
        }
        Ok(())
    }

    /// Whether a learner has refused the request, and there is another endpoint to try.
    pub(crate) fn is_for_voters(&self, error: &Error) -> bool {
        error.is(EtcdError::NotSupportedForLearner) && self.balancer.endpoints().len() > 1
    }
}
