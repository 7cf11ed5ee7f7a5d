//! Why a data directory cannot be used, and whether the reason is damage.

use std::io;
use std::path::{Path, PathBuf};

use etch_disk::backend::Damage;
use etch_disk::wal::WalError;

use crate::directory::{Finding, Purpose, Verdict};

/// Why a directory cannot be served or changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The WAL cannot be read or written.
    #[error("{0}")]
    Wal(#[from] WalError),
    /// An I/O operation on this file or directory has failed.
    #[error("{}", with_path(.0, .1))]
    Io(PathBuf, #[source] io::Error),
    /// A finding about the directory forbids the operation.
    #[error("{0}")]
    Found(Finding),
    /// The content of a file is not what its place demands.
    #[error("{0}")]
    Mismatch(String),
    /// The database records that this member was removed from its cluster.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The operation is not possible with this directory or this input.
    #[error("{0}")]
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

/// Puts the path before the error's text. The database's errors already have the path.
fn with_path(path: &Path, error: &io::Error) -> String {
    let path = path.display().to_string();
    let why = error.to_string();
    if why.starts_with(&path) { why } else { format!("{path}: {why}") }
}
