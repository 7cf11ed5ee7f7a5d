//! Overlapping connection attempts, for an endpoint that is a load balancer.
//!
//! A balancer can send a new connection to a member whose machine has failed. Such an attempt gets no
//! answer until its timeout, so the next attempt must not wait for it.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

/// The time between the starts of two attempts.
const INTERVAL: Duration = Duration::from_millis(400);
/// The number of attempts. All begin within the 3.3 s that a lease of 10 s has left when its renewal
/// is stuck.
const ATTEMPTS: usize = 7;
/// The maximum number of open attempts. A further attempt cancels the oldest.
const OPEN_MAX: usize = 4;

/// Returns the result of the first attempt that succeeds, or `None` if all have failed. Each attempt
/// must have a timeout.
pub(super) async fn first_to_connect<T, F>(attempt: impl Fn() -> F) -> Option<T>
where
    F: Future<Output = Option<T>>,
{
    let mut open = VecDeque::new();
    let mut started = 0;
    let mut next = Box::pin(tokio::time::sleep(Duration::ZERO));
    poll_fn(move |cx| {
        while started < ATTEMPTS && next.as_mut().poll(cx).is_ready() {
            if open.len() == OPEN_MAX {
                open.pop_front();
            }
            open.push_back(Box::pin(attempt()));
            started += 1;
            next.set(tokio::time::sleep(INTERVAL));
        }
        let mut at = 0;
        while let Some(attempt) = open.get_mut(at) {
            match attempt.as_mut().poll(cx) {
                Poll::Ready(Some(connection)) => return Poll::Ready(Some(connection)),
                Poll::Ready(None) => drop(open.remove(at)),
                Poll::Pending => at += 1,
            }
        }
        if started == ATTEMPTS && open.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use super::*;

    /// Runs attempts that each take `time`. Returns the result, and the number of open attempts at
    /// the start of each attempt.
    async fn run(time: Duration, succeeds: bool) -> (Option<()>, Vec<usize>) {
        let open = Rc::new(());
        let counts = RefCell::new(Vec::new());
        let attempt = || async {
            let _open = Rc::clone(&open);
            counts.borrow_mut().push(Rc::strong_count(&open) - 1);
            tokio::time::sleep(time).await;
            succeeds.then_some(())
        };
        let result = first_to_connect(attempt).await;
        (result, counts.take())
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_are_bounded_and_a_slow_server_is_still_reached() {
        let slow = Duration::from_secs(4);
        assert_eq!(run(INTERVAL / 2, true).await, (Some(()), vec![1]));
        assert_eq!(run(INTERVAL / 2, false).await, (None, vec![1; 7]));
        assert_eq!(run(slow, false).await, (None, vec![1, 2, 3, 4, 4, 4, 4]));
        assert_eq!(run(slow, true).await, (Some(()), vec![1, 2, 3, 4, 4, 4, 4]));
    }
}
