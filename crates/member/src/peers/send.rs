//! Sends the database to a member that is too far behind to get log entries.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use etch_api::pb::raftpb::Message;
use etch_disk::backend::DatabaseReader;
use etch_disk::fs::RealDisk;
use etch_raft_node::comparison::OUTVOTED_TEXT;
use etch_raft_transport::{SnapshotSource, Transport};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use super::snapshot_threads;
use crate::files::has_room;
use crate::metrics::Metrics;
use crate::refusal::{Cause, Refusal};
use crate::thread_group::ThreadGroup;

/// The size of one read.
const PIECE_BYTES: usize = 256 << 10;
/// The number of pieces that are read ahead.
const READ_AHEAD_PIECES: usize = 4;

/// Sends databases to other members.
pub struct SnapshotSender {
    /// The connections to the other members.
    pub transport: Arc<Transport>,
    /// The metrics.
    pub metrics: Arc<Metrics>,
    /// The database's directory, in which a temporary copy may be made.
    pub dir: PathBuf,
    /// Starts the threads that read the database.
    pub threads: ThreadGroup,
    /// Tells whether the member refuses clients because a majority has other keys.
    pub refusal: Arc<Refusal>,
}

impl SnapshotSender {
    /// Begins to send a snapshot message and its database.
    pub fn send(&self, message: Message, file: DatabaseReader) {
        let source = match self.refusal.has(Cause::Difference) {
            // Data that differs from the majority's must not replace another member's correct data.
            true => DatabaseStream::failed(file.size(), OUTVOTED_TEXT),
            false => DatabaseStream::new(
                file,
                self.dir.clone(),
                Arc::clone(&self.metrics),
                &self.threads,
            ),
        };
        self.transport.send_snapshot(message, Box::new(source));
    }
}

/// The database file as it was after one commit, read ahead by a thread of its own.
pub(crate) struct DatabaseStream {
    size: u64,
    pieces: mpsc::Receiver<io::Result<Bytes>>,
}

impl DatabaseStream {
    fn failed(size: u64, why: &str) -> Self {
        let (sender, pieces) = mpsc::channel(1);
        // The queue is empty, so this succeeds.
        let _ = sender.try_send(Err(io::Error::other(why)));
        Self { size, pieces }
    }

    pub(crate) fn new(
        file: DatabaseReader,
        dir: PathBuf,
        metrics: Arc<Metrics>,
        threads: &ThreadGroup,
    ) -> Self {
        let size = file.size();
        let (sender, pieces) = mpsc::channel(READ_AHEAD_PIECES);
        let failed = sender.clone();
        let reading = snapshot_threads::spawn(threads, move || {
            let began = Instant::now();
            read(file, &dir, &sender);
            metrics.disk.backend_snapshot.observe(began.elapsed());
        });
        if let Err(error) = reading {
            // The queue is empty, so this succeeds.
            let _ = failed.try_send(Err(error));
        }
        Self { size, pieces }
    }
}

/// Reads until the end, or until the transfer is dropped. Over a slow link that may take hours, during which the old root
/// pins its pages and the file grows. So the rest is copied to a temporary file if that takes less space. It is copied
/// only under back pressure, since a receiver that gets nothing for some seconds times out. A receiver that takes nothing
/// at all causes no copy, because the transport ends its transfer.
fn read(mut file: DatabaseReader, dir: &Path, sender: &mpsc::Sender<io::Result<Bytes>>) {
    let disk = RealDisk::new().piecewise();
    let mut may_copy = true;
    let mut has_begun = false;
    while file.remaining() > 0 {
        let mut buf = BytesMut::zeroed(PIECE_BYTES);
        let read = file.read(&mut buf);
        buf.truncate(*read.as_ref().unwrap_or(&0));
        let has_failed = read.is_err();
        let mut piece = read.map(|_| buf.freeze());
        loop {
            piece = match sender.try_send(piece) {
                Ok(()) => break,
                Err(TrySendError::Closed(_)) => return,
                Err(TrySendError::Full(piece)) => piece,
            };
            let copies =
                may_copy && file.should_copy() && (has_begun || has_room(dir, file.remaining()));
            if !copies {
                if sender.blocking_send(piece).is_err() {
                    return;
                }
                break;
            }
            has_begun = true;
            // The disk may have filled up meanwhile.
            may_copy = file.copy_piece(&disk, dir).is_ok();
        }
        if has_failed {
            return;
        }
    }
}

impl SnapshotSource for DatabaseStream {
    fn size(&self) -> u64 {
        self.size
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        self.pieces.poll_recv(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use etch_disk::backend::{Backend as _, Batch, Bolt, Bucket, Options};
    use tokio::runtime::Builder;

    use super::*;
    use etch_config::Config;

    const MIB: usize = 1 << 20;

    /// The other member may be behind a slow link, and others write meanwhile.
    #[test]
    fn a_slow_receiver_does_not_make_the_file_grow() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(RealDisk::without_flush());
        let bolt = Bolt::open(disk, &dir.path().join("db"), Options::default()).unwrap();
        let rewrite = || {
            let mut batch = Batch::new();
            for key in 0..6_u8 {
                batch.put(Bucket::Key, [key], Bytes::from(vec![key; MIB]));
            }
            bolt.commit(&mut batch).unwrap();
        };
        rewrite();
        let file = DatabaseReader::new(Arc::clone(&bolt));
        while !file.should_copy() {
            assert!(bolt.size() < (60 * MIB) as u64);
            rewrite();
        }
        let metrics = Arc::new(Metrics::new(&Config::default()));
        let mut source =
            DatabaseStream::new(file, dir.path().to_owned(), metrics, &ThreadGroup::default());
        // The receiver reads nothing. The copy releases the snapshot, so that its pages are reused.
        let began = Instant::now();
        while bolt.open_reads() != Some(1) {
            assert!(began.elapsed() < Duration::from_secs(60), "the snapshot is still open");
            std::thread::yield_now();
        }
        let runtime = Builder::new_current_thread().build().unwrap();
        let mut next = || runtime.block_on(poll_fn(|cx| source.poll_next(cx)));
        let mut received = 0;
        while let Some(piece) = next() {
            received += piece.unwrap().len();
        }
        assert_eq!(received as u64, source.size());
    }
}
