//! Why a member cannot start.

use std::error::Error;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// Why a member cannot start. Each variant has the text for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// The member's data is wrong, so it must be replaced by a new member.
    #[error(transparent)]
    Damaged(StartFailure),
    /// The member's data records that it was removed from its cluster.
    #[error("{0}")]
    Removed(String),
    /// Another socket is bound to a listen address.
    #[error(transparent)]
    AddressInUse(StartFailure),
    /// Any other reason. The data may be intact.
    #[error("{0}")]
    Other(String),
}

impl From<anyhow::Error> for StartError {
    fn from(error: anyhow::Error) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<String> for StartError {
    fn from(why: String) -> Self {
        Self::Other(why)
    }
}

/// The message of a failed start. Its `source()` is the error behind it, if there is one. Equality
/// compares only the messages.
#[derive(Clone, Debug)]
pub struct StartFailure {
    message: String,
    /// The underlying error. It is never mutated, so `AssertUnwindSafe` can keep the public error
    /// types unwind safe.
    source: Option<Arc<AssertUnwindSafe<Box<dyn Error + Send + Sync>>>>,
}

impl StartFailure {
    #[doc(hidden)]
    pub fn new(message: String, source: Option<Box<dyn Error + Send + Sync>>) -> Self {
        Self { message, source: source.map(AssertUnwindSafe).map(Arc::new) }
    }
}

impl PartialEq for StartFailure {
    fn eq(&self, other: &Self) -> bool {
        self.message == other.message
    }
}

impl Eq for StartFailure {}

impl fmt::Display for StartFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for StartFailure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.source.as_ref()?.0)
    }
}
