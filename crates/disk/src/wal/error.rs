//! WAL errors, which name the file and offset for the operator.

use std::io;
use std::path::PathBuf;

/// An error from reading or writing the WAL.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// An I/O operation failed. A failed write or sync poisons the WAL.
    #[error("wal: {path}: {error}")]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        #[source]
        error: io::Error,
    },
    /// A WAL segment is corrupt: data that was once durable cannot be read. No file was changed.
    #[error("wal: {path} is corrupt at byte {offset}: {what}")]
    Corrupt {
        /// The path of the corrupt segment.
        path: PathBuf,
        /// The byte offset of the corruption in the segment.
        offset: u64,
        /// A description of the corruption.
        what: &'static str,
    },
    /// The WAL has no segment with the log at the requested index, for example because the segment was deleted.
    #[error("wal: no file in {dir} which matches the snapshot index {index}")]
    NotFound {
        /// The WAL directory.
        dir: PathBuf,
        /// The requested log index: that of a snapshot, or of the next entry to read.
        index: u64,
    },
    /// The directory already contains a WAL.
    #[error("wal: {0} holds a log already")]
    Exists(PathBuf),
    /// Another process has locked this segment.
    #[error("wal: {0} is locked by another process")]
    Locked(PathBuf),
    /// The sequence of WAL segments has a gap just before the segment with this path.
    #[error("wal: the segments before {0} are missing")]
    MissingSegment(PathBuf),
    /// The WAL has no record of the snapshot at which it was opened.
    #[error("wal: snapshot at index {index}, term {term} not found")]
    SnapshotNotFound {
        /// The snapshot's index.
        index: u64,
        /// The snapshot's term.
        term: u64,
    },
    /// The WAL's record of the snapshot has a different term.
    #[error("wal: snapshot at index {index} has term {found}, not {term}")]
    SnapshotMismatch {
        /// The snapshot's index.
        index: u64,
        /// The term asked for.
        term: u64,
        /// The term in the log.
        found: u64,
    },
    /// The operation is invalid, such as recording a snapshot at index 0. The value describes the reason.
    #[error("wal: {0}")]
    Invalid(&'static str),
    /// An earlier write or flush failed: what is on disk is unknown, and nothing more may be acknowledged.
    #[error("wal: an earlier write failed, the log takes no more")]
    Poisoned,
}
