//! Tells background jobs whether the WAL thread or the backend thread is working, so that a job can
//! leave the disk to them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// How often a waiting job checks the threads. Polling costs those threads no wake-up call.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// The number of disk threads that are working.
#[derive(Default)]
pub struct DiskWork(AtomicUsize);

impl DiskWork {
    /// Counts the calling thread as working while it runs `work`.
    pub(crate) fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Ordering::Relaxed);
        let result = work();
        self.0.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// Waits until no disk thread is working, but at most for `limit`.
    pub(crate) fn wait(&self, limit: Duration) {
        let began = Instant::now();
        while self.0.load(Ordering::Relaxed) > 0 && began.elapsed() < limit {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_waits_only_during_work_and_only_up_to_its_limit() {
        let disk = DiskWork::default();
        let (began, limit) = (Instant::now(), Duration::from_millis(5));
        disk.run(|| disk.wait(limit));
        assert!(began.elapsed() >= limit);
        disk.wait(Duration::MAX);
    }
}
