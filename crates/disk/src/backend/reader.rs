//! Reading the whole database file as it was after one commit, to send it somewhere. Not here: where it goes, and how
//! fast it is taken there.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::{Backend, Bolt, Snapshot};
use crate::fs::{Disk, File, Open};

/// Bytes of pages that would be free but for readers of older roots, from which on the rest of the file is better
/// copied. A store at rest may be read for as long as it likes without a copy.
const HELD: u64 = 32 << 20;
/// The held pages must also exceed the rest divided by this. A large store is read for minutes, and a copy of it would
/// take far more space and writes than it saves.
const HELD_SHARE: u64 = 4;
/// Bytes that are copied at a time.
const PIECE: usize = 1 << 20;

/// Reads a database file from its beginning to its end, while commits go on. What it reads is a whole database that
/// holds just the newest root as of the beginning.
///
/// That root keeps its pages from being used again, so the file that is served grows while this is read. Where it comes
/// to [much](Self::holds_space), [`copy_rest`](Self::copy_rest) lets go of the root.
pub struct DatabaseReader {
    bolt: Arc<Bolt>,
    /// None once the rest of it is copied.
    root: Option<Snapshot>,
    copied: Option<Copied>,
    at: u64,
    len: u64,
}

/// What was left of the root from an offset on, in a file without a name.
struct Copied {
    file: Arc<dyn File>,
    from: u64,
    /// So far it is there.
    to: u64,
    buf: Vec<u8>,
}

impl DatabaseReader {
    /// Begins to read what is committed now.
    pub fn new(bolt: Arc<Bolt>) -> Self {
        let root = bolt.snapshot();
        Self { bolt, at: 0, len: root.size(), root: Some(root), copied: None }
    }

    /// The root that is read, until the rest of it is copied.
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

    /// Reads the next bytes and says how many: 0 at the end alone.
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

    /// Whether this keeps so much of the file from being used again that the rest is better copied. Ask it from time to
    /// time, also while the reader of the bytes keeps this waiting.
    pub fn holds_space(&self) -> bool {
        self.root.is_some() && self.bolt.held_bytes() > HELD.max(self.remaining() / HELD_SHARE)
    }

    /// Whether a copy of the rest takes less room than this keeps, or has begun: for a reader that copies only where
    /// the file would grow beyond any bound.
    pub fn holds_more_than_rest(&self) -> bool {
        let has_begun = self.copied.is_some() && self.root.is_some();
        has_begun || self.holds_space() && self.bolt.held_bytes() > self.remaining()
    }

    /// Copies what is still to be read into a file without a name in this directory, and lets go of the root. An error
    /// changes nothing: there may be no room for a copy.
    pub fn copy_rest(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        while self.root.is_some() {
            self.copy_piece(disk, dir)?;
        }
        Ok(())
    }

    /// The same in pieces, for a reader that must not pause for so long: it can read on between two of them.
    pub fn copy_piece(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let Some(root) = &self.root else { return Ok(()) };
        let mut copied = match self.copied.take() {
            Some(copied) => copied,
            None => {
                let (file, buf) = (nameless(disk, dir)?, vec![0; PIECE]);
                Copied { file, from: self.at, to: self.at, buf }
            }
        };
        // What was read meanwhile is not needed any more.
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

/// A new file whose room is given back with the last handle.
fn nameless(disk: &dyn Disk, dir: &Path) -> io::Result<Arc<dyn File>> {
    /// Tells the files of two copies apart in the moment in which they have names.
    static NUMBER: AtomicUsize = AtomicUsize::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    // A start removes what begins with `tmp`, should the process end before the next line.
    let path: PathBuf = dir.join(format!("tmp.snapshot.{}.{number}", std::process::id()));
    let file = disk.open(&path, Open::Create)?;
    disk.remove(&path)?;
    Ok(file)
}
