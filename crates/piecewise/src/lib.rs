//! Incremental writeback of a large file: each piece goes to the disk as soon as it is written. A
//! sync of a WAL on the same disk then waits for one piece at most. Behind the writeback of the
//! whole file, it would wait for seconds. That also holds for a temporary file that is never
//! synced, because the kernel writes it back by itself.
//!
//! This is a crate of its own because `etchctl` needs it, and must not depend on `etch-disk`.

use std::fs::File;
use std::io::ErrorKind::{InvalidInput, Unsupported};
use std::io::{self, Write as _};
use std::os::fd::IntoRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The size of a piece: an SSD writes it in about a millisecond.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// The file is synced after this many bytes, since writeback does nothing on some file systems. Not after each
/// piece: a sync also writes the file's metadata and flushes the device's cache, which doubles its time.
const SYNC_BYTES: u64 = 4 * WRITEBACK_BYTES;

/// Writes to one regular file, and waits for the disk after each piece.
///
/// The caller must still sync the file at the end to make it durable. Treat an error like a failed
/// sync: the kernel reports a failed writeback only once.
#[derive(Default)]
pub struct Piecewise {
    written: AtomicU64,
    is_on_fuse: OnceLock<bool>,
}

/// A step of a piecewise write.
#[derive(Debug, PartialEq)]
enum Step<'a> {
    Write(&'a [u8]),
    WriteBack,
    Sync,
}

impl Piecewise {
    /// Writes all of `bytes` at the file's current position.
    pub fn write_all(&self, mut file: &File, bytes: &[u8]) -> io::Result<()> {
        self.steps(bytes, |step| match step {
            Step::Write(piece) => file.write_all(piece),
            Step::WriteBack => write_back(file),
            Step::Sync => self.sync(file),
        })
    }

    /// Writes all of `bytes` at `offset`.
    pub fn write_all_at(&self, file: &File, bytes: &[u8], mut offset: u64) -> io::Result<()> {
        self.steps(bytes, |step| match step {
            Step::Write(piece) => {
                file.write_all_at(piece, offset).map(|()| offset += piece.len() as u64)
            }
            Step::WriteBack => write_back(file),
            Step::Sync => self.sync(file),
        })
    }

    /// Returns the error that closing the file would report. Call this after a sync, because
    /// some mounted buckets ignore syncs, and upload the file only when a descriptor is closed.
    pub fn finish(&self, file: &File) -> io::Result<()> {
        if self.is_on_fuse(file) { close(file.try_clone()?) } else { Ok(()) }
    }

    fn is_on_fuse(&self, file: &File) -> bool {
        *self.is_on_fuse.get_or_init(|| is_on_fuse(file))
    }

    /// Syncs the file, except on FUSE. A mounted bucket uploads the whole file at each sync.
    fn sync(&self, file: &File) -> io::Result<()> {
        match self.is_on_fuse(file) {
            true => write_back(file),
            false => skip_unsupported(file.sync_data()),
        }
    }

    /// Calls `run` for each step of a write, until a step fails.
    fn steps<'a>(
        &self,
        mut bytes: &'a [u8],
        mut run: impl FnMut(Step<'a>) -> io::Result<()>,
    ) -> io::Result<()> {
        while !bytes.is_empty() {
            let before = self.written.load(Ordering::Relaxed);
            let room = WRITEBACK_BYTES - before % WRITEBACK_BYTES;
            let (piece, rest) = bytes.split_at(bytes.len().min(room as usize));
            run(Step::Write(piece))?;
            let written = before + piece.len() as u64;
            self.written.store(written, Ordering::Relaxed);
            if written.is_multiple_of(SYNC_BYTES) {
                run(Step::Sync)?;
            } else if written.is_multiple_of(WRITEBACK_BYTES) {
                run(Step::WriteBack)?;
            }
            bytes = rest;
        }
        Ok(())
    }
}

