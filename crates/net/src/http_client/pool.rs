//! A bounded connection pool for one URL.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::http_client::connection::Connection;
use crate::http_client::lock;

/// How long an idle connection is kept: just under the 5 s after which etcd closes it.
const IDLE_TIMEOUT: Duration = Duration::from_millis(4500);

/// A connection, and the thread whose event loop polls its socket.
pub(crate) struct Pooled {
    pub(crate) connection: Connection,
    thread: ThreadId,
}

impl Pooled {
    /// A connection that this thread has just opened.
    pub(crate) fn new(connection: Connection) -> Pooled {
        Pooled { connection, thread: thread::current().id() }
    }
}

pub(crate) struct Pool {
    /// Limits the number of connections. A request holds a permit while it opens or uses a
    /// connection.
    permits: Arc<Semaphore>,
    /// The idle connections with the time when each became idle, oldest first.
    idle: Mutex<VecDeque<(Pooled, Instant)>>,
}

impl Pool {
    pub(crate) fn new(size: usize) -> Pool {
        Pool { permits: Arc::new(Semaphore::new(size)), idle: Mutex::default() }
    }

    /// Waits for a permit in FIFO order, and returns it with an idle connection if there is a
    /// suitable one. Otherwise the caller may open a new connection.
    pub(crate) async fn take(&self) -> (Option<OwnedSemaphorePermit>, Option<Pooled>) {
        // The semaphore is never closed.
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        while let Some(mut pooled) = self.take_idle() {
            if pooled.connection.is_ready().await {
                return (permit, Some(pooled));
            }
        }
        (permit, None)
    }

    /// Takes an idle connection that this thread has opened. Another thread's connection costs a
    /// wake-up for each response, so it is taken only if the pool has no room for a new connection.
    fn take_idle(&self) -> Option<Pooled> {
        let mut idle = lock(&self.idle);
        close_expired(&mut idle);
        let thread = thread::current().id();
        let own = idle.iter().rposition(|(pooled, _)| pooled.thread == thread);
        let is_full = idle.len() > self.permits.available_permits();
        let at = own.or(is_full.then_some(0))?;
        idle.remove(at).map(|(pooled, _)| pooled)
    }

    /// Keeps a connection for the next request. The caller drops its permit afterwards.
    pub(crate) fn put(&self, pooled: Pooled) {
        lock(&self.idle).push_back((pooled, Instant::now()));
    }

    /// Closes the connections that have been idle for too long, and says whether any is left.
    pub(crate) fn prune(&self) -> bool {
        let mut idle = lock(&self.idle);
        close_expired(&mut idle);
        !idle.is_empty()
    }
}

fn close_expired(idle: &mut VecDeque<(Pooled, Instant)>) {
    while idle.pop_front_if(|(_, since)| since.elapsed() >= IDLE_TIMEOUT).is_some() {}
}
