//! The thread of the WAL: it takes all waiting writes, encodes them one after the other, syncs once, and reports up to
//! where the log is durable. Not here: the format (`etch_disk::wal`).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use etch_disk::fs::RealDisk;
use etch_disk::snap::Snapshotter;
use etch_disk::wal::{self, Wal, WalError};
use etch_host::logging::Logger;
use etch_host::{log_error, log_fatal, log_warn};
use etch_node::LogWrite;

use super::node_driver::SharedDriver;
use super::raft_snapshot;
use super::reclaim::Reclaimer;
use crate::inbox::Command;
use crate::lifecycle::{Fatal, Lifecycle};
use crate::metrics::Metrics;

/// A flush covers at most about this much: those who wait for the first write of it should not wait long.
const FLUSH_BYTES: usize = 4 << 20;

/// How often a thread looks whether the file that it writes is still the one in the data directory.
pub const LOOK: Duration = Duration::from_secs(1);

/// Fails where a path does not lead to the open file any more: whatever is acknowledged from then on would be gone after
/// a restart. A file system that does not answer is no reason.
pub fn require_in_place(
    in_place: io::Result<bool>,
    path: &Path,
    log: &Logger,
) -> Result<(), Fatal> {
    if !matches!(in_place, Ok(false)) {
        return Ok(());
    }
    let path = path.display().to_string();
    log_error!(log, "a file of the data directory was removed or replaced under the running server", "path" => path);
    Err(Fatal::Storage(format!("{path} was removed or replaced")))
}

/// The log, and what is kept of it.
pub struct LogWriter {
    /// The log.
    pub wal: Wal,
    /// Where raft snapshots are: the log goes back to the oldest.
    pub snapshots: Snapshotter,
    /// Segments kept (`--max-wals`); 0 keeps all.
    pub max_wals: usize,
    /// The metrics.
    pub metrics: Arc<Metrics>,
    /// The log that people read.
    pub log: Logger,
}

/// A flush that takes longer is logged, as in etcd.
const SLOW_SYNC: Duration = Duration::from_secs(1);

impl LogWriter {
    /// Makes this write and those that follow it durable.
    fn write(
        &mut self,
        first: LogWrite,
        mut more: impl FnMut() -> Option<LogWrite>,
    ) -> Result<Durable, WalError> {
        let mut durable = Durable { sequence: first.sequence, snapshot: None, bytes: 0 };
        let mut next = Some(first);
        let writing = Instant::now();
        while let Some(write) = next {
            durable.sequence = write.sequence;
            durable.bytes += write.bytes();
            if let Some(installed) = &write.install {
                // Before anything that counts on it: the store that it stands for is on disk already.
                let began = Instant::now();
                let file = raft_snapshot::encode(installed);
                let encoded = Instant::now();
                self.snapshots.save(&file).map_err(|e| WalError::Io {
                    path: self.snapshots.database(),
                    error: io::Error::other(e),
                })?;
                self.metrics.snapshot_saved(encoded - began, encoded.elapsed());
                self.wal.save_snapshot(installed.index, installed.term, &installed.conf_state)?;
                durable.snapshot = Some(installed.index);
            }
            self.wal.append(&write.batch)?;
            if let Some((index, term, conf_state)) = &write.snapshot {
                self.wal.save_snapshot(*index, *term, conf_state)?;
                durable.snapshot = Some(*index);
            }
            next = if durable.bytes < FLUSH_BYTES { more() } else { None };
        }
        let began = Instant::now();
        self.wal.sync()?;
        let took = began.elapsed();
        self.metrics.wal_synced(began - writing, took, durable.bytes);
        if took > SLOW_SYNC {
            log_warn!(self.log, "slow fdatasync", "took" => took, "expected-duration" => SLOW_SYNC);
        }
        Ok(durable)
    }

    /// Lets go of what lies before the snapshot, and removes the oldest files beyond the limit.
    fn release(&mut self, snapshot: u64, reclaimer: &Reclaimer) -> Result<(), WalError> {
        let oldest = self.snapshots.oldest_index().ok().flatten().unwrap_or(snapshot);
        self.wal.release_to(oldest.min(snapshot));
        let dir = self.wal.tail_path().parent().filter(|_| self.max_wals > 0);
        // If the directory cannot be read, the purge reports that.
        let all = dir.and_then(|dir| wal::segments(&RealDisk::new(), dir).ok()).unwrap_or_default();
        let surplus = all.iter().take(all.len().saturating_sub(self.max_wals));
        let paths = surplus.map(|segment| &segment.path);
        reclaimer.deleting(paths, || self.wal.purge(self.max_wals)).map(drop)
    }

