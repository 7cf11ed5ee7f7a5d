//! Reads files on a thread of their own, so that a volume that hangs blocks no other thread.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::anyhow;
use tokio::sync::oneshot;

/// How long a caller waits for a read. After a read has taken this long, no caller waits any more.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A value that a background thread reads from files. Dropping the value ends the thread, and waits
/// for that unless the thread hangs in a read.
pub struct Reloader<T> {
    state: Arc<Mutex<State<T>>>,
    /// The thread drops each sender after a read that began later than the request. Requests stop
    /// while a read hangs, which bounds the queue. `None` if the value has no files.
    requests: Option<mpsc::Sender<oneshot::Sender<()>>>,
    thread: Option<thread::JoinHandle<()>>,
}

struct State<T> {
    latest: T,
    /// When the running read began.
    reading_since: Option<Instant>,
}

fn lock<T>(state: &Mutex<State<T>>) -> MutexGuard<'_, State<T>> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T: Clone + Send + 'static> Reloader<T> {
    /// Creates a value that never changes, without a thread.
    pub fn constant(latest: T) -> Self {
        let state = Arc::new(Mutex::new(State { latest, reading_since: None }));
        Self { state, requests: None, thread: None }
    }

    /// Starts with the value `first`. The thread calls `read` for [`Reloader::fresh`], and also after
    /// `poll_interval` without such a call.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        first: T,
        poll_interval: Option<Duration>,
        mut read: impl FnMut() -> T + Send + 'static,
    ) -> anyhow::Result<Self> {
        let (requests, queue) = mpsc::channel();
        let mut reloader = Self::constant(first);
        reloader.requests = Some(requests);
        let state = Arc::clone(&reloader.state);
        let run = move || {
            loop {
                let request = match queue.recv_timeout(poll_interval.unwrap_or(Duration::MAX)) {
                    Err(RecvTimeoutError::Disconnected) => return,
                    request => request.ok(),
                };
                let _waiting: Vec<_> = request.into_iter().chain(queue.try_iter()).collect();
                lock(&state).reading_since = Some(Instant::now());
                let latest = read();
                *lock(&state) = State { latest, reading_since: None };
            }
        };
        let started = thread::Builder::new().name("reload".into()).spawn(run);
        reloader.thread = Some(started.map_err(|why| anyhow!("cannot start a thread: {why}"))?);
        Ok(reloader)
    }

    /// Returns the result of the last read, without waiting.
    pub fn latest(&self) -> T {
        lock(&self.state).latest.clone()
    }

    /// Reads the files again, and returns the result. If the files do not respond within 1 s, returns
    /// the result of the last read.
    pub async fn fresh(&self) -> T {
        if let Some(requests) = self.requests.as_ref().filter(|_| !self.hangs()) {
            let (request, done) = oneshot::channel();
            // Both an error and a timeout leave the last value in use.
            let _ = requests.send(request);
            let _ = tokio::time::timeout(READ_TIMEOUT, done).await;
        }
        self.latest()
    }
}

impl<T> Reloader<T> {
    /// Returns whether the running read has taken longer than 1 s.
    pub fn hangs(&self) -> bool {
        lock(&self.state).reading_since.is_some_and(|since| since.elapsed() >= READ_TIMEOUT)
    }
}

impl<T> Drop for Reloader<T> {
    fn drop(&mut self) {
        self.requests = None;
        let Some(thread) = self.thread.take() else { return };
        // An embedded server must leave no thread behind, but a join has no timeout.
        while !thread.is_finished() {
            if self.hangs() {
                return;
            }
            thread::sleep(Duration::from_micros(200));
        }
        let _ = thread.join();
    }
}

/// Omits the value, which may be a password.
impl<T> fmt::Debug for Reloader<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloader").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_read_that_hangs_leaves_the_last_value_in_use() {
        let (file, contents) = mpsc::channel();
        let read = move || contents.recv().unwrap_or(0);
        let reloader = Reloader::start(1, None, read).expect("a thread");
        while !reloader.hangs() {
            assert_eq!(reloader.fresh().await, 1);
        }
        assert_eq!(reloader.fresh().now_or_never(), Some(1), "later callers do not wait");
        (0..100).for_each(|_| file.send(2).expect("the thread runs"));
        while reloader.latest() != 2 {
            tokio::task::yield_now().await;
        }
        assert!(!reloader.hangs());
    }

    #[test]
    fn the_thread_has_ended_after_a_drop() {
        let held = Arc::new(());
        let own = Arc::clone(&held);
        drop(Reloader::start(0, None, move || Arc::strong_count(&own)).expect("a thread"));
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
