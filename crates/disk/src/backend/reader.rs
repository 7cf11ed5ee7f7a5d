//! Streams a consistent copy of the whole database file, for sending to a peer or a client.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::{Backend, Bolt, Snapshot};
use crate::fs::{Disk, File, Open};

/// The unread part of a snapshot is not copied until the live file has grown by more than this.
const GROWTH_MIN: u64 = 32 << 20;
/// Bytes that are copied at a time.
const PIECE: usize = 1 << 20;

/// Reads the database sequentially while commits continue. The bytes form a complete database file
/// with the state at the time when the reader was created.
///
/// The reader's snapshot keeps pages from being reused, so the live file grows in the meantime.
/// When [`should_copy`](Self::should_copy) returns true, call [`copy_rest`](Self::copy_rest) to
/// release the snapshot.
pub struct DatabaseReader {
    bolt: Arc<Bolt>,
    /// The snapshot being read, or `None` once its unread part has been copied to a temporary file.
    root: Option<Snapshot>,
    copied: Option<Copied>,
    at: u64,
    len: u64,
}

/// An unlinked temporary file that holds the snapshot's bytes starting at the offset `from`.
struct Copied {
    file: Arc<dyn File>,
    from: u64,
    /// The offset in the snapshot up to which the bytes have been copied.
    to: u64,
    buf: Vec<u8>,
}

impl DatabaseReader {
    /// Creates a reader for the latest commit.
    pub fn new(bolt: Arc<Bolt>) -> Self {
        let root = bolt.snapshot();
        Self { bolt, at: 0, len: root.size(), root: Some(root), copied: None }
    }

    /// Returns the snapshot being read, or `None` once its unread part has been copied.
    pub fn root(&self) -> Option<&Snapshot> {
        self.root.as_ref()
    }

    /// Bytes of the whole file.
    pub fn size(&self) -> u64 {
        self.len
    }

    /// Bytes that are still to be read.
    pub fn remaining(&self) -> u64 {
        self.len - self.at
    }

    /// Reads the next bytes into `buf`, and returns their number. Returns 0 only at the end.
    pub fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = match (&self.root, &self.copied) {
            (Some(root), _) => root.read_at(self.at, buf)?,
            (None, Some(copied)) => copied.file.read_at(buf, self.at - copied.from)?,
            (None, None) => 0,
        };
        if read == 0 && !buf.is_empty() && self.at < self.len {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the database ended early"));
        }
        self.at += read as u64;
        Ok(read)
    }

    /// Returns by how many bytes the live file has grown since the reader was created, or 0 once the
    /// reader pins no pages.
    pub fn growth(&self) -> u64 {
        self.root.as_ref().map_or(0, |_| self.bolt.size().saturating_sub(self.len))
    }

    /// Returns whether the unread part should be copied, because the live file has grown by more
    /// than the copy would take, or because a copy has begun. Pinned pages alone are no reason: a
    /// compaction frees many pages at once, and they take no new space.
    ///
    /// Poll this periodically, even while the receiver of the bytes is stalled.
    pub fn should_copy(&self) -> bool {
        let has_begun = self.root.is_some() && self.copied.is_some();
        has_begun || self.growth() > GROWTH_MIN.max(self.remaining())
    }

    /// Copies the unread part to an unlinked temporary file in `dir`, and releases the snapshot.
    /// After an error, such as a full disk, the reader continues to use the snapshot.
    pub fn copy_rest(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        while self.root.is_some() {
            self.copy_piece(disk, dir)?;
        }
        Ok(())
    }

    /// Like [`Self::copy_rest`], but copies at most 1 MiB per call, so that the caller can keep
    /// reading in between.
    pub fn copy_piece(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let Some(root) = &self.root else { return Ok(()) };
        let mut copied = match self.copied.take() {
            Some(copied) => copied,
            None => {
                let file = nameless(disk, dir)?;
                let buf = vec![0; PIECE];
                Copied { file, from: self.at, to: self.at, buf }
            }
        };
        // Skip the bytes that the caller has read since the last call.
        copied.to = copied.to.max(self.at);
        if copied.to < self.len {
            let read = root.read_at(copied.to, &mut copied.buf)?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            copied.file.write_at(&copied.buf[..read], copied.to - copied.from)?;
            copied.to += read as u64;
        }
        if copied.to == self.len {
            copied.buf = Vec::new();
            self.root = None;
        }
        self.copied = Some(copied);
        Ok(())
    }
}

/// Creates and unlinks a file, so that its space is freed when the last handle is closed.
fn nameless(disk: &dyn Disk, dir: &Path) -> io::Result<Arc<dyn File>> {
    /// Keeps the file names of concurrent copies distinct until they are unlinked.
    static NUMBER: AtomicUsize = AtomicUsize::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    // If the process dies before the unlink, the next startup removes files that begin with `tmp`.
    let path: PathBuf = dir.join(format!("tmp.snapshot.{}.{number}", std::process::id()));
    let file = disk.open(&path, Open::Create)?;
    disk.remove(&path)?;
    Ok(file)
}
