//! The error type of archive operations.

use std::path::Path;
use std::{fmt, io};

/// An error from an archive operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The store is down, slow or full, or the request has failed otherwise. A retry may succeed.
    #[error("the archive's store fails: {0}")]
    Store(String),
    /// The store denies access, as with status 403. The object may be intact, so this error is no
    /// evidence of damage. A restore uses other objects if it can.
    #[error("the archive's store fails: {0}")]
    Denied(String),
    /// A member has pruned the objects that were being read. A retry may succeed.
    #[error(
        "the bases have changed during {0}, because a member has pruned the archive; try again"
    )]
    Pruned(&'static str),
    /// The encryption key is wrong or missing.
    #[error("{0}")]
    Key(String),
    /// An object is missing, truncated or altered.
    #[error("{0}")]
    Damaged(String),
    /// The request cannot be fulfilled, for example a restore to a time that was not archived.
    #[error("{0}")]
    Refused(String),
    /// The requested time matches more than one state, because the uploader's clock has jumped.
    #[error("{0}")]
    Ambiguous(String),
    /// A local file cannot be read or written.
    #[error("{0}")]
    Local(String),
    /// The caller has asked to stop.
    #[error("interrupted")]
    Interrupted,
}

impl Error {
    pub(crate) fn store(error: io::Error) -> Self {
        Self::of_store(&error)
    }

    pub(crate) fn of_store(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::PermissionDenied => Self::Denied(error.to_string()),
            _ => Self::Store(error.to_string()),
        }
    }

    pub(crate) fn local(path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::Local(format!("{}: {error}", path.display()))
    }

    /// Wraps an error from a check of the local [`Member`](crate::Member), such as damaged data or
    /// a full disk, as `Error::Local`.
    pub(crate) fn of_member(error: anyhow::Error) -> Self {
        Self::Local(error.to_string())
    }

    pub(crate) fn damaged(name: &str, why: impl fmt::Display) -> Self {
        Self::Damaged(format!("{name} is damaged: {why}"))
    }

    pub(crate) fn missing(name: &str) -> Self {
        Self::Damaged(format!("{name} is missing"))
    }

    /// Returns whether the error means that an object is unreadable, so that a retry cannot help.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Key(_) | Self::Damaged(_))
    }

    /// Returns whether the error may concern only one object, so that a restore should try others.
    pub(crate) fn allows_fallback(&self) -> bool {
        self.is_unreadable() || matches!(self, Self::Denied(_))
    }
}