/// Whether a FUSE program serves the file.
#[cfg(target_os = "linux")]
fn is_on_fuse(file: &File) -> bool {
    const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;
    rustix::fs::fstatfs(file).is_ok_and(|found| found.f_type == FUSE_SUPER_MAGIC)
}

/// Whether a FUSE program serves the file. The types have names such as `macfuse`.
#[cfg(not(target_os = "linux"))]
fn is_on_fuse(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|found| {
        found.f_fstypename.map(|c| c as u8).windows(4).any(|part| part == b"fuse")
    })
}

/// Closes a file. Dropping the file would ignore an error.
#[allow(unsafe_code, reason = "std has no close that returns its error")]
fn close(file: File) -> io::Result<()> {
    // SAFETY: `into_raw_fd` gives up the descriptor, so nothing else uses or closes it.
    let result = unsafe { libc::close(file.into_raw_fd()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Ignores the error of a file system that cannot sync at all. A caller that needs the file to be
/// durable gets that error from its own sync.
fn skip_unsupported(synced: io::Result<()>) -> io::Result<()> {
    match synced {
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported) => Ok(()),
        synced => synced,
    }
}

/// Writes the file's dirty pages to the device, and waits for them. This makes nothing durable.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "rustix does not have this call")]
fn write_back(file: &File) -> io::Result<()> {
    use std::os::fd::AsRawFd as _;

    // The length 0 selects the whole file.
    // SAFETY: the call takes numbers and no memory, and the descriptor is open as long as `file` lives.
    let call = |flags| unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
    if call(libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER) == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    // Ignore the error if the system call is unavailable. A call without flags is a no-op, so
    // it fails only if a sandbox blocks it. Any other error must be returned: the kernel
    // reports a failed write only once, so a later sync would succeed.
    if error.kind() == Unsupported || call(0) != 0 { Ok(()) } else { Err(error) }
}

/// Does nothing, because only Linux has a writeback without a sync.
#[cfg(not(target_os = "linux"))]
fn write_back(_: &File) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn each_piece_goes_to_the_disk_and_some_are_synced() {
        let writer = Piecewise::default();
        let mut written = 0;
        let mut waits = Vec::new();
        for len in [600_000, 600_000, 600_000, 5 * MIB + 5 - 1_800_000] {
            let bytes = vec![0; len];
            let record = |step| {
                match step {
                    Step::Write(piece) => written += piece.len(),
                    Step::WriteBack => waits.push((Step::WriteBack, written)),
                    Step::Sync => waits.push((Step::Sync, written)),
                }
                Ok(())
            };
            writer.steps(&bytes, record).unwrap();
        }
        let piece = |number| (Step::WriteBack, number * MIB);
        assert_eq!(waits, [piece(1), piece(2), piece(3), (Step::Sync, 4 * MIB), piece(5)]);
    }

    #[test]
    fn the_pieces_arrive_in_their_places() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let bytes: Vec<u8> = (0..5 * MIB + 5).map(|at| (at % 251) as u8).collect();
        let (head, tail) = bytes.split_at(2 * MIB + 7);
        let writer = Piecewise::default();
        writer.write_all_at(file.as_file(), tail, head.len() as u64).unwrap();
        writer.write_all(file.as_file(), head).unwrap();
        assert!(std::fs::read(&file).unwrap() == bytes);
    }

    #[test]
    fn a_file_that_cannot_be_synced_is_written() {
        let file = File::options().write(true).open("/dev/null").unwrap();
        Piecewise::default().write_all(&file, &vec![0; 5 * MIB]).unwrap();
    }

    /// A writeback error must be returned, because the kernel would not report it again at the
    /// final sync.
    #[test]
    fn a_piece_that_cannot_be_written_back_is_an_error() {
        let run = |step| match step {
            Step::Write(_) => Ok(()),
            _ => Err(io::Error::other("broken")),
        };
        let bytes = vec![0; MIB];
        assert_eq!(Piecewise::default().steps(&bytes, run).unwrap_err().to_string(), "broken");
    }
}
