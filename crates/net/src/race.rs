//! Races attempts with staggered starts, so that an unresponsive server causes only a short delay.
//! This is used for the addresses of a host (RFC 8305, Happy Eyeballs), for name servers, and for the
//! peer URLs of a member.

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

/// The next attempt starts if no running attempt has finished for this long. The value is Go's
/// fallback delay between IPv6 and IPv4.
const STAGGER: Duration = Duration::from_millis(300);

/// Starts the attempts at intervals of 300 ms, or at once after a failure. Returns the first
/// success, or else the errors in the order of the attempts.
///
/// An error that `is_definite` accepts ends the race once all earlier attempts have failed.
pub async fn race<T, E>(
    attempts: Vec<BoxFuture<'_, Result<T, E>>>,
    is_definite: fn(&E) -> bool,
) -> Result<T, Vec<E>> {
    let mut errors: Vec<Option<E>> = attempts.iter().map(|_| None).collect();
    let mut waiting = attempts.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    loop {
        let answer = errors.iter().position(|e| e.as_ref().is_some_and(is_definite));
        match answer {
            Some(at) if errors[..at].iter().all(Option::is_some) => break,
            Some(_) => {}
            None => {
                if let Some((at, attempt)) = waiting.next() {
                    running.push(async move { (at, attempt.await) });
                }
            }
        }
        match tokio::time::timeout(STAGGER, running.next()).await {
            Ok(Some((_, Ok(value)))) => return Ok(value),
            Ok(Some((at, Err(error)))) => errors[at] = Some(error),
            Ok(None) => break,
            Err(_) => {}
        }
    }
    Err(errors.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::error::{Cause, Error};

    /// Races attempts that are given as a delay in milliseconds and a result. Returns the outcome
    /// and the elapsed simulated milliseconds.
    async fn run(attempts: &[(u64, Result<u8, Error>)]) -> (Result<u8, Vec<Error>>, u128) {
        let began = Instant::now();
        let attempts = attempts.iter().cloned().map(|(millis, result)| {
            Box::pin(async move {
                sleep(Duration::from_millis(millis)).await;
                result
            }) as _
        });
        (
            race(attempts.collect(), |e: &Error| e.cause() == Cause::NoSuchHost).await,
            began.elapsed().as_millis(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_attempt_delays_the_next_a_little_and_may_still_win() {
        let silent = (5000, Err(Error::timeout()));
        let refused = (1, Err(Error::other("refused")));
        assert_eq!(run(&[silent.clone(), silent.clone(), (1, Ok(3))]).await, (Ok(3), 601));
        assert_eq!(run(&[refused.clone(), (1, Ok(2))]).await, (Ok(2), 2));
        assert_eq!(run(&[(1000, Ok(1)), silent.clone()]).await, (Ok(1), 1000));
        let errors = vec![Error::timeout(), Error::other("refused")];
        assert_eq!(run(&[silent, refused]).await, (Err(errors), 5000));
    }

    #[tokio::test(start_paused = true)]
    async fn no_such_host_waits_only_for_earlier_attempts() {
        let unknown = (1, Err(Error::no_such_host()));
        assert_eq!(
            run(&[unknown.clone(), (1, Ok(2))]).await,
            (Err(vec![Error::no_such_host()]), 1)
        );
        assert_eq!(run(&[(1000, Ok(1)), unknown]).await, (Ok(1), 1000));
    }
}
