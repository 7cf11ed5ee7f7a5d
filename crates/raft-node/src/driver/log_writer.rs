//! The order in which the node's log writes reach the disk.

use std::collections::VecDeque;
use std::io;

use etch_api::pb::raftpb::{ConfState, Snapshot};
use etch_disk::snap::Snapshotter;
use etch_disk::wal::{Batch, Wal, WalError};

use super::{Command, encode};
use crate::LogWrite;

/// A step of writing the log.
#[derive(Debug)]
pub enum LogStep {
    /// Save the `.snap` file of the leader's snapshot.
    SaveSnapshot(Snapshot),
    /// Record durably that there is a snapshot with this index, term and configuration.
    RecordSnapshot(u64, u64, ConfState),
    /// Encode entries and hard state.
    Append(Batch),
    /// Pass the writes up to this sequence number to the kernel.
    Flush(u64),
    /// Make the writes up to this sequence number durable.
    Sync(u64),
    /// Delete the surplus segments, unless the snapshot at this index needs them.
    Purge(u64),
}

/// Turns log writes into steps, and runs them.
pub struct LogWriter {
    wal: Wal,
    snapshots: Snapshotter,
    max_segments: usize,
    steps: VecDeque<LogStep>,
    /// The number of the last write, until its flush begins.
    unflushed: Option<u64>,
    /// The index of the last snapshot that this writer has recorded, or 0.
    recorded: u64,
    /// The value of `recorded` and the number of the last segment at the last purge.
    purged_at: (u64, u64),
}

impl LogWriter {
    /// Keeps `max_segments` segments (`--max-wals`), and more if the newest snapshot needs them; 0 keeps all.
    pub fn new(wal: Wal, snapshots: Snapshotter, max_segments: usize) -> Self {
        Self {
            purged_at: (0, wal.tail_seq()),
            wal,
            snapshots,
            max_segments,
            steps: VecDeque::new(),
            unflushed: None,
            recorded: 0,
        }
    }

    /// Returns the underlying WAL.
    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Queues a write. It encodes the snapshot, if there is one, and does not touch the disk.
    pub fn push(&mut self, write: LogWrite) {
        // The order matters for recovery: first the `.snap` file, then its WAL record, then the
        // entries that follow the snapshot.
        if let Some(leaders) = write.install {
            self.steps.push_back(LogStep::SaveSnapshot(encode(&leaders)));
            let record = LogStep::RecordSnapshot(leaders.index, leaders.term, leaders.conf_state);
            self.steps.push_back(record);
        }
        self.steps.push_back(LogStep::Append(write.batch));
        if let Some((index, term, conf_state)) = write.snapshot {
            self.steps.push_back(LogStep::RecordSnapshot(index, term, conf_state));
        }
        self.unflushed = Some(write.sequence);
    }

    /// The step to [run](Self::run) next. Writes that are queued by now share one sync.
    pub fn next_step(&mut self) -> Option<LogStep> {
        self.steps.pop_front().or_else(|| self.unflushed.take().map(LogStep::Flush))
    }

    /// Runs a step. Returns the command for the node if writes have become durable.
    pub fn run<T>(&mut self, step: &LogStep) -> Result<Option<Command<T>>, WalError> {
        match step {
            LogStep::SaveSnapshot(snapshot) => {
                self.snapshots.save(snapshot).map_err(|error| WalError::Io {
                    path: self.snapshots.database(),
                    error: io::Error::other(error),
                })?;
            }
            LogStep::RecordSnapshot(index, term, conf_state) => {
                self.wal.save_snapshot(*index, *term, conf_state)?;
                self.recorded = *index;
            }
            LogStep::Append(batch) => self.wal.append(batch)?,
            LogStep::Flush(sequence) => {
                self.wal.flush()?;
                self.steps.push_front(LogStep::Sync(*sequence));
            }
            LogStep::Sync(sequence) => {
                self.wal.sync()?;
                // Purge only after the sync, because recovery ignores a snapshot until a durable
                // hard state commits it.
                let now = (self.recorded, self.wal.tail_seq());
                if self.purged_at != now {
                    self.purged_at = now;
                    self.steps.push_front(LogStep::Purge(self.recorded));
                }
                return Ok(Some(Command::LogWritten(*sequence)));
            }
            LogStep::Purge(index) => {
                self.wal.release_to(*index);
                self.wal.purge(self.max_segments)?;
            }
        }
        Ok(None)
    }
}
