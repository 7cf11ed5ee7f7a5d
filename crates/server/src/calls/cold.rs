//! Cold reads: those whose values are not in the page cache. A page fault on a network thread would
//! hold up all its connections, so a read first runs there with `Paging::Refuse`, and continues on
//! a blocking thread if it has to wait.
//!
//! The blocking thread requests only the pages that it needs. Sorts by value, watch streams and a
//! sole voter's check of the values that a write depends on work in the same way. Applying entries,
//! and the reads and watches within locks and elections, wait for their pages instead.

use std::sync::Arc;

use etch_api::{Error, Status};
use etch_raft_node::requests::Step;
use etch_state::mvcc::IsCanceled;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::NetThreadState;

/// The maximum number of concurrent disk reads per network thread. This is enough to keep an SSD
/// busy; more reads would only delay WAL syncs.
const RUNNING_MAX: usize = 8;

/// Limits concurrent reads that miss the page cache. Each waiter belongs to a call, so the number
/// of calls bounds the queue.
pub struct ColdReads(Semaphore);

impl Default for ColdReads {
    fn default() -> Self {
        Self(Semaphore::new(RUNNING_MAX))
    }
}

/// The permit for one cold read.
pub struct ColdRead<'n> {
    _permit: SemaphorePermit<'n>,
}

impl NetThreadState {
    /// Waits for a permit to read from the disk, in the order of arrival.
    pub async fn cold_read(&self) -> ColdRead<'_> {
        self.member.metrics.server.cold_reads.add(1);
        ColdRead { _permit: self.cold_reads.0.acquire().await.expect("never closed") }
    }

    /// Runs a [`Step::CheckInputs`], and returns the next step. Returns any other step unchanged.
    pub async fn check_inputs(&self, step: Step) -> Result<Step, Status> {
        let Step::CheckInputs(inputs, write) = step else { return Ok(step) };
        let _permit = self.cold_read().await;
        let store = Arc::clone(&self.member.store);
        run_blocking(move |is_canceled| inputs.check_until(&store, is_canceled)).await??;
        Ok(*write)
    }
}

impl ColdRead<'_> {
    /// Runs the read on a blocking thread.
    pub async fn run<T: Send + 'static>(
        self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        Ok(run_blocking(|_| read()).await?)
    }
}

/// Runs a read on a blocking thread. Dropping the future cancels it.
pub async fn run_blocking<T: Send + 'static>(
    read: impl FnOnce(IsCanceled<'_>) -> T + Send + 'static,
) -> Result<T, Error> {
    let awaited = Arc::new(());
    let caller = Arc::downgrade(&awaited);
    let read = tokio::task::spawn_blocking(move || read(&|| caller.strong_count() == 0));
    read.await.map_err(|_| Error::Stopped)
}
