//! The count of client connections, and the end of their streams in a graceful stop.
//!
//! A stopping member has closed its client ports, but it runs until its last call has ended. A client
//! with only this endpoint cannot connect meanwhile. So its watches and lease renewals stay open until
//! no other connection delays the stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The open connections of clients, on all network threads.
#[derive(Default)]
pub struct Clients {
    open: Arc<AtomicUsize>,
    /// The connections that are in [`Clients::wait_for_others`].
    idle: Arc<AtomicUsize>,
    /// Turns true when all open connections are idle.
    are_all_idle: watch::Sender<bool>,
}

impl Clients {
    /// Counts a connection as open until the guard is dropped.
    pub fn add(&self) -> CountGuard {
        CountGuard::new(&self.open)
    }

    /// Returns the number of open connections.
    pub fn count(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Marks the caller's connection as idle, and completes when all other connections are idle or
    /// closed. Completes only during [`Clients::drain`].
    pub async fn wait_for_others(&self) {
        let _idle = CountGuard::new(&self.idle);
        // The sender lives as long as `self`, so the wait cannot fail.
        let _ = self.are_all_idle.subscribe().wait_for(|are_idle| *are_idle).await;
    }

    /// Blocks until all connections are closed. The connections must have been told to stop.
    pub fn drain(&self) {
        while self.count() > self.idle.load(Ordering::Relaxed) {
            thread::sleep(POLL_INTERVAL);
        }
        self.are_all_idle.send_replace(true);
        while self.count() > 0 {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Adds one to a counter until the guard is dropped.
pub struct CountGuard(Arc<AtomicUsize>);

impl CountGuard {
    fn new(counter: &Arc<AtomicUsize>) -> Self {
        counter.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(counter))
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