    /// After a failed write the contents of the disk are unknown, and nothing more may be acknowledged.
    fn fatal(&self, error: &WalError) -> Fatal {
        log_error!(self.log, "failed to write the WAL", "error" => error.to_string());
        // The line that etcd ends with.
        log_fatal!(self.log, "failed to save Raft hard state and entries", "error" => error.to_string());
        Fatal::Storage(error.to_string())
    }
}

/// How far the log is durable.
struct Durable {
    /// The number of the last write.
    sequence: u64,
    /// A snapshot that was noted.
    snapshot: Option<u64>,
    /// The size of all writes.
    bytes: usize,
}

/// What the thread works with.
pub struct WalThread {
    /// The log.
    pub writer: LogWriter,
    /// What to write.
    pub writes: Receiver<LogWrite>,
    /// The node, which is told what is durable.
    pub driver: Arc<SharedDriver>,
    /// Told of failures.
    pub lifecycle: Arc<Lifecycle>,
}

impl WalThread {
    /// Runs until the node is gone, and makes all durable.
    pub fn run(mut self) {
        if let Err(fatal) = self.write_all() {
            self.lifecycle.fail(fatal);
        }
    }

    fn write_all(&mut self) -> Result<(), Fatal> {
        let (mut looked, reclaimer) = (Instant::now(), Reclaimer::start(&self.lifecycle.threads));
        loop {
            match self.writes.recv_timeout(LOOK) {
                Ok(first) => {
                    let written = self.writer.write(first, || self.writes.try_recv().ok());
                    let durable = written.map_err(|e| self.writer.fatal(&e))?;
                    self.driver.report(Command::LogWritten(durable.sequence));
                    if let Some(index) = durable.snapshot {
                        self.writer
                            .release(index, &reclaimer)
                            .map_err(|e| self.writer.fatal(&e))?;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            if looked.elapsed() >= LOOK {
                let writer = &self.writer;
                require_in_place(writer.wal.is_in_place(), writer.wal.tail_path(), &writer.log)?;
                looked = Instant::now();
            }
        }
        let writer = &mut self.writer;
        if let Err(error) = writer.wal.sync() {
            log_error!(writer.log, "failed to close the WAL", "error" => error.to_string());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::{process, thread};

    use etch_api::pb::raftpb::Entry;

    use super::*;
    use etch_config::Config;

    #[test]
    fn a_purged_segment_loses_its_name_at_once_and_its_space_later() {
        const SEGMENT: usize = 2 << 20;
        let dir = std::env::temp_dir().join(format!("etch-purge-{}", process::id()));
        fs::create_dir_all(&dir).unwrap();
        let (disk, wal_dir) = (Arc::new(RealDisk::without_flush()), dir.join("wal"));
        let options = wal::Options { segment_bytes: SEGMENT as u64, fill: 0 };
        let mut wal = Wal::create(disk.clone(), &wal_dir, b"", options).unwrap();
        let (first, oldest) = (wal.tail_path().to_owned(), File::open(wal.tail_path()).unwrap());
        let entries = vec![Entry::normal(1, 1, vec![0; SEGMENT].into())];
        wal.append(&wal::Batch { entries, hard_state: None }).unwrap();
        let mut writer = LogWriter {
            wal,
            snapshots: Snapshotter::new(disk, &dir),
            max_wals: 1,
            metrics: Arc::new(Metrics::new(&Config::default())),
            log: Logger::discard(),
        };
        let (reclaimer, began) = (Reclaimer::start(&Default::default()), Instant::now());
        writer.release(2, &reclaimer).unwrap();
        assert!(!first.exists());
        while oldest.metadata().unwrap().len() >= SEGMENT as u64 {
            assert!(began.elapsed() < Duration::from_secs(20), "it does not shrink");
            thread::yield_now();
        }
        fs::remove_dir_all(&dir).unwrap();
    }
}
