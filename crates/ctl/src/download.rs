//! Downloads a snapshot into a temporary file, which is renamed to the target once it is complete
//! and durable.
//!
//! Each download has a temporary file of its own, so no download can write to another's result.
//! The files are not locked: locks are mandatory on SMB, and can hang on NFS.

use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
use std::io::{self, Read as _};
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
/// Precedes the random part of a temporary file's name: `TARGET.etch-0123abcd.part`.
const MARK: &str = ".etch-";
/// The most bytes of the target's name that fit into a temporary file's name of 255 bytes.
const STEM_BYTES_MAX: usize = 255 - MARK.len() - 8 - SUFFIX.len();
/// A temporary file of the same target is deleted if nothing was written to it for this long.
const REPLACED_AFTER: Duration = Duration::from_secs(60);
/// The temporary file of another target is deleted if nothing was written to it for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// The error for a temporary file that has disappeared.
const DELETED: &str = "it was deleted, perhaps by a later save to the same name";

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
    ///
    /// Deletes the temporary files that killed downloads have left. An earlier download to the same
    /// target then fails if it is stalled.
    pub fn create(target: &Path) -> anyhow::Result<Self> {
        remove_leftovers(target);
        let mut random = [0; 4];
        aws_lc_rs::rand::fill(&mut random).map_err(|_| anyhow!("could not get random bytes"))?;
        let random = u32::from_be_bytes(random);
        let path = directory_of(target).join(format!("{}{MARK}{random:08x}{SUFFIX}", stem(target)));
        let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        let file = opened.map_err(|e| {
            let part = with_suffix(target, SUFFIX);
            anyhow!("could not open {} ({})", part.display(), go::io_error("open", &part, &e))
        })?;
        Ok(Self { path, file, is_committed: false })
    }

    /// Returns the path of the temporary file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a snapshot into the file, verifies its checksum, and returns its size. Blocking
    /// writes are fine, because the connection runs on another thread.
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
        let stored = self.file.sync_all().and_then(|()| writer.finish(&self.file));
        stored.map_err(|e| DownloadError::Disk(text(e)))?;
        Ok(size)
    }

    /// Reads the filled file again, and fails unless it has the bytes that the member has sent.
    pub fn read_back(&self) -> io::Result<()> {
        let mut file = File::open(&self.path)?;
        let mut piece = vec![0; PIECE];
        let mut checksum = Checksum::new();
        while let got @ 1.. = file.read(&mut piece)? {
            checksum.add(&piece[..got]);
        }
        match checksum.is_right() {
            true => Ok(()),
            false => Err(io::Error::other("it differs from the bytes that were written")),
        }
    }

    /// Renames the temporary file to `target`.
    pub fn commit(mut self, target: &Path) -> anyhow::Result<()> {
        fs::rename(&self.path, target).map_err(|e| {
            let part = with_suffix(target, SUFFIX);
            let part = part.display();
            let why = match self.path.try_exists() {
                Ok(false) => DELETED.to_owned(),
                _ => go::io_error(&format!("rename {part}"), target, &e),
            };
            anyhow!("could not rename {part} to {} ({why})", target.display())
        })?;
        self.is_committed = true;
        let dir = directory_of(target);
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

/// Appends `suffix` to the name of `target`. Messages that etcd has too name the temporary file as
/// etcd does, with [`SUFFIX`] alone.
fn with_suffix(target: &Path, suffix: &str) -> PathBuf {
    let mut path = target.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

pub fn directory_of(target: &Path) -> &Path {
    target.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns the part of the target's name with which the names of its temporary files begin.
fn stem(target: &Path) -> String {
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    name[..name.floor_char_boundary(STEM_BYTES_MAX)].to_owned()
}

/// Returns the name of the target, if `name` is that of a [`PartialFile`].
pub fn target_of(name: &str) -> Option<&str> {
    let (target, random) = name.strip_suffix(SUFFIX)?.rsplit_once(MARK)?;
    (random.len() == 8 && random.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(target)
}

/// Deletes the temporary files in the directory of `target` to which no download writes any more.
/// Errors are ignored, because a leftover must not prevent a backup.
fn remove_leftovers(target: &Path) {
    let remove_if_idle = |path: &Path, limit: Duration| {
        let written = fs::symlink_metadata(path).and_then(|metadata| metadata.modified());
        if written.is_ok_and(|at| at.elapsed().is_ok_and(|idle| idle > limit)) {
            let _ = fs::remove_file(path);
        }
    };
    // etcd's tool uses this name.
    remove_if_idle(&with_suffix(target, SUFFIX), REPLACED_AFTER);
    let Ok(entries) = fs::read_dir(directory_of(target)) else { return };
    let own = stem(target);
    for entry in entries.map_while(Result::ok) {
        if let Some(of) = target_of(&entry.file_name().to_string_lossy()) {
            remove_if_idle(&entry.path(), if of == own { REPLACED_AFTER } else { ABANDONED_AFTER });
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
    fn two_downloads_to_one_name_both_succeed() {
        let dir = tempfile::tempdir().expect("a directory");
        let target = dir.path().join("é".repeat(125));
        let write = |part: &PartialFile, bytes: &[u8]| {
            Piecewise::default().write_all(&part.file, bytes).expect("there is room");
        };
        let first = PartialFile::create(&target).expect("a new file");
        let second = PartialFile::create(&target).expect("a new file");
        write(&second, b"second");
        write(&first, b"the first");

        first.commit(&target).expect("the file is still there");
        assert_eq!(fs::read(&target).expect("a file"), b"the first");
        second.commit(&target).expect("the file is still there");
        assert_eq!(fs::read(&target).expect("a file"), b"second");
    }

    #[test]
    fn only_the_files_of_killed_downloads_are_deleted() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = [
            ("a.db.etch-0123abcd.part", 1, false),
            ("a.db.etch-4567abcd.part", 0, true),
            ("a.db.part", 1, false),
            ("b.db.etch-0123abcd.part", 25, false),
            ("c.db.etch-0123abcd.part", 23, true),
            ("b.db.part", 25, true),
            ("a.db.etch-notes.part", 25, true),
            ("a.db", 25, true),
        ];
        for (name, hours, _) in files {
            let written = std::time::SystemTime::now() - Duration::from_secs(hours * 3600);
            let file = File::create(dir.path().join(name)).expect("a file");
            file.set_modified(written).expect("our file");
        }
        let _part = PartialFile::create(&dir.path().join("a.db")).expect("a new file");
        for (name, _, stays) in files {
            assert_eq!(dir.path().join(name).try_exists().ok(), Some(stays), "{name}");
        }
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
