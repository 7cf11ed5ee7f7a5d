//! A bounded connection pool for one URL. Not here: requests (`client`).

use std::collections::VecDeque;
use std::sync::Mutex;
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::connection::Connection;
use crate::lock;

/// etcd closes idle connections after 5 seconds.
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
    /// One for each request that has a connection, or is opening one.
    permits: Semaphore,
    /// The oldest first.
    idle: Mutex<VecDeque<(Pooled, Instant)>>,
}

impl Pool {
    pub(crate) fn new(size: usize) -> Pool {
        Pool { permits: Semaphore::new(size), idle: Mutex::default() }
    }

    /// Waits for a permit, in the order of arrival. Without an idle connection, the permit allows opening one.
    pub(crate) async fn take(&self) -> (Option<SemaphorePermit<'_>>, Option<Pooled>) {
        // The semaphore is never closed.
        let permit = self.permits.acquire().await.ok();
        while let Some(mut pooled) = self.take_idle() {
            if pooled.connection.is_ready().await {
                return (permit, Some(pooled));
            }
        }
        (permit, None)
    }

    /// A connection of another thread costs a wake-up for each response, so it is taken only if no more may be opened.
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
