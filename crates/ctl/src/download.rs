//! Writes a snapshot to a temporary file, which gets its name once it is complete and durable. Not here: which member
//! sends it (`snapshot`, `backup`).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etch_cli::progress::Progress;
use etch_client::Snapshot;
use etch_gotext as go;
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncReadExt as _;

/// Bytes of the digest at a snapshot's end, and what the rest is a multiple of.
const DIGEST: u64 = 32;
const SECTOR: u64 = 512;
/// Bytes copied at a time.
const PIECE: usize = 1 << 20;

/// What a temporary file has at the end of its name.
pub const SUFFIX: &str = ".part";

/// Why a download failed.
pub enum Broken {
    /// The member or the connection; another member may work.
    Source(String),
    /// The local file.
    Disk(String),
}

/// A temporary file. It is deleted when it is dropped, unless it was committed.
pub struct Part {
    path: PathBuf,
    file: File,
    is_committed: bool,
}

impl Part {
    /// Creates it next to `target`, for the owner only: a snapshot has all keys and password hashes.
    pub fn create(target: &Path) -> Result<Self, String> {
        let mut path = target.as_os_str().to_owned();
        path.push(SUFFIX);
        let path = PathBuf::from(path);
        let file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path);
        let file = file.map_err(|e| {
            format!("could not open {} ({})", path.display(), go::io_error("open", &path, &e))
        })?;
        Ok(Self { path, file, is_committed: false })
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a snapshot into it, checks the checksum, and returns the size. Writes block: the thread has no other work.
    pub async fn fill(
        &mut self,
        mut from: Snapshot,
        stall_timeout: Duration,
    ) -> Result<u64, Broken> {
        let text = |e: io::Error| format!("could not write snapshot: {e}");
        let (mut piece, mut size, mut checksum) = (vec![0; PIECE], 0, Checksum::default());
        let mut progress: Option<Progress> = None;
        loop {
            let read = tokio::time::timeout(stall_timeout, from.read(&mut piece)).await;
            let read = read.map_err(|_| stalled(stall_timeout))?;
            let got = read.map_err(|e| Broken::Source(text(e)))?;
            if got == 0 {
                break;
            }
            self.file.write_all(&piece[..got]).map_err(|e| Broken::Disk(text(e)))?;
            checksum.add(&piece[..got]);
            size += got as u64;
            let all = from.remaining() + size;
            progress.get_or_insert_with(|| Progress::new("saving", Some(all))).add(got as u64);
        }
        let damaged = |what| Err(Broken::Source(format!("sha256 checksum {what} [bytes: {size}]")));
        if size % SECTOR != DIGEST {
            return damaged("not found");
        }
        if !checksum.is_right() {
            return damaged("does not match: the snapshot is damaged");
        }
        self.file.sync_all().map_err(|e| Broken::Disk(text(e)))?;
        Ok(size)
    }

    /// Renames it to `target`.
    pub fn commit(mut self, target: &Path) -> Result<(), String> {
        fs::rename(&self.path, target).map_err(|e| {
            let part = self.path.display();
            let why = go::io_error(&format!("rename {part}"), target, &e);
            format!("could not rename {part} to {} ({why})", target.display())
        })?;
        self.is_committed = true;
        let dir = target.parent().filter(|dir| !dir.as_os_str().is_empty());
        // The name should survive a power failure too, but not every file system can sync a directory.
        let _ = File::open(dir.unwrap_or(Path::new("."))).and_then(|dir| dir.sync_all());
        Ok(())
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if !self.is_committed {
            // The error that has ended the download is the one to report.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The failure of a member that has sent nothing for this long.
pub fn stalled(timeout: Duration) -> Broken {
    Broken::Source(format!("the download stalled for {}", go::duration(timeout)))
}

/// Checks a stream that ends with the SHA-256 of the bytes before.
#[derive(Default)]
struct Checksum {
    sum: Sha256,
    /// The last bytes so far, which may be the digest.
    tail: Vec<u8>,
}

impl Checksum {
    fn add(&mut self, piece: &[u8]) {
        self.tail.extend_from_slice(piece);
        let data = self.tail.len().saturating_sub(DIGEST as usize);
        self.sum.update(&self.tail[..data]);
        self.tail.drain(..data);
    }

    fn is_right(&self) -> bool {
        self.sum.clone().finalize()[..] == self.tail[..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_found_however_the_stream_is_divided() {
        let good = [&[7; 100][..], &Sha256::digest([7; 100])[..]].concat();
        for (piece, damaged) in [(1, 0), (31, 99), (33, 100), (200, 131)] {
            let is_right = |stream: &[u8]| {
                let mut checksum = Checksum::default();
                stream.chunks(piece).for_each(|piece| checksum.add(piece));
                checksum.is_right()
            };
            let mut bad = good.clone();
            bad[damaged] ^= 1;
            assert!(is_right(&good) && !is_right(&bad), "{piece}");
        }
    }
}
