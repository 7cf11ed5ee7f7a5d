//! A thread pool for slow work that no write waits for: one job a core at a time, and on half of the cores
//! while the store is busy. The threads have the process's priority, so that other processes do not come
//! first. Not here: limits on how much may wait.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Semaphore, oneshot};

use crate::thread_group::ThreadGroup;

/// One kind of such work.
pub struct BackgroundPool {
    name: &'static str,
    threads: ThreadGroup,
    cores: usize,
    turns: Arc<Semaphore>,
    /// Held by the piece of work that is next.
    next: tokio::sync::Mutex<()>,
    load: Arc<Mutex<Load>>,
}

impl BackgroundPool {
    /// Work whose threads have this name.
    pub fn new(name: &'static str, threads: &ThreadGroup) -> Self {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        Self {
            name,
            threads: threads.clone(),
            cores,
            turns: Arc::new(Semaphore::new(cores)),
            next: tokio::sync::Mutex::new(()),
            load: Arc::new(Mutex::new(Load::new(Instant::now()))),
        }
    }

    /// Runs a job when a permit is free. The job is completed even if the caller has stopped
    /// waiting.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let next = self.next.lock().await;
        let store_is_busy = locked(&self.load).store_is_busy(Instant::now(), process_time());
        let cores = if store_is_busy { self.cores.min(2) as u32 } else { 1 };
        let turn = Arc::clone(&self.turns).acquire_many_owned(cores).await;
        let turn = turn.map_err(io::Error::other)?;
        drop(next);
        let (tell, done) = oneshot::channel();
        let load = Arc::clone(&self.load);
        // Beside the work a thread costs little to make.
        self.threads.spawn(self.name, move || {
            // Kept until the work is done.
            let _turn = turn;
            let _working = Working::new(load);
            let _ = tell.send(work());
        })?;
        done.await.map_err(io::Error::other)
    }

    /// Takes all turns, so that work waits. For tests.
    pub async fn hold(&self) -> tokio::sync::SemaphorePermit<'_> {
        self.turns.acquire_many(self.turns.available_permits() as u32).await.expect("never closed")
    }
}

/// The processor time of all threads.
fn process_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

fn locked(load: &Mutex<Load>) -> std::sync::MutexGuard<'_, Load> {
    load.lock().unwrap_or_else(PoisonError::into_inner)
}

/// No look at the load is closer to the last than this.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The rest of the process is busy from this part of a core on.
const BUSY: f64 = 0.25;

/// What the pool's threads and the rest of the process have done.
struct Load {
    /// When the pieces under way began.
    under_way: Vec<Instant>,
    /// Time that the others took. It is their processor time where nothing else runs; where much does, the rest of the
    /// process seems less busy than it is.
    done: Duration,
    looked: Instant,
    /// Of the process and of the pool, when it was last looked at.
    process: Duration,
    pool: Duration,
    is_busy: bool,
}

impl Load {
    fn new(now: Instant) -> Self {
        Self {
            under_way: Vec::new(),
            done: Duration::ZERO,
            looked: now,
            process: process_time(),
            pool: Duration::ZERO,
            is_busy: false,
        }
    }

    /// Whether the rest of the process has had much to do since the last look.
    fn store_is_busy(&mut self, now: Instant, process: Duration) -> bool {
        let elapsed = now.saturating_duration_since(self.looked);
        if elapsed >= LOOK_EVERY {
            let under_way =
                self.under_way.iter().map(|began| now.saturating_duration_since(*began));
            let pool = self.done + under_way.sum::<Duration>();
            let all = process.saturating_sub(self.process);
            let others = all.saturating_sub(pool.saturating_sub(self.pool));
            self.is_busy = others.as_secs_f64() > BUSY * elapsed.as_secs_f64();
            (self.looked, self.process, self.pool) = (now, process, pool);
        }
        self.is_busy
    }
}

/// A piece of work under way.
struct Working {
    load: Arc<Mutex<Load>>,
    began: Instant,
}

impl Working {
    fn new(load: Arc<Mutex<Load>>) -> Self {
        let began = Instant::now();
        locked(&load).under_way.push(began);
        Self { load, began }
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        let mut load = locked(&self.load);
        if let Some(at) = load.under_way.iter().position(|began| *began == self.began) {
            load.under_way.swap_remove(at);
        }
        load.done += self.began.elapsed();
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    #[tokio::test]
    async fn work_has_the_priority_of_the_process() {
        let ours = getpriority_process(None).unwrap();
        let its = BackgroundPool::new("test", &ThreadGroup::default())
            .run(|| getpriority_process(None).unwrap())
            .await;
        assert_eq!(its.unwrap(), ours);
    }

    #[test]
    fn a_busy_store_is_told_from_busy_work() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut load = Load::new(start);
        let used = |ms| load.process + Duration::from_millis(ms);
        let (first, second, third, fourth) = (used(100), used(150), used(300), used(310));
        // A piece of work has a core for itself.
        load.under_way.push(start);
        assert!(!load.store_is_busy(at(100), first));
        load.under_way.clear();
        load.done = Duration::from_millis(150);
        assert!(!load.store_is_busy(at(200), second));
        // Nothing is under way, and the process takes a core and a half.
        assert!(load.store_is_busy(at(300), third));
        assert!(load.store_is_busy(at(310), third), "it is not looked at so often");
        assert!(!load.store_is_busy(at(400), fourth));
    }

    #[tokio::test]
    async fn a_busy_store_has_half_of_the_cores() {
        let mut pool = BackgroundPool::new("test", &ThreadGroup::default());
        (pool.cores, pool.turns) = (4, Arc::new(Semaphore::new(4)));
        let left = |busy| {
            let mut load = locked(&pool.load);
            load.looked = Instant::now() + Duration::from_secs(3600);
            load.is_busy = busy;
            drop(load);
            let turns = Arc::clone(&pool.turns);
            pool.run(move || turns.available_permits())
        };
        assert_eq!(left(false).await.unwrap(), 3);
        assert_eq!(left(true).await.unwrap(), 2);
    }

    #[tokio::test]
    async fn work_that_panics_fails_alone() {
        let aside = BackgroundPool::new("test", &ThreadGroup::default());
        let failed = aside.run(|| panic!("as a broken invariant does")).await;
        assert!(failed.is_err());
        assert_eq!(aside.run(|| 7).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn work_waits_for_its_turn() {
        let aside = BackgroundPool::new("test", &ThreadGroup::default());
        let held = aside.hold().await;
        let mut work = std::pin::pin!(aside.run(|| 7));
        let pending =
            std::future::poll_fn(|cx| std::task::Poll::Ready(work.as_mut().poll(cx).is_pending()));
        assert!(pending.await, "all turns are taken");
        drop(held);
        assert_eq!(work.await.unwrap(), 7);
    }
}
