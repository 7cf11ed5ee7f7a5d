//! Downloads a snapshot into a temporary file, which is renamed to the target once it is complete
//! and durable.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use aws_lc_rs::digest::{self, SHA256};
use etch_cli::progress::Progress;
use etch_client::Snapshot;
use etch_gotext as go;
use etch_piecewise::Piecewise;
use tokio::io::AsyncReadExt as _;

/// The length in bytes of the SHA-256 digest at the end of a snapshot.
const DIGEST: u64 = 32;
/// The length of a snapshot's data, without the digest, is a multiple of this number of bytes.
const SECTOR: u64 = 512;
/// Bytes copied at a time.
const PIECE: usize = 1 << 20;

/// The suffix of a temporary file's name.
pub const SUFFIX: &str = ".part";

/// Why a download failed.
pub enum DownloadError {
    /// The member or the connection failed. Another member may work.
    Source(String),
    /// Writing the local file failed.
    Disk(String),
}

/// A temporary file. It is deleted when it is dropped, unless it was committed.
pub struct PartialFile {
    path: PathBuf,
    file: File,
    is_committed: bool,
}

impl PartialFile {
    /// Creates the temporary file next to `target`. Only the owner can read the file, because a
    /// snapshot contains all keys and password hashes.
    pub fn create(target: &Path) -> anyhow::Result<Self> {
        let mut path = target.as_os_str().to_owned();
        path.push(SUFFIX);
        let path = PathBuf::from(path);
        let file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path);
        let file = file.map_err(|e| {
            anyhow!("could not open {} ({})", path.display(), go::io_error("open", &path, &e))
        })?;
        Ok(Self { path, file, is_committed: false })
    }

    /// Returns the path of the temporary file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a snapshot into the file, verifies its checksum, and returns its size. Blocking
    /// writes are fine, because the thread has no other work.
    pub async fn fill(
        &mut self,
        mut from: Snapshot,
        stall_timeout: Duration,
    ) -> Result<u64, DownloadError> {
        let text = |e: io::Error| format!("could not write snapshot: {e}");
        let mut piece = vec![0; PIECE];
        let writer = Piecewise::default();
        let mut size = 0;
        let mut checksum = Checksum::new();
        let mut progress: Option<Progress> = None;
        loop {
            let read = tokio::time::timeout(stall_timeout, from.read(&mut piece)).await;
            let read = read.map_err(|_| stalled(stall_timeout))?;
            let got = read.map_err(|e| DownloadError::Source(text(e)))?;
            if got == 0 {
                break;
            }
            writer
                .write_all(&self.file, &piece[..got])
                .map_err(|e| DownloadError::Disk(text(e)))?;
            checksum.add(&piece[..got]);
            size += got as u64;
            let all = from.remaining() + size;
            progress.get_or_insert_with(|| Progress::new("saving", Some(all))).add(got as u64);
        }
        let damaged =
            |what| Err(DownloadError::Source(format!("sha256 checksum {what} [bytes: {size}]")));
        if size % SECTOR != DIGEST {
            return damaged("not found");
        }
        if !checksum.is_right() {
            return damaged("does not match: the snapshot is damaged");
        }
        self.file.sync_all().map_err(|e| DownloadError::Disk(text(e)))?;
        Ok(size)
    }

    /// Renames the temporary file to `target`.
    pub fn commit(mut self, target: &Path) -> anyhow::Result<()> {
        fs::rename(&self.path, target).map_err(|e| {
            let part = self.path.display();
            let why = go::io_error(&format!("rename {part}"), target, &e);
            anyhow!("could not rename {part} to {} ({why})", target.display())
        })?;
        self.is_committed = true;
        let dir = target.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new("."));
        // Sync the directory to make the rename durable. Not every file system can do that, and a
        // user may be allowed to write to a directory but not to open it.
        match File::open(dir).and_then(|dir| dir.sync_all()) {
            Err(e) if !matches!(e.kind(), InvalidInput | PermissionDenied | Unsupported) => {
                Err(anyhow!(go::io_error("sync", dir, &e)))
            }
            _ => Ok(()),
        }
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.is_committed {
            // Ignore a failure here, so that the error that ended the download is reported.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Returns the error for a member that has sent no data for `timeout`.
pub fn stalled(timeout: Duration) -> DownloadError {
    DownloadError::Source(format!("the download stalled for {}", go::duration(timeout)))
}

/// Checks a stream that ends with the SHA-256 of the bytes before.
struct Checksum {
    sum: digest::Context,
    /// The last bytes so far, which may be the digest.
    tail: Vec<u8>,
}

impl Checksum {
    fn new() -> Self {
        Self { sum: digest::Context::new(&SHA256), tail: Vec::new() }
    }

    fn add(&mut self, piece: &[u8]) {
        self.tail.extend_from_slice(piece);
        let data = self.tail.len().saturating_sub(DIGEST as usize);
        self.sum.update(&self.tail[..data]);
        self.tail.drain(..data);
    }

    fn is_right(&self) -> bool {
        self.sum.clone().finish().as_ref() == self.tail
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_found_however_the_stream_is_divided() {
        let good = [&[7; 100][..], digest::digest(&SHA256, &[7; 100]).as_ref()].concat();
        for (piece, damaged) in [(1, 0), (31, 99), (33, 100), (200, 131)] {
            let is_right = |stream: &[u8]| {
                let mut checksum = Checksum::new();
                stream.chunks(piece).for_each(|piece| checksum.add(piece));
                checksum.is_right()
            };
            let mut bad = good.clone();
            bad[damaged] ^= 1;
            assert!(is_right(&good) && !is_right(&bad), "{piece}");
        }
    }
}
