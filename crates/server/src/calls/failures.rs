//! Counts the calls that fail because the member is too slow or too busy. The status and the alerts
//! use these counts, so they leave out what clients cause themselves: errors in requests, the
//! refusals of limits, very short timeouts, and the cancellation of calls that have hardly waited.

use std::time::{Duration, Instant};

use etch_api::{Code, Error, Method, Status, lists};
use etch_member::metrics::Metrics;

use super::unary::Call;

/// A healthy cluster completes a write within this time. A client with a shorter timeout must expect failures.
const SHORT: Duration = Duration::from_millis(100);
/// A call that fails after this time shows a slow member, whatever its client does.
const LONG: Duration = Duration::from_secs(1);

/// Whether a call that arrived at `began` has a timeout that even a healthy member may miss.
pub fn is_short(began: Instant, deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| deadline < began + SHORT)
}

/// What a failed call says about the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    /// The client may have caused the failure.
    None,
    /// The member was slow for a write. A large read may take that long on an idle member.
    Slow,
    /// The member has refused the call, or has let it wait for long.
    Overload,
}

fn evidence(method: Method, status: &Status, waited: Duration, is_short: bool) -> Evidence {
    // Other calls may wait by design: for a lock, for maintenance, or after wrong passwords.
    let is_prompt = matches!(method.service(), "etcdserverpb.KV" | "etcdserverpb.Lease")
        && method != Method::Compact;
    let has_timed_out = is_prompt
        && matches!(status.code, Code::Canceled | Code::DeadlineExceeded | Code::Unavailable);
    let is_refused = status.message == Error::TooManyRequests.message();
    if (is_refused && !is_short) || (has_timed_out && waited >= LONG) {
        Evidence::Overload
    } else if has_timed_out && !is_short && waited >= SHORT {
        Evidence::Slow
    } else {
        Evidence::None
    }
}

/// Counts a call whose client has seen the error `status`. `waited` does not include the wait for a rate limit.
#[cold]
pub fn count(metrics: &Metrics, call: &Call, status: &Status, waited: Duration) {
    // Such a write is refused at the end of its wait for a limit, under any load.
    let is_short = call.has_short_timeout || (waited < SHORT && call.is_hung_up_write());
    let evidence = evidence(call.method, status, waited, is_short);
    if evidence == Evidence::Overload {
        metrics.server.overload_failures.inc();
    }
    let is_write = || match call.method {
        Method::Txn => call.reply.asked().is_some_and(|asked| lists::may_write(&asked.message)),
        method => matches!(method, Method::Put | Method::DeleteRange),
    };
    if evidence != Evidence::None && is_write() {
        metrics.server.writes_failed.inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_refusals_and_waits_count_against_the_member() {
        let by_limit = Status::new(Code::ResourceExhausted, "a limit");
        assert_eq!(evidence(Method::Put, &by_limit, LONG, false), Evidence::None);
        for (method, error, waited_ms, is_short, want) in [
            (Method::Range, Error::TooManyRequests, 0, false, Evidence::Overload),
            (Method::Authenticate, Error::TooManyRequests, 1900, false, Evidence::Overload),
            (Method::Range, Error::TooManyRequests, 40, true, Evidence::None),
            (Method::Put, Error::Timeout, 7000, false, Evidence::Overload),
            (Method::Put, Error::DeadlineExceeded, 3000, true, Evidence::Overload),
            (Method::Put, Error::DeadlineExceeded, 300, false, Evidence::Slow),
            (Method::Put, Error::DeadlineExceeded, 300, true, Evidence::None),
            (Method::Put, Error::Canceled, 300, false, Evidence::Slow),
            (Method::Put, Error::Canceled, 20, false, Evidence::None),
            (Method::Put, Error::PermissionDenied, 3000, false, Evidence::None),
            (Method::Lock, Error::Canceled, 60_000, false, Evidence::None),
            (Method::Compact, Error::DeadlineExceeded, 5000, false, Evidence::None),
            (Method::Authenticate, Error::DeadlineExceeded, 5000, false, Evidence::None),
        ] {
            let got = evidence(method, &error.into(), Duration::from_millis(waited_ms), is_short);
            assert_eq!(got, want, "{method:?} {error} {waited_ms}");
        }
    }
}
