//! Why an operation on the archive has failed. Not here: what follows from it.

use std::path::Path;
use std::{fmt, io};

/// A failure, with its description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The store is down, slow or full, or refuses the request. A retry may succeed.
    Store(String),
    /// The key does not fit, or is missing.
    Key(String),
    /// An object is missing, cut or altered.
    Damaged(String),
    /// The request cannot be met, such as a moment in a gap.
    Refused(String),
    /// A file of this machine cannot be read or written.
    Local(String),
    /// The caller has asked to stop.
    Interrupted,
}

impl Error {
    pub(crate) fn store(error: io::Error) -> Self {
        Self::Store(error.to_string())
    }

    pub(crate) fn local(path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::Local(format!("{}: {error}", path.display()))
    }

    pub(crate) fn damaged(name: &str, why: impl fmt::Display) -> Self {
        Self::Damaged(format!("{name} is damaged: {why}"))
    }

    pub(crate) fn missing(name: &str) -> Self {
        Self::Damaged(format!("{name} is missing"))
    }

    /// Whether an object cannot be read, however often it is fetched.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Key(_) | Self::Damaged(_))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store(why) => write!(f, "the archive's store fails: {why}"),
            Self::Key(why) | Self::Damaged(why) | Self::Refused(why) | Self::Local(why) => {
                f.write_str(why)
            }
            Self::Interrupted => f.write_str("interrupted"),
        }
    }
}

impl std::error::Error for Error {}
