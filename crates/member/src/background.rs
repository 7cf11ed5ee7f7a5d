//! A thread pool for slow work that no write waits for, with a limit on concurrent jobs.

use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use tokio::sync::{Semaphore, oneshot};

use crate::thread_group::ThreadGroup;

/// The pool for one kind of job.
pub struct BackgroundPool {
    name: &'static str,
    threads: ThreadGroup,
    /// Limits the running jobs.
    permits: Arc<Semaphore>,
}

impl BackgroundPool {
    /// A pool whose threads have this name.
    pub fn new(name: &'static str, threads: &ThreadGroup) -> Self {
        Self::with_limit(name, threads, etch_os::threads::background())
    }

    /// A pool that runs at most `jobs` jobs at a time.
    pub fn with_limit(name: &'static str, threads: &ThreadGroup, jobs: usize) -> Self {
        Self { name, threads: threads.clone(), permits: Arc::new(Semaphore::new(jobs)) }
    }

    /// Runs a job when a permit is free. The job is completed even if the caller has stopped
    /// waiting.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(io::Error::other)?;
        let (sender, done) = oneshot::channel();
        // Starting a thread costs little compared with a job.
        self.threads.spawn(self.name, move || {
            let _permit = permit;
            let _ = sender.send(work());
        })?;
        done.await.map_err(io::Error::other)
    }

    /// Wraps a value that is slow to drop, so that a thread of this pool drops it. The drop waits for
    /// no permit.
    pub fn dropping<T: Send + 'static>(&self, value: T) -> DropInBackground<T> {
        DropInBackground { value: Some(value), name: self.name, threads: self.threads.clone() }
    }

    /// Takes all permits, so that jobs wait. For tests.
    pub async fn hold(&self) -> tokio::sync::SemaphorePermit<'_> {
        self.permits
            .acquire_many(self.permits.available_permits() as u32)
            .await
            .expect("never closed")
    }
}

/// A value that is dropped on a thread of its own, such as the last handle of a large, unlinked file.
pub struct DropInBackground<T: Send + 'static> {
    /// `None` only during the drop.
    value: Option<T>,
    name: &'static str,
    threads: ThreadGroup,
}

impl<T: Send + 'static> Deref for DropInBackground<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("only the drop takes the value")
    }
}

impl<T: Send + 'static> DerefMut for DropInBackground<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().expect("only the drop takes the value")
    }
}

impl<T: Send + 'static> Drop for DropInBackground<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        // If no thread can be started, the value is dropped here.
        let _ = self.threads.spawn(self.name, move || drop(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_running_job_holds_one_permit() {
        let pool = BackgroundPool::new("test", &ThreadGroup::default());
        let permits = Arc::clone(&pool.permits);
        let cores = pool.permits.available_permits();
        assert_eq!(pool.run(move || permits.available_permits()).await.unwrap(), cores - 1);
    }

    #[tokio::test]
    async fn work_that_panics_fails_alone() {
        let pool = BackgroundPool::new("test", &ThreadGroup::default());
        let failed = pool.run(|| panic!("as a broken invariant does")).await;
        assert!(failed.is_err());
        assert_eq!(pool.run(|| 7).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn a_job_waits_for_a_permit() {
        let pool = BackgroundPool::new("test", &ThreadGroup::default());
        let held = pool.hold().await;
        let mut work = std::pin::pin!(pool.run(|| 7));
        let pending =
            std::future::poll_fn(|cx| std::task::Poll::Ready(work.as_mut().poll(cx).is_pending()));
        assert!(pending.await, "all permits are taken");
        drop(held);
        assert_eq!(work.await.unwrap(), 7);
    }
}
