//! The node, apply, WAL and backend threads. They run the steps of `etch_raft_node::driver`, and add
//! queues, metrics and log lines.

pub mod backend_thread;
mod job_metrics;
pub mod node_driver;
pub mod notes;
mod reclaim;
pub mod shared_driver;
pub mod wal_thread;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use etch_os::log_error;
use etch_os::logging::Logger;
use etch_raft_node::Identity;

use crate::clock::Clock;
use crate::disk_work::DiskWork;
use crate::inbox::Inbox;
use crate::lifecycle::{Fatal, Lifecycle};
use crate::metrics::Metrics;

/// The interval at which the node learns which members are reachable.
const CONNECTIONS_POLL_INTERVAL_MS: u64 = 100;
/// The interval at which a disk thread checks that its file is still in the data directory.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A sync of the log that takes longer is logged, as in etcd.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_secs(1);

/// The parts of a member that all these threads use.
pub struct Context {
    /// The ids of the member and its cluster.
    pub identity: Identity,
    /// The node's command queue.
    pub inbox: Arc<Inbox>,
    /// Receives failures, and this member's removal from the cluster.
    pub lifecycle: Arc<Lifecycle>,
    /// The metrics.
    pub metrics: Arc<Metrics>,
    /// Counts the disk threads that are working.
    pub disk_work: Arc<DiskWork>,
    /// The member's clock.
    pub clock: Clock,
    /// The logger.
    pub log: Logger,
}

/// A thread that writes one file of the data directory.
trait DiskThread: Sized {
    /// An item of the thread's work queue.
    type Work;

    fn work(&mut self, work: Self::Work, queue: &Receiver<Self::Work>) -> Result<(), Fatal>;

    /// The file's path, and whether the path still refers to the open file.
    fn file(&self) -> (&Path, io::Result<bool>);

    /// Works until the node is dropped, or the first failure.
    fn serve(mut self, queue: &Receiver<Self::Work>, context: &Context) {
        let mut checked = Instant::now();
        let fatal = loop {
            let work = queue.recv_timeout(FILE_POLL_INTERVAL);
            match work.map(|work| context.disk_work.run(|| self.work(work, queue))) {
                // Creating a file in a directory that is gone can fail before the check below runs.
                Ok(Err(_)) if matches!(self.file().0.try_exists(), Ok(false)) => {
                    break lost_file(self.file().0, context);
                }
                Ok(Err(fatal)) => break fatal,
                Ok(Ok(())) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if checked.elapsed() < FILE_POLL_INTERVAL {
                continue;
            }
            etch_os::allocator::release_if_due();
            // Writes to a deleted or replaced file would be lost at a restart. An error of the
            // check proves nothing.
            if let (path, Ok(false)) = self.file() {
                break lost_file(path, context);
            }
            checked = Instant::now();
        };
        context.lifecycle.fail(fatal);
    }
}

/// Logs and records that the file at `path` is gone, and returns the failure.
fn lost_file(path: &Path, context: &Context) -> Fatal {
    let path = path.display().to_string();
    log_error!(
        context.log,
        "a file of the data directory was removed or replaced under the running server",
        "path" => path,
    );
    context.lifecycle.set_lost_files();
    Fatal::Storage(format!("{path} was removed or replaced"))
}
