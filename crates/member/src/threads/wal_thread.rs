//! The WAL thread: it appends all queued writes, syncs once, and reports up to where the log is
//! durable.
//!
//! Syncing within the node's turn would save a wake-up. But a disk can hang at any sync, which would
//! then stop the timeouts of all calls.

use std::path::Path;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};
use std::{io, iter};

use etch_disk::wal::WalError;
use etch_os::{log_error, log_fatal, log_warn};
use etch_raft_node::LogWrite;
use etch_raft_node::driver::{LogStep, LogWriter};

use super::reclaim::Reclaimer;
use super::{Context, DiskThread, SLOW_SYNC_THRESHOLD};
use crate::lifecycle::Fatal;

struct WalThread<'a> {
    writer: LogWriter,
    reclaimer: Reclaimer,
    context: &'a Context,
}

/// Runs the WAL thread until the node is dropped and its writes are durable.
pub fn run(writer: LogWriter, writes: &Receiver<LogWrite>, context: &Context) {
    let reclaimer = Reclaimer::start(&context.lifecycle.threads);
    WalThread { writer, reclaimer, context }.serve(writes, context);
}

impl WalThread<'_> {
    /// Makes a write durable, together with all that are queued.
    fn write(&mut self, first: LogWrite, queue: &Receiver<LogWrite>) -> Result<(), WalError> {
        let Context { inbox, metrics, log, .. } = self.context;
        let began = Instant::now();
        let mut bytes = 0;
        for write in iter::once(first).chain(queue.try_iter()) {
            bytes += write.bytes();
            self.writer.push(write);
        }
        let encoding = began.elapsed();
        let mut appending = Duration::ZERO;
        let mut syncing = Duration::ZERO;
        while let Some(step) = self.writer.next_step() {
            let began = Instant::now();
            let report = if let LogStep::Purge(_) = step {
                self.reclaimer.purging(&mut self.writer, &step)?
            } else {
                self.writer.run(&step)?
            };
            let took = began.elapsed();
            match step {
                LogStep::SaveSnapshot(_) => metrics.snapshot_saved(encoding, took),
                LogStep::RecordSnapshot(..) | LogStep::Append(_) => appending += took,
                LogStep::Flush(_) => syncing = took,
                LogStep::Sync(_) => {
                    let took = syncing + took;
                    metrics.wal_synced(appending, took, bytes);
                    if took > SLOW_SYNC_THRESHOLD {
                        log_warn!(log, "slow fdatasync", "took" => took, "expected-duration" => SLOW_SYNC_THRESHOLD);
                    }
                }
                LogStep::Purge(_) => {}
            }
            if let Some(report) = report {
                inbox.push(report);
            }
        }
        Ok(())
    }
}

impl DiskThread for WalThread<'_> {
    type Work = LogWrite;

    fn work(&mut self, first: LogWrite, queue: &Receiver<LogWrite>) -> Result<(), Fatal> {
        self.write(first, queue).map_err(|error| {
            let error = error.to_string();
            log_error!(self.context.log, "failed to write the WAL", "error" => error);
            // etcd logs this message before it exits on the same failure.
            log_fatal!(self.context.log, "failed to save Raft hard state and entries", "error" => error);
            Fatal::Storage(error)
        })
    }

    fn file(&self) -> (&Path, io::Result<bool>) {
        (self.writer.wal().tail_path(), self.writer.wal().is_in_place())
    }
}
