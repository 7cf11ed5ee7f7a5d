//! WAL errors, which name the file and offset for the operator.

use std::fmt;
use std::io;
use std::path::PathBuf;

/// An error from reading or writing the WAL.
#[derive(Debug)]
pub enum WalError {
    /// An I/O operation failed. A failed write or sync poisons the WAL.
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// A WAL segment is corrupt: data that was once durable cannot be read. No file was changed.
    Corrupt {
        /// The path of the corrupt segment.
        path: PathBuf,
        /// The byte offset of the corruption in the segment.
        offset: u64,
        /// A description of the corruption.
        what: &'static str,
    },
    /// The WAL has no segment with the log at the requested index, for example because the segment was deleted.
    NotFound {
        /// The WAL directory.
        dir: PathBuf,
        /// The requested log index: that of a snapshot, or of the next entry to read.
        index: u64,
    },
    /// The directory already contains a WAL.
    Exists(PathBuf),
    /// Another process has locked this segment.
    Locked(PathBuf),
    /// The sequence of WAL segments has a gap just before the segment with this path.
    MissingSegment(PathBuf),
    /// The WAL has no record of the snapshot at which it was opened.
    SnapshotNotFound {
        /// The snapshot's index.
        index: u64,
        /// The snapshot's term.
        term: u64,
    },
    /// The WAL's record of the snapshot has a different term.
    SnapshotMismatch {
        /// The snapshot's index.
        index: u64,
        /// The term asked for.
        term: u64,
        /// The term in the log.
        found: u64,
    },
    /// The operation is invalid, such as recording a snapshot at index 0. The value describes the reason.
    Invalid(&'static str),
    /// An earlier write or flush failed: what is on disk is unknown, and nothing more may be acknowledged.
    Poisoned,
}

impl fmt::Display for WalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { path, error } => write!(f, "wal: {}: {error}", path.display()),
            Self::Corrupt { path, offset, what } => {
                write!(f, "wal: {} is corrupt at byte {offset}: {what}", path.display())
            }
            Self::NotFound { dir, index } => {
                write!(
                    f,
                    "wal: no file in {} which matches the snapshot index {index}",
                    dir.display()
                )
            }
            Self::Exists(dir) => write!(f, "wal: {} holds a log already", dir.display()),
            Self::Locked(path) => write!(f, "wal: {} is locked by another process", path.display()),
            Self::MissingSegment(path) => {
                write!(f, "wal: the segments before {} are missing", path.display())
            }
            Self::SnapshotNotFound { index, term } => {
                write!(f, "wal: snapshot at index {index}, term {term} not found")
            }
            Self::SnapshotMismatch { index, term, found } => {
                write!(f, "wal: snapshot at index {index} has term {found}, not {term}")
            }
            Self::Invalid(what) => write!(f, "wal: {what}"),
            Self::Poisoned => write!(f, "wal: an earlier write failed, the log takes no more"),
        }
    }
}

impl std::error::Error for WalError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io { error, .. } => Some(error),
            _ => None,
        }
    }
}
