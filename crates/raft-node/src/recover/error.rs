//! Why a data directory cannot be used, and whether the reason is damage.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use etch_disk::backend::Damage;
use etch_disk::wal::WalError;

use crate::directory::{Finding, Purpose, Verdict};

/// Why a directory cannot be served or changed.
#[derive(Debug)]
pub enum RecoverError {
    /// The WAL cannot be read or written.
    Wal(WalError),
    /// An I/O operation on this file or directory has failed.
    Io(PathBuf, io::Error),
    /// A finding about the directory forbids the operation.
    Found(Finding),
    /// The content of a file is not what its place demands.
    Mismatch(String),
    /// The database records that this member was removed from its cluster.
    Removed,
    /// The operation is not possible with this directory or this input.
    Refused(String),
}

impl RecoverError {
    /// Whether the content of the files is wrong, so that only a new copy of the data helps. A failing or full disk, a
    /// lock, a permission and data of a newer version are not damage: the files may be intact.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Wal(error) => matches!(
                error,
                WalError::Corrupt { .. }
                    | WalError::NotFound { .. }
                    | WalError::MissingSegment(_)
                    | WalError::SnapshotNotFound { .. }
                    | WalError::SnapshotMismatch { .. }
            ),
            Self::Io(_, error) => Damage::of(error).is_some(),
            Self::Found(finding) => finding.kind.verdict(Purpose::Start) == Verdict::Damage,
            Self::Mismatch(_) => true,
            Self::Removed | Self::Refused(_) => false,
        }
    }
}

/// Adds the path to an error of the disk.
pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> RecoverError {
    move |error| RecoverError::Io(path.to_owned(), error)
}

impl fmt::Display for RecoverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Wal(error) => write!(f, "{error}"),
            Self::Io(path, error) => {
                let path = path.display().to_string();
                let why = error.to_string();
                // The database's errors already have the path.
                if why.starts_with(&path) { f.write_str(&why) } else { write!(f, "{path}: {why}") }
            }
            Self::Removed => {
                f.write_str("the member has been permanently removed from the cluster")
            }
            Self::Found(finding) => write!(f, "{finding}"),
            Self::Mismatch(why) | Self::Refused(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for RecoverError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Wal(error) => Some(error),
            Self::Io(_, error) => Some(error),
            _ => None,
        }
    }
}

impl From<WalError> for RecoverError {
    fn from(error: WalError) -> Self {
        Self::Wal(error)
    }
}
