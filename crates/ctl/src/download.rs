//! Downloads a snapshot into a temporary file, which is renamed to the target once it is complete
//! and durable.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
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

/// The error for a temporary file that belongs to another download.
const IN_USE: &str = "another process is saving a snapshot to this file";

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
        let file = open_exclusively(&path).map_err(|e| {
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
        // If the file was deleted, another download may have created a file of the same name.
        let renamed = is_at(&self.file, &self.path).and_then(|is_ours| match is_ours {
            true => fs::rename(&self.path, target),
            false => Err(io::Error::other(IN_USE)),
        });
        renamed.map_err(|e| {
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
        if !self.is_committed && !matches!(is_at(&self.file, &self.path), Ok(false)) {
            // Ignore a failure here, so that the error that ended the download is reported.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Opens and empties a temporary file, unless another download is using it. That download would
/// otherwise go on writing to the file after this process has renamed the file and reported success.
fn open_exclusively(path: &Path) -> io::Result<File> {
    let file =
        OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    // Other errors of the lock are ignored, because some file systems have no locks.
    let is_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    // The other download may have renamed the file just before it released the lock.
    if is_locked || !is_at(&file, path)? {
        return Err(io::Error::other(IN_USE));
    }
    if file.metadata()?.len() > 0 {
        file.set_len(0)?;
    }
    Ok(file)
}

/// Whether `path` still names `file`.
fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    let (opened, named) = (file.metadata()?, fs::metadata(path)?);
    Ok((opened.dev(), opened.ino()) == (named.dev(), named.ino()))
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
    fn a_second_download_leaves_the_file_of_the_first_alone() {
        let dir = tempfile::tempdir().expect("a directory");
        let target = dir.path().join("backup.db");
        fs::write(dir.path().join("backup.db.part"), "left by a crash").expect("a file");
        let first = PartialFile::create(&target).expect("no process has the file");
        Piecewise::default().write_all(&first.file, b"first").expect("there is room");

        let refusal = PartialFile::create(&target).err().expect("the file is in use");
        assert!(refusal.to_string().contains("another process is saving"), "{refusal}");
        first.commit(&target).expect("the file is still there");
        assert_eq!(fs::read(&target).expect("a file"), b"first");
    }

    #[test]
    fn a_download_whose_file_was_deleted_does_not_commit_another_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let target = dir.path().join("backup.db");
        let first = PartialFile::create(&target).expect("no process has the file");
        fs::remove_file(first.path()).expect("a file");
        let second = PartialFile::create(&target).expect("a new file");

        assert!(first.commit(&target).is_err());
        second.commit(&target).expect("the file is still there");
    }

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
